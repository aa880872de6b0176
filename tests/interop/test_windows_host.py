"""The server without the system calls that Windows lacks (see `like_windows` in the support code).

The imported tests run here a second time, with such a server.
"""

import asyncio
import json
import os
import struct
import subprocess
import sys
import time
import urllib.request
from contextlib import suppress
from pathlib import Path

import pytest

from pyiscsi_target.admin.control import ControlError, ask
from pyiscsi_target.client import Initiator, Portal, Reservations, Session
from tests.interop.test_lifecycle import (
    disk,
    start_fails,
    test_a_second_server_on_the_same_image_waits_until_the_first_is_dead,
)
from tests.interop.test_reservations import NODE_1, test_failover_works_after_the_server_was_killed
from tests.server.test_anchored_disks import DEALLOCATED, MAPPED, unmap, write_same
from tests.support.servers import server as test_server
from tests.support.servers.like_windows import CTRL_BREAK, PROFILE, SLEEP
from tests.support.servers.server import ROOT, TARGET, Setup, serving
from tests.support.system.capabilities import UNNAMED_FILES
from tests.support.system.process import run_tool

__all__ = [
    "test_a_second_server_on_the_same_image_waits_until_the_first_is_dead",
    "test_failover_works_after_the_server_was_killed",
]

PROGRAM = "tests.support.servers.like_windows"
TEXT = b"line\nline\r\n\x1a".ljust(512, b"\n")  # what a file in text mode would change


@pytest.fixture(autouse=True)
def like_windows(monkeypatch):
    UNNAMED_FILES.require()  # or `tempfile` deletes an open file, which the emulation forbids
    monkeypatch.setattr(test_server, "PROGRAM", PROGRAM)
    monkeypatch.setattr("pyiscsi_target.admin.control.channel._has_unix_sockets", lambda: False)


@pytest.mark.slow
async def test_served_disks_can_be_snapshotted_restored_and_cleaned_up(serve, tmp_path):
    """Windows cannot replace or delete open files, or delete read-only ones."""
    names = ("raw.img", "dynamic.vhd", "dynamic.vhdx")
    disks = {name.replace(".", "-"): disk(tmp_path, name) for name in names}
    server = serve(Setup(disks))
    state = tmp_path / "server0" / "state"

    async def check_and_write(expected, then):
        async with Session.connect(Portal(*server.address), TARGET) as session:
            for lun in range(len(disks)):
                await session.ready(lun)
                assert await session.read(lun, 7, 1) == expected
                await session.write(lun, 7, then)

    await check_and_write(bytes(512), TEXT)
    ask(state, "snapshot", snapshot="one", disks=[*disks])
    await check_and_write(TEXT, bytes(512))
    ask(state, "snapshot", snapshot="two", disks=[*disks])
    ask(state, "restore", snapshot="one", disks=[*disks])
    await check_and_write(TEXT, TEXT)
    ask(state, "delete-snapshot", snapshot="two", disks=[*disks])
    ask(state, "delete-snapshot", snapshot="one", disks=[*disks])
    await check_and_write(TEXT, TEXT)
    server.process.send_signal(CTRL_BREAK)
    assert server.process.wait() == 0
    assert {*os.listdir(tmp_path)} == {"server0", *names}
    assert (tmp_path / "raw.img").read_bytes()[7 * 512 : 8 * 512] == TEXT


@pytest.mark.slow
async def test_unmap_frees_the_space_of_a_raw_image_but_never_makes_a_vhdx_sparse(serve, tmp_path):
    """The raw image starts without the sparse attribute, like one that Explorer has copied."""
    raw, vhdx, mib = tmp_path / "raw.img", tmp_path / "data.vhdx", 2048
    raw.write_bytes(TEXT * 4 * mib)
    server = serve(Setup({"raw": {"path": raw}, "data": disk(tmp_path, vhdx.name)}))
    async with Session.connect(Portal(*server.address), TARGET) as session:
        for lun in (0, 1):
            await session.ready(lun)
            await session.write(lun, mib - 1, TEXT * 2)
            cdb, ranges = unmap(mib, mib, anchor=False)
            await session.good("UNMAP", lun, cdb, data_out=ranges)
            assert await session.read(lun, mib - 1, 2) == TEXT + bytes(512)
        await session.good("WRITE SAME", 0, write_same(2 * mib, mib, 0x08), data_out=bytes(512))
        cdb = struct.pack(">BBQI2x", 0x9E, 0x12, 0, 56)
        status = await session.good("GET LBA STATUS", 0, cdb, read_length=56)
    expected = [(0, mib, MAPPED), (mib, 2 * mib, DEALLOCATED), (3 * mib, mib, MAPPED)]
    assert [*struct.iter_unpack(">QIB3x", status[8:])] == expected
    assert raw.stat().st_blocks < 3 * mib
    assert not os.listxattr(vhdx)


@pytest.mark.exhaustive
async def test_snapshot_of_an_image_that_is_being_read_leaves_the_disk_online(serve, tmp_path):
    server = serve(Setup({"data": disk(tmp_path, "data.vhdx")}))
    state = tmp_path / "server0" / "state"
    async with Session.connect(Portal(*server.address), TARGET) as session:
        await session.ready(0)
        await session.write(0, 7, TEXT)
        with (tmp_path / "data.vhdx").open("rb"), pytest.raises(ControlError, match="in use"):
            ask(state, "snapshot", snapshot="one", disks=["data"])
        assert await session.read(0, 7, 1) == TEXT
    assert {*os.listdir(tmp_path)} == {"server0", "data.vhdx"}


@pytest.mark.exhaustive
async def test_purge_fails_if_the_running_server_cannot_be_reached(serve, tmp_path):
    server = serve(Setup({"disk": disk(tmp_path)}))
    state = tmp_path / "server0" / "state"
    async with Session.connect(Portal(*server.address), TARGET, Initiator(NODE_1)) as session:
        reservations = Reservations(session, 0)
        await session.ready(0)
        await reservations.register(0x11)
        purged = await asyncio.to_thread(ask, state, "purge", initiator=NODE_1)
        assert purged["purged"] == {"disk": 1}
        await session.ready(0)
        await reservations.register(0x22)
        (state / "loopback" / "control.json").unlink()
        config = state.parent / "config.toml"
        failed = run_like_windows("reservations", config, "--purge", NODE_1)
        assert (failed.returncode, failed.stdout) == (1, "")
        assert "cannot be reached" in failed.stderr
        assert (await reservations.read_keys())[1] == [0x22]


@pytest.mark.exhaustive
def test_web_ui_serves_the_status(serve):
    server = serve(
        Setup({"data": {"path": "ram:", "size": "1 MiB"}}, server={"web": "127.0.0.1:0"})
    )
    with urllib.request.urlopen(f"http://{server.web()}/api/status", timeout=30) as response:
        assert json.load(response)["disks"][0]["name"] == "data"
    server.process.send_signal(CTRL_BREAK)
    assert server.process.wait() == 0


@pytest.mark.exhaustive
def test_second_server_cannot_use_the_same_state_directory(serve, tmp_path):
    serve(Setup({"disk": disk(tmp_path)}))
    state = {"state_dir": tmp_path / "server0" / "state"}
    second = Setup({"disk": disk(tmp_path, "other.img")}, server=state)
    status, output = start_fails(second, tmp_path / "second")
    assert status == 1
    assert "in use by another server" in output


def run_like_windows(*arguments):
    command = [sys.executable, "-m", PROGRAM, *arguments]
    return run_tool(command, env={"PYTHONPATH": str(ROOT)}, check=False)


@pytest.mark.exhaustive
def test_parent_of_a_served_disk_cannot_be_modified(serve, tmp_path):
    """Its children would break."""
    base, child = tmp_path / "base.vhdx", tmp_path / "child.vhdx"
    run_like_windows("disk", "create", base, "--size", "64MiB")
    run_like_windows("disk", "create", child, "--parent", base)
    serve(Setup({"child": {"path": child}}))
    done = run_like_windows("disk", "resize", base, "128MiB")
    assert done.returncode == 1
    assert child.name in done.stderr


@pytest.mark.exhaustive
def test_closed_pipe_ends_a_command_silently():
    reader, writer = os.pipe()
    os.close(reader)
    command = [sys.executable, "-m", PROGRAM, "serve", "--help"]
    with open(writer, "wb") as pipe:
        done = subprocess.run(
            command, stdout=pipe, stderr=subprocess.PIPE, cwd=ROOT, check=False, timeout=60
        )
    assert (done.returncode, done.stderr) == (1, b"")


@pytest.mark.slow
def test_secrets_are_kept_in_a_private_directory(tmp_path):
    config = tmp_path / "lab.toml"
    image = disk(tmp_path)["path"]
    run_like_windows("init", config, "--disk", f"{image}=64MiB", "--chap")
    done = run_like_windows("target", "secret", config, "--keep-old")
    assert "lab.chap-secret-2" in done.stdout, done.stderr
    secrets = tmp_path / "lab.secrets"
    assert secrets.stat().st_mode & 0o777 == 0o700
    names = {"lab.chap-secret", "lab.chap-secret-2", "lab.mutual-secret"}
    assert {*os.listdir(secrets)} == names
    assert {*os.listdir(tmp_path)} == {"lab.toml", "lab.secrets"}


@pytest.mark.slow
def test_disk_in_a_profile_is_served_and_watched(tmp_path):
    lab = tmp_path / PROFILE / "lab"
    lab.mkdir(parents=True)
    with serving(Setup({"data": {"path": "new/data.vhdx", "size": "4 MiB"}}), lab) as server:
        assert ask(lab / "state", "status")["disks"][0]["ready"]
        server.process.send_signal(CTRL_BREAK)
        assert server.process.wait() == 0
        assert not server.process.matches("internal_error")


@pytest.mark.exhaustive
def test_commands_and_alerts_work_in_a_profile(tmp_path):
    lab = tmp_path / PROFILE / "lab"
    lab.mkdir(parents=True)
    with serving(Setup({"data": {"path": "data.vhdx", "size": "4 MiB"}}), lab) as server:
        for command in (
            f"disk attach {lab}/new/more.vhdx --size 4MiB --create",
            "disk add third 4MiB",
            "disk snapshot start",
            "disk restore start data --alone",
            "disk clone data copy",
            f"schedule add nightly {lab}/backups",
            "schedule run nightly",
            f"backups restore {lab}/backups data --alone",
            "target secret",
            "check",
        ):
            done = run_like_windows(*command.split(), "--config", lab / "config.toml")
            assert done.returncode == 0, done.stderr
        (lab / "lab.conf").write_text("[server]\n")
        assert run_like_windows("check", lab / "lab.conf").returncode == 0
        (lab / "data.vhdx").unlink()
        assert server.process.wait_for_line("disk_file_lost")


def tcp_sockets(pid):
    inodes = {line.split()[9] for line in Path("/proc/net/tcp").read_text().splitlines()}
    found = set()
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            found.add(os.readlink(link).removeprefix("socket:[").removesuffix("]"))
    return found & inodes


@pytest.mark.slow
def test_server_and_web_process_replace_their_wake_up_connections_after_sleep(serve):
    disks = {"data": {"path": "ram:", "size": "1 MiB"}}
    server = serve(Setup(disks, server={"web": "127.0.0.1:0"}))
    url = f"http://{server.web()}/api/status"
    urllib.request.urlopen(url, timeout=60).close()
    web_pid = int(run_tool(["pgrep", "-P", str(server.process.pid)]).stdout)
    for pid in (server.process.pid, web_pid):
        before = tcp_sockets(pid)
        os.kill(pid, SLEEP)
        while tcp_sockets(pid) <= before:
            time.sleep(0.05)
    with urllib.request.urlopen(url, timeout=30) as response:
        assert json.load(response)["disks"][0]["ready"]
    server.process.send_signal(CTRL_BREAK)
    assert server.process.wait() == 0
