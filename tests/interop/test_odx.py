"""ODX on a real server: with ddptctl, and while the operator changes the source."""

from contextlib import asynccontextmanager

import pytest

from pyiscsi_target.client import Portal, Session
from tests.interop.sg_devices import SgTools
from tests.support.frontends.commands import change
from tests.support.protocol.token_copy import (
    parse_information,
    populate_token,
    receive_information,
    write_using_token,
)
from tests.support.servers.live import MIB, config_of, serving
from tests.support.servers.server import TARGET
from tests.support.storage.images import random_image
from tests.support.system.process import run_tool, tool

REVOKED = 0x23, 0x06


@asynccontextmanager
async def two_disks(directory):
    """Yield a session to a full disk (LUN 0) and an empty one (LUN 1)."""
    disks = {
        "one": {"path": random_image(directory / "one.img", 8 * MIB, holes=False), "odx": True},
        "two": {"path": "two.vhdx", "size": 8 * MIB, "odx": True},
    }
    async with (
        serving(config_of(directory, disks=disks), directory) as live,
        Session.connect(Portal(*live.address()), TARGET) as session,
    ):
        for lun in (0, 1):
            await session.ready(lun)
        yield session


@pytest.mark.slow
async def test_ddptctl_copies_with_a_token(tmp_path):
    """Version 0.97 sends every LBA and count times 256."""
    ddptctl, token = tool("ddptctl"), f"--rtf={tmp_path / 'token'}"
    async with two_disks(tmp_path) as session:
        tools = SgTools(session, tmp_path)
        async with tools.serving():
            scale = 256 if "0.97" in run_tool([ddptctl, "--version"], check=False).stderr else 1
            await tools.run(
                ddptctl, f"--pt={2048 // scale},{2048 // scale}", token, "/dev/sg-lun-0"
            )
            await tools.run(
                ddptctl, f"--wut={8192 // scale},{2048 // scale}", token, "/dev/sg-lun-1"
            )
        assert await session.read(1, 8192, 2048) == await session.read(0, 2048, 2048)


@pytest.mark.slow
async def test_revert_and_restore_revoke_tokens(tmp_path):
    file, backups = tmp_path / "config.toml", tmp_path / "backups"
    async with two_disks(tmp_path) as session:
        await change(file, "disk", "snapshot", "monday", "two")
        await change(file, "backup", backups)
        for words in (
            ("disk", "restore", "monday", "two", "--force", "--alone"),
            ("backups", "restore", backups, "two", "--force", "--alone"),
            ("disk", "resize", "two", "16MiB"),
        ):
            await session.ready(1)
            cdb, [data] = populate_token([(0, 8)])
            assert (await session.execute(1, cdb, data_out=data)).good
            response = await session.execute(1, receive_information(), read_length=1024)
            cdb, [data] = write_using_token(parse_information(response.data)[2], [(0, 8)])
            assert (await session.execute(0, cdb, data_out=data)).good
            await change(file, *words)
            sense = (await session.execute(0, cdb, data_out=data)).sense
            assert (sense.asc, sense.ascq) == REVOKED, words
