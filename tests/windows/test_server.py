"""The server on Windows' own Python: on Windows, or under Wine."""

import asyncio
import os
from contextlib import contextmanager

import pytest

from pyiscsi_target.client import Initiator, Portal, Reservations, ReservationType, Session
from tests.support.servers.server import portals_of
from tests.support.system.process import child
from tests.windows.shell import run_inside

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

TARGET = "iqn.2026-11.lab.example:cluster"
NODE = "iqn.1991-05.com.microsoft:node"
START_S = 300  # Wine takes long on a busy machine
DATA = b"line\nline\r\n\x1a".ljust(512, b"\n")  # what a file in text mode would change
ONE_DISK = f"""
[server]
portals = ["127.0.0.1:0"]
web = false
[disks.data]
path = "ram:"
size = "1 MiB"
[targets."{TARGET}"]
luns = {{ 0 = "data" }}
initiators = ["*"]
"""


@contextmanager
def serving(windows, config):
    command = [*windows.command, "-m", "pyiscsi_target", "serve", config]
    with child(command, env=windows.environment, merge=True) as process:
        process.wait_for_line(r"event=ready\b", timeout_s=START_S)
        host, _, port = portals_of(process)[0].rpartition(":")
        yield process, Portal(host, int(port))


def test_disks_survive_management_commands_and_a_kill(windows, run, tmp_path):
    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:  # as the program does
        runner.run(_use_disks(windows, run, tmp_path))


async def _use_disks(windows, run, tmp_path):
    folder = tmp_path / "Büro 1"
    folder.mkdir()

    def at(name):
        return windows.path(folder / name)

    config = at("lab.toml")
    run("disk", "create", at("base.vhdx"), "--size", "64MiB")
    run("disk", "create", at("child.vhdx"), "--parent", at("base.vhdx"))
    disks = [at("child.vhdx"), f"{at('raw.img')}=8MiB", f"{at('old.vhd')}=8MiB"]
    options = [word for disk in disks for word in ("--disk", disk)]
    run("init", config, *options, "--allow", "*", "--portal", "127.0.0.1:0", "--chap")
    if os.name != "nt":  # Windows represents permissions differently
        assert not (folder / "lab.secrets").stat().st_mode & 0o007
    text = (folder / "lab.toml").read_text(encoding="utf-8")
    text = text.replace("[server]", "[server]\nweb = false").replace("\nchap =", "\n# chap =")
    text = text.replace("\nmutual_chap =", "\n# mutual_chap =")
    (folder / "lab.toml").write_text(text, encoding="utf-8")
    run("check", config)
    run("check", r"Q:\away\lab.toml", status=2)  # a drive that does not exist

    with serving(windows, config) as (server, portal):
        url = f"iscsi://{portal.host}:{portal.port}/{TARGET}"
        checked = run("validate", url, "--allow-writes", "--nodes", "2", "--challenge-wait", "0")
        assert "READY" in checked
        assert "in use by another process" in run(
            "disk", "resize", at("base.vhdx"), "128MiB", status=1
        )
        run("disk", "attach", at("new.vhdx"), "--size", "64MiB", "--config", config)
        async with Session.connect(portal, TARGET, Initiator(NODE)) as session:
            for lun in range(4):
                await session.ready(lun)
                await session.write(lun, 7, DATA)
        run("disk", "snapshot", "monday", "child", "raw", "old", "new", "--config", config)
        async with Session.connect(portal, TARGET, Initiator(NODE)) as session:
            for lun in range(4):
                await session.ready(lun)
                await session.write(lun, 7, bytes(512))
        run("disk", "restore", "monday", "child", "raw", "old", "new", "--config", config)
        run("disk", "resize", "new", "128MiB", "--config", config)
        run("reload", config)
        async with Session.connect(portal, TARGET, Initiator(NODE)) as session:
            await session.ready(0)
            reservations = Reservations(session, 0)
            await reservations.register(0x11)
            await reservations.reserve(0x11, ReservationType.WRITE_EXCLUSIVE)
            assert "reserve by=node" in run("status", config)
            server.kill()

    with serving(windows, config) as (server, portal):
        async with Session.connect(portal, TARGET, Initiator(NODE)) as session:
            for lun in range(4):
                await session.ready(lun)
                assert await session.read(lun, 7, 1) == DATA
            assert (await Reservations(session, 0).read_keys())[1] == [0x11]
        run("stop", config)
        assert server.wait() == 0


def test_ctrl_c_stops_the_server(windows, tmp_path):
    config = tmp_path / "lab.toml"
    config.write_text(ONE_DISK, encoding="utf-8")
    done = run_inside(windows, "-m", "tests.windows.ctrl_c", windows.path(config))
    assert done.returncode == 0, done.stdout
    assert "event=stopped" in done.stdout


def test_readers_share_an_image_across_processes(windows, tmp_path):
    """Runs this project's lock tests in Windows' Python."""
    done = run_inside(
        windows,
        *("-m", "pytest", "--noconftest", "-p", "no:cacheprovider"),
        *("--basetemp", windows.path(tmp_path / "inside")),
        *("-k", "share or process", "tests/storage/file/test_lock.py"),
    )
    assert done.returncode == 0, done.stdout
