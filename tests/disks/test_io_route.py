"""The `io_route` setting, and the route that the status reports."""

import asyncio
import json
import os
import threading

import pytest

from pyiscsi_target.admin.control import ask
from pyiscsi_target.admin.control.requests import ReloadRequest
from pyiscsi_target.client.cdbs import read_16, write_16
from pyiscsi_target.config.load import ConfigError
from pyiscsi_target.storage.base import IoRoute
from pyiscsi_target.storage.file.engine import blocking
from pyiscsi_target.storage.file.engine.aio import AioContext
from pyiscsi_target.storage.file.engine.page_cache import direct_alignment
from pyiscsi_target.storage.kept_layers import image_chain
from tests.support.servers import server
from tests.support.servers.live import config_of, serving
from tests.support.system.seccomp import denying

BLOCKS = bytes(range(256)) * 16


def route_in(status):
    [disk] = status["disks"]
    return disk["io_route"], " ".join(disk["io_fallbacks"])


@pytest.mark.slow
@pytest.mark.parametrize(
    "disk",
    [{"path": "a.img"}, {"path": "a.vhdx"}, {"path": "a.img", "discard_on_exit": True}],
    ids=json.dumps,
)
async def test_threads_makes_no_call_on_the_event_loop_and_uses_no_aio(tmp_path, monkeypatch, disk):
    def recording(call):
        def record(*arguments):
            callers.add(threading.current_thread())
            return call(*arguments)

        return record

    callers = set()
    config = config_of(tmp_path, disks={"disk": {**disk, "size": "4 MiB", "io_route": "threads"}})
    async with serving(config, tmp_path) as live:
        peer = await live.log_in()
        monkeypatch.setattr(os, "preadv", recording(os.preadv))
        monkeypatch.setattr(os, "pwritev", recording(os.pwritev))
        for fua in (False, True):
            await peer.command(write_16(0, 8, fua=fua), data=BLOCKS)
            assert (await peer.command(read_16(0, 8), read_bytes=4096)).data == BLOCKS
        name, why = route_in(live.app.status.report())
        assert asyncio.get_running_loop() not in AioContext._by_loop

    assert callers
    assert threading.current_thread() not in callers
    assert name == "threads"
    assert "io_route" in why


@pytest.mark.slow
async def test_reload_changes_the_route_of_the_whole_chain(tmp_path):
    base = {"disk": {"path": "base.vhdx", "size": "4 MiB"}}
    async with serving(config_of(tmp_path, disks=base, server={"state_dir": "old"}), tmp_path):
        pass
    child = {"path": "child.vhdx", "differencing_of": "base.vhdx"}
    async with serving(config_of(tmp_path, disks={"disk": child}), tmp_path) as live:
        for route in (IoRoute.THREADS, IoRoute.AUTO):
            config_of(tmp_path, disks={"disk": {**child, "io_route": route.value}})
            assert (await live.app.handlers["reload"](ReloadRequest()))["applied"]
            chain = image_chain(live.app._units["disk"].store)
            assert [layer.file.io_route for layer in chain] == [route, route]


def test_ram_disk_rejects_threads(tmp_path):
    disks = {"disk": {"path": "ram:", "size": "1 MiB", "io_route": "threads"}}
    with pytest.raises(ConfigError, match="io_route"):
        config_of(tmp_path, disks=disks)


@pytest.mark.slow
@pytest.mark.parametrize("route", ["auto", "inline"])
@pytest.mark.usefixtures("recent_kernel")
async def test_route_follows_the_file_system(tmp_path, route):
    disks = {"disk": {"path": "disk.img", "size": "1 MiB", "io_route": route}}
    async with serving(config_of(tmp_path, disks=disks), tmp_path) as live:
        name, why = route_in(live.app.status.report())
        has_direct_io = direct_alignment(live.app._units["disk"].store.locked_fd)
    if has_direct_io:
        assert (name, why) == ("direct", "")
    else:
        assert name == "buffered"
        assert "ext4" in why


@pytest.mark.slow
async def test_network_file_system_is_the_reason_for_threads(tmp_path, monkeypatch):
    monkeypatch.setattr(blocking, "is_remote", lambda fd: True)
    async with serving(config_of(tmp_path), tmp_path) as live:
        name, why = route_in(live.app.status.report())
    assert name == "threads"
    assert "network" in why


@pytest.mark.slow
def test_denied_aio_is_reported_before_the_first_request(tmp_path):
    setup = server.Setup({"disk": {"path": "disk.img", "size": "1 MiB"}})
    with server.serving(setup, tmp_path, command=denying(["io_setup"])):
        name, why = route_in(ask(tmp_path / "state", "status"))
    assert name == "buffered"
    assert "seccomp" in why
