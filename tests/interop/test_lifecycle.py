"""A server process starts, fails to start, stops, or is killed without losing data."""

import asyncio
import signal
import socket
from pathlib import Path

import pytest

from pyiscsi_target.client import Portal, Session
from tests.support.protocol.peer import Peer
from tests.support.servers.server import (
    ROOT,
    TARGET,
    Setup,
    events,
    serve_command,
    wait_for_host_record,
)
from tests.support.servers.shipped_configs import shipped_config
from tests.support.storage.images import MIB
from tests.support.system.process import child, run_tool, tool

DRAIN_BOUND = {"drain_timeout_s": 1.0}


def disk(directory, name="disk.img"):
    return {"path": directory / name, "size": 64 * MIB}


def start_fails(setup, directory):
    """Start a server that must fail. Return its exit status and output."""
    directory.mkdir()
    config = setup.write(directory)
    with child(serve_command(config), env={"PYTHONPATH": str(ROOT)}, merge=True) as process:
        status = process.wait()
        assert not process.matches("event=ready")
        return status, process.output


# Starting


def test_the_lab_config_serves_from_a_fresh_clone(tmp_path):
    """`make serve` uses a relative path, and there is no disk yet."""
    (tmp_path / "configs").mkdir()
    text = shipped_config("lab.toml")
    text = text.replace('["0.0.0.0:3260", "[::]:3260"]', '["127.0.0.1:0"]')
    (tmp_path / "configs/lab.toml").write_text(text)
    command = serve_command(Path("configs/lab.toml"))
    with child(command, cwd=tmp_path, env={"PYTHONPATH": str(ROOT)}, merge=True) as process:
        port = process.wait_for_line(r"event=listening portal=127\.0\.0\.1:(\d+)")[1]
        process.wait_for_line("event=ready")
        listing = run_tool([tool("iscsi-ls"), "-s", f"iscsi://127.0.0.1:{port}"]).stdout
        assert process.stop() == 0
    assert "Lun:0" in listing
    assert "Lun:1" in listing
    sizes = {path.name: path.stat().st_size for path in (tmp_path / "configs/disks").iterdir()}
    assert sizes == {"quorum.img": 1024 * MIB, "data.img": 10240 * MIB}


# Failing to start


@pytest.mark.slow
async def test_a_second_server_on_the_same_image_waits_until_the_first_is_dead(serve, tmp_path):
    setup = Setup({"disk": disk(tmp_path)})
    first, second = serve(setup), serve(setup)
    (event,) = events(second.process, "disk_not_ready")
    assert event["path"] == str(tmp_path / "disk.img")
    data = b"acknowledged".ljust(512, b"\0")
    async with Session.connect(Portal(*first.address), TARGET) as session:
        await session.ready(0)
        await session.write(0, 0, bytes(512))
        await asyncio.to_thread(wait_for_host_record, tmp_path / "server0" / "state")
        await session.write(0, 0, data)
    first.process.kill()
    second.process.wait_for_line("event=disk_back")
    async with Session.connect(Portal(*second.address), TARGET) as session:
        await session.ready(0)
        assert await session.read(0, 0, 1) == data


@pytest.mark.slow
def test_a_port_in_use_is_named(tmp_path):
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        portal = f"127.0.0.1:{taken.getsockname()[1]}"
        setup = Setup({"disk": disk(tmp_path)}, portals=[portal])
        status, output = start_fails(setup, tmp_path / "server")
    assert status == 1
    assert portal in output


# Draining


@pytest.mark.slow
async def test_drain_times_out_if_an_initiator_stays_logged_in(serve, tmp_path):
    server = serve(Setup({"disk": disk(tmp_path)}, server=DRAIN_BOUND))
    with await Peer.connect(server.address) as peer:
        await peer.log_in()
        server.process.send_signal(signal.SIGINT)
        assert server.process.wait() == 0
