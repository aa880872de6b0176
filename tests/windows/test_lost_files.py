"""A served disk loses its snapshot's file on Windows' Python, which has no /proc to copy from."""

import asyncio
import stat

import pytest

from pyiscsi_target.client import Session
from tests.support.servers.server import TARGET
from tests.support.storage.images import content_of
from tests.windows.server import DIRECTORY, json_in, serving
from tests.windows.test_actions import arguments_of
from tests.windows.test_snapshots import write_config

pytestmark = [pytest.mark.exhaustive, pytest.mark.timeout(900)]

IN_SNAPSHOT, IN_IMAGE = b"s" * 512, b"i" * 512
DATA = IN_SNAPSHOT + IN_IMAGE


async def write(portal, lba, data):
    async with Session.connect(portal, TARGET) as session:
        await session.ready(0)
        await session.write(0, lba, data)


async def read(portal):
    async with Session.connect(portal, TARGET) as session:
        await session.ready(0)
        return await session.read(0, 0, 2)


def test_disk_without_its_snapshots_file_is_saved_by_a_clone_and_by_a_backup(
    windows, run, tmp_path
):
    def alerts():
        status = json_in(run("status", config, "--json"))
        return [alert for alert in status["alerts"] if alert["disk"]]

    (directory := tmp_path / DIRECTORY).mkdir()
    config, backups = write_config(windows, directory), windows.path(tmp_path / "backups")
    snapshot = directory / "data@one.vhdx"
    with serving(windows, config, allowed_error="disk_file_lost") as (_, portal):
        asyncio.run(write(portal, 0, IN_SNAPSHOT))
        run("disk", "snapshot", "one", "data", "--config", config)
        asyncio.run(write(portal, 1, IN_IMAGE))
        assert alerts() == []

        recycled = snapshot.rename(tmp_path / "$R1.vhdx")
        (alert,) = alerts()
        assert alert["kind"] == "disk_file_lost"
        assert windows.path(snapshot) in alert["text"]
        assert "Recycle Bin" in alert["remedy"]
        assert snapshot.name in run("disk", "snapshot", "two", "data", "--config", config, status=1)
        recycled.rename(snapshot)
        assert alerts() == []

        snapshot.chmod(stat.S_IWRITE | stat.S_IREAD)
        snapshot.unlink()
        (alert,) = alerts()
        assert alert["command"].startswith("pyiscsi-target disk clone ")
        run(*arguments_of(alert["command"]))
        run("backup", config, backups)
        run("backups", "restore", config, backups, "data")
        assert alerts() == []
        run("stop", config)
    assert not snapshot.exists()
    (clone,) = directory.rglob("data-rescued.vhdx")
    assert content_of(clone).rstrip(b"\0") == DATA
    with serving(windows, config) as (_, portal):
        assert asyncio.run(read(portal)) == DATA
        run("stop", config)
