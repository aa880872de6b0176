"""The server on Windows' own Python: on Windows, or under Wine."""

import asyncio
import os
import re

import pytest

from pyiscsi_target.client import Initiator, Reservations, ReservationType, Session
from tests.windows.server import DIRECTORY, json_in, serving
from tests.windows.shell import run_inside

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

TARGET = "iqn.2026-11.lab.example:cluster"
NODE = "iqn.1991-05.com.microsoft:node"
DATA = b"line\nline\r\n\x1a".ljust(512, b"\n")  # what a file in text mode would change
DISKS = ("child", "raw", "old")
SERVER = """[server]
web = false
on_problem = ["python", "-c", "import os; os.write(1, 'Größe'.encode('oem')); os._exit(3)"]
"""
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


def test_disks_survive_management_commands_and_a_kill(windows, run, tmp_path):
    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:  # as the program does
        runner.run(use_disks(windows, run, tmp_path / DIRECTORY))


async def write_disks(portal, data):
    async with Session.connect(portal, TARGET, Initiator(NODE)) as session:
        for lun in range(len(DISKS)):
            await session.ready(lun)
            await session.write(lun, 7, data)


async def use_disks(windows, run, directory):
    def at(name):
        return windows.path(directory / name)

    directory.mkdir()
    config = at("lab.toml")
    run("disk", "create", at("base.vhdx"), "--size", "64MiB")
    run("disk", "create", at("child.vhdx"), "--parent", at("base.vhdx"))
    disks = [at("child.vhdx"), f"{at('raw.img')}=8MiB", f"{at('old.vhd')}=8MiB"]
    options = [word for disk in disks for word in ("--disk", disk)]
    run("init", config, *options, "--allow", "*", "--portal", "127.0.0.1:0", "--chap")
    if os.name != "nt":  # Windows represents permissions differently
        assert not (directory / "lab.secrets").stat().st_mode & 0o007
    text = (directory / "lab.toml").read_text(encoding="utf-8")
    text = re.sub(r"(?m)^(mutual_)?chap =.*", "", text).replace("[server]", SERVER)
    (directory / "lab.toml").write_text(text, "utf-16", newline="\r\n")  # as PowerShell 5.1 does
    run("check", config)
    assert "con.vhdx" in run(
        "disk", "attach", at("con.vhdx"), "--size", "8MiB", "--config", config, status=2
    )
    run("check", r"Q:\away\lab.toml", status=2)  # a drive that does not exist

    with serving(windows, config.upper().replace("\\", "/")) as (server, portal):
        url = f"iscsi://{portal.host}:{portal.port}/{TARGET}"
        run("validate", url, "--allow-writes", "--nodes", "2", "--challenge-wait", "0")
        assert json_in(run("bench", url, "--seconds", "0.1", "--json"))
        run("disk", "resize", at("base.vhdx"), "128MiB", status=1)  # it is in use
        await write_disks(portal, DATA)
        run("disk", "snapshot", "monday", *DISKS, "--config", config)
        await write_disks(portal, bytes(512))
        run("disk", "restore", "monday", *DISKS, "--config", config)
        async with Session.connect(portal, TARGET, Initiator(NODE)) as session:
            await session.ready(0)
            reservations = Reservations(session, 0)
            await reservations.register(0x11)
            await reservations.reserve(0x11, ReservationType.WRITE_EXCLUSIVE)
            check_other_commands(run, config)
            server.kill()

    run("disk", "rename", "raw", "renamed", "--config", config)
    with serving(windows, config) as (server, portal):
        async with Session.connect(portal, TARGET, Initiator(NODE)) as session:
            for lun in range(len(DISKS)):
                await session.ready(lun)
                assert await session.read(lun, 7, 1) == DATA
            assert (await Reservations(session, 0).read_keys())[1] == [0x11]
        run("stop", config)
        assert server.wait() == 0


def check_other_commands(run, config):
    """Run the commands that need a server but are not actions."""
    run("health", config)
    assert NODE in run("reservations", config)
    assert "reservation_changed" in run("events", config)
    assert [one["initiator"] for one in json_in(run("status", config, "--json"))["sessions"]] == [
        NODE
    ]
    assert not json_in(run("reload", config, "--dry-run", "--json"))["changes"]
    assert "Größe" in run("notify", config, status=1)
    run("report", config, "--output", f"{config}.zip")


@pytest.mark.exhaustive
def test_image_commands_keep_the_data_and_reject_invalid_names(windows, run, tmp_path):
    def at(name):
        return windows.path(tmp_path / name)

    (tmp_path / "a.img").write_bytes(DATA * 4096)
    run("disk", "convert", at("a.img"), at("a.vhdx"))
    run("disk", "create", at("child.vhdx"), "--parent", at("A.VHDX"))
    for command, image in [("info", "child"), ("merge", "child"), ("compact", "a"), ("check", "a")]:
        json_in(run("disk", command, at(f"{image}.vhdx"), "--json"))
    run("disk", "convert", at("a.vhdx"), at("b.img"))
    assert (tmp_path / "b.img").read_bytes() == DATA * 4096
    for name in ("NUL", "aux/c.img", "a.vhdx:stream", "c.img.", "c?.img"):
        run("disk", "create", at(name), "--size", "1MiB", status=1)
    assert sorted(os.listdir(tmp_path)) == ["a.img", "a.vhdx", "b.img"]

    run("disk", "snapshot", "old", at("b.img"))
    (tmp_path / ".b@old.img.json").unlink()  # without a label, the file's time counts
    os.utime(tmp_path / "b@old.img", (-86400, -86400))
    assert "1969-12-3" in run("disk", "snapshots", at("b.img"))


@pytest.mark.exhaustive
def test_failover_demo_succeeds(run):
    run("demo", "failover", "--plain")


@pytest.mark.exhaustive
def test_ctrl_c_stops_the_server(windows, tmp_path):
    config = tmp_path / "lab.toml"
    config.write_text(ONE_DISK, encoding="utf-8")
    done = run_inside(windows, "-m", "tests.windows.ctrl_c", windows.path(config))
    assert done.returncode == 0, done.stdout
    assert "event=stopped" in done.stdout


@pytest.mark.exhaustive
def test_locks_and_times_work_as_on_linux(windows, tmp_path):
    done = run_inside(
        windows,
        *("-m", "pytest", "--noconftest", "-p", "no:cacheprovider"),
        *("--basetemp", windows.path(tmp_path / "inside")),
        *("-k", "share or process or test_times"),
        *("tests/storage/file/test_lock.py", "tests/util/test_times.py"),
    )
    assert done.returncode == 0, done.stdout
