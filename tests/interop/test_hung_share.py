"""Commands keep working while the file system of one disk really hangs."""

import asyncio
import sys
from contextlib import suppress

import pytest

from pyiscsi_target.client import ClientError, Initiator, Portal, Session
from tests.support.servers.server import TARGET, Setup, serving
from tests.support.system.fuse import fuse_mount, hanging
from tests.support.system.process import run_tool

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

NODES = [f"iqn.2026-11.example.test:node{number}" for number in range(3)]
REMOTE, LOCAL = 0, 1
BLOCK = b"w" * 512


@pytest.fixture
def share(tmp_path):
    (tmp_path / "share").mkdir()
    (tmp_path / "share/remote.img").write_bytes(bytes(1 << 20))
    with fuse_mount(tmp_path / "share", writeback=False) as (mounted, _):
        yield mounted


@pytest.fixture
def server(share, tmp_path):
    disks = {
        "remote": {"path": share / "remote.img"},
        "local": {"path": "local.img", "size": "1 MiB"},
    }
    setup = Setup(disks, target={"initiators": NODES}, server={"drain_timeout_s": 1})
    with serving(setup, tmp_path) as running:
        yield running


async def command(directory, *words, status=0):
    line = [sys.executable, "-m", "pyiscsi_target", *words, "--config", directory / "config.toml"]
    done = await asyncio.to_thread(run_tool, line, check=False)
    assert done.returncode == status, done.stdout + done.stderr
    return done.stdout + done.stderr


def connect(server, node):
    return Session.connect(Portal(*server.address), TARGET, Initiator(node), timeout_s=120)


async def write_locally(server, node):
    async with connect(server, node) as session:
        await session.ready(LOCAL)
        await session.write(LOCAL, 0, BLOCK)


async def test_access_is_revoked_and_reports_name_the_idle_disk(share, server, tmp_path):
    config = tmp_path / "config.toml"
    with hanging(share):
        await command(tmp_path, "deny", NODES[0], "--json")
        edited = config.read_text().replace(f'"{NODES[1]}",', "")
        config.write_text(f'{edited}\n[disks.new]\npath = "new.img"\nsize = "1 MiB"\n')
        await command(tmp_path, "reload")
        for node in NODES[:2]:
            with pytest.raises(ClientError):
                await write_locally(server, node)
        await write_locally(server, NODES[2])
        server.process.wait_for_line("event=disk_hangs disk=remote")
        for words in (["status"], ["health"], ["stop", "--dry-run"]):
            assert '"remote" is not responding' in await command(tmp_path, *words)
    server.process.wait_for_line("event=disk_answers disk=remote")


@pytest.mark.exhaustive
async def test_deny_blocks_new_commands_and_reports_the_write_that_hangs(share, server, tmp_path):
    async def write_until_denied():
        while True:
            await session.write(LOCAL, 0, BLOCK)
            await asyncio.sleep(0.05)

    async with connect(server, NODES[0]) as session:
        for lun in (REMOTE, LOCAL):
            await session.ready(lun)
        with hanging(share):
            stuck = asyncio.create_task(session.write(REMOTE, 0, BLOCK))
            await session.write(LOCAL, 0, BLOCK)
            denying = asyncio.create_task(command(tmp_path, "deny", NODES[0], status=1))
            with pytest.raises(ClientError):
                await write_until_denied()
            assert not denying.done()
            assert "may yet write" in await denying
        with suppress(ClientError):
            await stuck
