"""Commands that root runs for a server that runs as an ordinary user."""

import asyncio
import json
import os
import shlex
import shutil
import signal
import subprocess
import tempfile
from pathlib import Path

import pytest

from tests.lifecycle.lab import NOBODY
from tests.lifecycle.processes import launching, until
from tests.support.storage.backups import Lab
from tests.support.system.capabilities import CHOWN, SETUID, needs

pytestmark = [
    pytest.mark.slow,
    needs(CHOWN, SETUID),
]

CONFIG = """
[server]
portals = ["127.0.0.1:0"]
state_dir = "state"

[disks]
x = { path = "disks/x.vhdx", size = "8 MiB" }
v = { path = "disks/v.vhd", size = "8 MiB" }
r = { path = "disks/r.img", size = "8 MiB" }

[targets."iqn.2026-01.example:lab"]
luns = { 0 = "x", 1 = "v", 2 = "r" }
"""
COMMANDS = (
    "disk snapshot one x v r",
    "disk snapshot two x v r",
    "disk restore one x v r",
    "disk clone x copy",
    "disk clone v old --snapshot two --no-target",
    "disk delete-snapshot two x v r",
    "disk add added 8MiB --directory new/directory",
    "disk attach other/created.vhdx --create --size 8MiB",
    "disk convert disks/x@one.vhdx disks/converted.vhd",
    "disk attach disks/converted.vhd",
    "disk create disks/empty.vhdx --size 8MiB",
    "disk create disks/child.vhdx --parent disks/empty.vhdx",
    "disk attach disks/child.vhdx",
)


def files_of_root(lab):
    files = (one for one in lab.rglob("*") if not one.is_relative_to(lab / "output"))
    return [one for one in files if one.lstat().st_uid != NOBODY]


@pytest.mark.exhaustive(after=1)
@pytest.mark.parametrize("is_running", [False, True], ids=["stopped", "running"])
async def test_everything_that_root_creates_is_usable_by_the_server(is_running):
    async def succeeds(command, user=0):
        process = await launcher.start(command.split(), lab, user=user)
        assert await process.wait() == 0, f"{command}: {process.stderr}"
        assert files_of_root(lab) == [], command

    async def start_server():
        server = await launcher.start(["serve", "config.toml"], lab, user=NOBODY)
        await until(lambda: "listening" in server.stderr or server.status is not None, "start")
        await succeeds("health config.toml", NOBODY)
        return server

    async def stop(server):
        server.send(signal.SIGTERM)
        assert await server.wait() == 0
        assert "unavailable" not in server.stderr

    # Only root can enter pytest's temporary directories.
    with tempfile.TemporaryDirectory() as name:
        lab = Path(name)
        (lab / "output").mkdir()
        (lab / "config.toml").write_text(CONFIG)
        for path in (lab, lab / "config.toml"):
            os.chown(path, NOBODY, NOBODY)
        async with launching(Path(__file__).parents[2]) as launcher:
            try:
                server = await start_server()
                if not is_running:
                    await stop(server)
                for command in COMMANDS:
                    await succeeds(command)
                if not is_running:
                    await stop(await start_server())  # it creates the image of `disk add`
                await succeeds("backup config.toml backups")
                await succeeds("backups verify backups")
                if is_running:
                    await stop(server)
                (lab / "disks/copy.vhdx").unlink()
                await succeeds("backups restore config.toml backups copy")
                await stop(await start_server())
                await succeeds("backup config.toml backups", NOBODY)
            finally:
                await launcher.kill_all()


async def test_backups_of_another_user_are_reported_until_they_are_handed_over():
    async def output_of(command, user=NOBODY):
        process = await launcher.start(command.split(), lab, user=user)
        await process.wait()
        return process.stdout + process.stderr

    with tempfile.TemporaryDirectory() as name:
        lab = Path(name)
        (lab / "output").mkdir()
        server_table = CONFIG.partition("[disks]")[0]
        (lab / "config.toml").write_text(f'{server_table}backup_folder = "backups"\n')
        (lab / "old").mkdir()
        await asyncio.to_thread(lambda: Lab(lab / "old").back_up())
        (lab / "old/backups").rename(lab / "backups")
        shutil.rmtree(lab / "old")
        async with launching(Path(__file__).parents[2]) as launcher:
            try:
                for path in (lab, lab / "config.toml"):
                    os.chown(path, NOBODY, NOBODY)
                server = await launcher.start(["serve", "config.toml"], lab, user=NOBODY)
                await until(lambda: "backup_denied" in server.stderr, "alert")
                restore = "backups restore-server config.toml backups"
                assert "Permission denied" in await output_of(restore)
                status = json.loads(await output_of("status config.toml --json"))
                (alert,) = status["problems"]
                assert (alert["kind"], "chown -R" in alert["command"]) == ("backup_denied", True)
                await asyncio.to_thread(subprocess.check_call, shlex.split(alert["command"])[1:])
                assert "was restored from" in await output_of(restore)
                await until(lambda: server.stderr.count("backup_denied") > 1, "end of the alert")
            finally:
                await launcher.kill_all()
