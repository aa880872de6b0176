"""Things that must not delay the closing of the disks when the server stops."""

import asyncio
import signal

import pytest

from pyiscsi_target.admin.control import ask
from pyiscsi_target.app import stop_request
from pyiscsi_target.iscsi.constants import AsyncEvent
from pyiscsi_target.storage.base import StorageError, StorageFault
from pyiscsi_target.storage.filters import FilterStore
from pyiscsi_target.storage.open import open_image
from tests.support.servers.live import MIB, config_of, serving


@pytest.mark.slow
async def test_second_signal_ends_the_wait_for_initiators(tmp_path, monkeypatch):
    monkeypatch.setattr(stop_request, "REPEAT_S", 0)
    async with serving(config_of(tmp_path, server={"drain_timeout_s": 600}), tmp_path) as live:
        live.app.handle_signals()
        peer = await live.log_in()
        live.app.stop()
        drain = asyncio.create_task(live.drain())
        while not peer.messages:
            await peer.receive_one()
        signal.raise_signal(signal.SIGINT)
        await peer.take_all()
        assert [message.event for message in peer.messages][1:] == [AsyncEvent.CONNECTION_DROPPED]
        await drain


async def test_two_signals_in_quick_succession_count_as_one(tmp_path):
    async with serving(config_of(tmp_path), tmp_path) as live:
        peer = await live.log_in()
        for _ in range(2):
            live.app.stop()
        drain = asyncio.create_task(live.drain())
        while not peer.messages:
            await peer.receive_one()
        assert not live.events("drain_cut_short")
        await peer.log_out()
        await drain


@pytest.mark.slow
async def test_running_control_request_does_not_delay_closing_the_disks(tmp_path):
    """A long request, such as a merge, ends after the disks are closed."""
    begun, gate = asyncio.Event(), asyncio.Event()

    async def slow(request):
        begun.set()
        await gate.wait()
        return {}

    async with serving(config_of(tmp_path, server={"drain_timeout_s": 0.1}), tmp_path) as live:
        live.app.handlers["status"] = slow
        asked = asyncio.create_task(asyncio.to_thread(ask, tmp_path / "state", "status"))
        await begun.wait()
        drain = asyncio.create_task(live.drain())
        await live.until(lambda: not _is_in_use(tmp_path / "disk.img"))
        assert not drain.done()
        gate.set()
        assert await asked == {}
        await drain


class SlowToClose(FilterStore):
    """A disk that closes when its `gate` is set."""

    def __init__(self, inner):
        super().__init__(inner)
        self.gate = asyncio.Event()

    async def close(self):
        await self.gate.wait()
        await super().close()


@pytest.mark.slow
async def test_slow_disk_does_not_delay_closing_the_others(tmp_path):
    disks = {name: {"path": f"{name}.img", "size": MIB} for name in ("slow", "other")}
    async with serving(config_of(tmp_path, disks=disks), tmp_path) as live:
        disk = live.app._disks.by_name["slow"]
        assert disk.store is not None
        disk.store = slow = SlowToClose(disk.store)
        drain = asyncio.create_task(live.drain())
        await live.until(lambda: not _is_in_use(tmp_path / "other.img"))
        assert _is_in_use(tmp_path / "slow.img")
        slow.gate.set()
        await drain


def _is_in_use(image):
    try:
        open_image(image, read_only=False).close_blocking()
    except StorageError as error:
        return error.fault is StorageFault.BUSY
    return False
