"""The write-back limit in a real server: which disks have it, and what it does not delay."""

import asyncio
import errno
from contextlib import asynccontextmanager

import pytest

from pyiscsi_target.admin.control import ask
from pyiscsi_target.client import CommandFailed, Portal, Reservations, Session
from pyiscsi_target.scsi.scheduling import write_back
from pyiscsi_target.scsi.scheduling.write_back import MIN_REGIONS
from pyiscsi_target.storage.base import StorageError, StorageFault
from pyiscsi_target.storage.file.engine.blocking import BlockingFile
from pyiscsi_target.storage.file.engine.flushes import Syncs
from tests.support.servers.live import config_of, serving
from tests.support.servers.server import TARGET
from tests.support.storage.images import GIB, MIB
from tests.support.storage.logical_unit import settle

PAGE = b"x" * 4096
QUORUM, DATA = 0, 1


@pytest.fixture(autouse=True)
def _fixed_limits(monkeypatch):
    monkeypatch.setattr(write_back, "MAX_GROWTH", 1)


@asynccontextmanager
async def lab(tmp_path, data):
    """Yield a server with a quorum disk and this data disk, and a session that uses both."""
    disks = {"quorum": {"path": "quorum.img", "size": MIB}, "data": {"size": GIB, **data}}
    async with (
        serving(config_of(tmp_path, disks=disks), tmp_path) as live,
        Session.connect(Portal(*live.address()), TARGET) as node,
    ):
        for lun in (QUORUM, DATA):
            await node.ready(lun)
        await live.record_writers()
        yield live, node


async def scatter(node, regions):
    for region in regions:
        await node.write(DATA, region * MIB // 512, PAGE)


@asynccontextmanager
async def held_background_flush(live):
    """Delay the data disk's first flush until the end of the block, or until the event is set."""
    store, released = live.app.running.units["data"].store, asyncio.Event()
    write_back = store.write_back

    async def held_flush():
        del store.write_back
        await released.wait()
        assert store.locked_fd is not None, "the store was closed during its flush"
        await write_back()

    store.write_back = held_flush
    try:
        yield released
    finally:
        released.set()


@pytest.mark.parametrize("route", ["auto", "threads"])
@pytest.mark.parametrize("path", ["data.img", pytest.param("data.vhdx", marks=pytest.mark.slow)])
async def test_session_with_a_waiting_write_keeps_working(tmp_path, path, route):
    async with lab(tmp_path, {"path": path, "io_route": route}) as (live, node):
        tasks = live.app.running.units["data"].tasks
        async with held_background_flush(live):
            await scatter(node, range(2 * MIN_REGIONS))
            waiting = asyncio.create_task(node.write(DATA, 8, PAGE))
            await live.until(lambda: bool(tasks.unfinished))
            await node.write(QUORUM, 0, PAGE)
            await node.write(QUORUM, 0, PAGE, fua=True)
            await node.write(DATA, 16, PAGE, fua=True)
            reservations = Reservations(node, DATA)
            await reservations.register(1)
            await reservations.reserve(1, 5)
            await reservations.preempt(1, 1, 5)
            assert await node.read(DATA, 0, 16) == PAGE + bytes(4096)
            assert not waiting.done()
        await waiting
        assert await node.read(DATA, 8, 8) == PAGE


@pytest.mark.parametrize("data", [{"path": "ram:"}, {"path": "data.img", "discard_on_exit": True}])
async def test_volatile_disks_are_not_limited(tmp_path, data):
    with (tmp_path / "data.img").open("wb") as image:
        image.truncate(GIB)
    async with lab(tmp_path, data) as (live, node), held_background_flush(live):
        await scatter(node, range(2 * MIN_REGIONS + 1))
        assert live.app.running.units["data"].tasks.oldest_s() is None


async def test_durable_and_failed_writes_are_not_counted(tmp_path, monkeypatch):
    def submit_write(offset_bytes, data, durable, on_complete, token):
        result = None if durable else StorageError(StorageFault.OUT_OF_SPACE, "full")
        asyncio.get_running_loop().call_soon(on_complete, [(token, result)])
        return True

    async with lab(tmp_path, {"path": "data.img"}) as (live, node), held_background_flush(live):
        live.allowed_error = "disk_error"
        unit = live.app.running.units["data"]
        monkeypatch.setattr(unit.store, "write_now", lambda *_: False)
        monkeypatch.setattr(unit.store, "submit_write", submit_write)
        for region in range(MIN_REGIONS):
            await node.write(DATA, region * MIB // 512, PAGE, fua=True)
            with pytest.raises(CommandFailed):
                await scatter(node, [region])
        assert unit.tasks.oldest_s() is None


@pytest.mark.parametrize("path", ["data.img", "data.vhdx"])
async def test_next_flush_of_the_node_reports_a_failed_background_flush(
    tmp_path, monkeypatch, path
):
    errors = [OSError(errno.EIO, "Input/output error")]

    def fail_once(file):
        if errors:
            raise errors.pop()

    async with lab(tmp_path, {"path": path}) as (live, node):
        live.app._disks.by_name["data"].tracker.take_unmerged()  # wraps the store in a filter
        await scatter(node, range(MIN_REGIONS - 1))
        monkeypatch.setattr(Syncs, "_submit", lambda *_: False)
        monkeypatch.setattr(BlockingFile, "sync", fail_once)
        await scatter(node, [MIN_REGIONS - 1])
        await live.until(lambda: bool(live.events("disk_error")))
        with pytest.raises(CommandFailed, match="MEDIUM ERROR"):
            await node.flush(DATA)
        await live.app._disks.by_name["data"].close()
        live.records.clear()


@pytest.mark.parametrize("closed_by", ["snapshot", "close"])
async def test_image_is_not_closed_during_a_background_flush(tmp_path, closed_by):
    async with lab(tmp_path, {"path": "data.vhdx"}) as (live, node):
        disk = live.app._disks.by_name["data"]
        limit = disk.unit.tasks.write_back
        async with held_background_flush(live):
            await scatter(node, range(MIN_REGIONS))
            if closed_by == "snapshot":
                options = {"disks": ["data"], "snapshot": "one"}
                work = asyncio.to_thread(ask, tmp_path / "state", "snapshot", **options)
            else:
                work = disk.close()
            closing = asyncio.create_task(work)
            await live.until(lambda: limit.min_bytes > GIB or closing.done())
            await settle()
            assert not disk.unit.store._closed
        await closing
        assert (limit.min_bytes < GIB) == (closed_by == "snapshot")
