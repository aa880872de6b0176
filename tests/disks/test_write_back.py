"""The write-back limit in a real server: which disks have it, and what it does not delay."""

import asyncio
import errno
import mmap
from contextlib import asynccontextmanager
from functools import partial

import pytest

from pyiscsi_target.admin.control import ask
from pyiscsi_target.client import CommandFailed, Portal, Reservations, Session
from pyiscsi_target.scsi.scheduling import drive_estimate
from pyiscsi_target.storage.base import StorageError, StorageFault
from pyiscsi_target.storage.file import allocation
from pyiscsi_target.storage.file.engine import blocking
from pyiscsi_target.storage.file.engine.blocking import BlockingFile
from pyiscsi_target.storage.file.engine.flushes import Syncs
from tests.support.servers.live import config_of, serving
from tests.support.servers.server import TARGET
from tests.support.storage import limited_disk
from tests.support.storage.images import GIB, MIB
from tests.support.storage.limited_disk import write_same
from tests.support.storage.logical_unit import settle

PAGE = b"x" * 4096
QUORUM, DATA = 0, 1
without_probes = limited_disk.without_probes


@pytest.fixture(autouse=True)
def _fixed_limits(monkeypatch, without_probes):
    monkeypatch.setattr(drive_estimate, "MAX_GROWTH", 1)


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


async def fill_batch(live, node):
    limit, regions = live.app.running.units["data"].tasks.write_back, iter(range(GIB // MIB))
    while limit.flushing_since_s is None:
        await node.write(DATA, next(regions) * MIB // 512, PAGE)


@asynccontextmanager
async def held_background_flush(live):
    """Delay the data disk's first flush until the end of the block, or until the event is set."""
    (file,) = live.app.running.units["data"].store.open_files()
    flush, released = file.flush, asyncio.Event()

    async def held_flush():
        if asyncio.current_task() is live.app.running.units["data"].tasks.write_back._background:
            await released.wait()
            assert file.fd >= 0, "the file was closed during its flush"
        await flush()

    file.flush = held_flush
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
            await fill_batch(live, node)
            waiting = asyncio.create_task(node.write(DATA, 8, PAGE))
            await live.until(lambda: bool(tasks.unfinished))
            await node.write(QUORUM, 0, PAGE)
            await node.write(QUORUM, 0, PAGE, fua=True)
            reservations = Reservations(node, DATA)
            await reservations.register(1)
            await reservations.reserve(1, 5)
            await reservations.preempt(1, 1, 5)
            assert await node.read(DATA, 0, 16) == PAGE + bytes(4096)
            assert not waiting.done()
            await node.write(DATA, 16, PAGE, fua=True)
        await waiting
        assert await node.read(DATA, 8, 8) == PAGE


@pytest.mark.parametrize("data", [{"path": "ram:"}, {"path": "data.img", "discard_on_exit": True}])
async def test_volatile_disks_are_not_limited(tmp_path, data):
    with (tmp_path / "data.img").open("wb") as image:
        image.truncate(GIB)
    async with lab(tmp_path, data) as (live, _):
        assert live.app.running.units["data"].tasks.write_back.is_exempt(GIB)


@pytest.fixture
def counted(monkeypatch):
    """The lengths that files have reported to the limit, each with its `may_be_shared`."""
    found, add = [], drive_estimate.DriveEstimate.add

    def record(estimate, offset_bytes, length_bytes, may_be_shared):
        found.append((length_bytes, may_be_shared))
        add(estimate, offset_bytes, length_bytes, may_be_shared)

    monkeypatch.setattr(drive_estimate.DriveEstimate, "add", record)
    return found


@pytest.mark.parametrize("route", ["auto", "threads"])
async def test_durable_and_failed_writes_are_not_counted(tmp_path, monkeypatch, counted, route):
    def fail(*_):
        raise StorageError(StorageFault.OUT_OF_SPACE, "full")

    async with lab(tmp_path, {"path": "data.img", "io_route": route}) as (live, node):
        live.allowed_error = "disk_error"
        await node.write(DATA, 0, PAGE, fua=True)
        await node.write(DATA, 0, PAGE * 2)
        if route == "threads":
            monkeypatch.setattr(BlockingFile, "write_all", fail)
            with pytest.raises(CommandFailed):
                await node.write(DATA, 0, PAGE)
        assert counted == [(2 * len(PAGE), False)]


@pytest.mark.parametrize(
    ("path", "flags", "empty_mib"),
    [("data.vhdx", 0x08, 0), ("data.vhdx", 0, 0), ("data.img", 0, 2)],
    ids=["trimmed VHDX", "zeroed VHDX", "zeroed raw file"],
)
async def test_zeroes_count_only_if_the_file_gets_them(
    tmp_path, monkeypatch, counted, path, flags, empty_mib
):
    """As on Windows, which has neither `fallocate` nor holes in a VHDX."""
    monkeypatch.setattr(allocation, "fallocate", None)

    async def zeroed_mib(first_mib):
        counted.clear()
        cdb = bytes.fromhex(write_same(2, first_mib=first_mib, flags=flags) + "0000")
        await node.good("WRITE SAME", DATA, cdb, data_out=bytes(512))
        return sum(length for length, _ in counted) // MIB

    async with lab(tmp_path, {"path": path, "io_route": "threads"}) as (_, node):
        await node.write(DATA, 0, b"x" * 2 * MIB)
        assert await zeroed_mib(512) == empty_mib
        assert await zeroed_mib(0) == 2


@pytest.mark.parametrize("flags", [0x08, 0], ids=["trimmed", "zeroed"])
@pytest.mark.parametrize("path", ["data.img", pytest.param("data.vhdx", marks=pytest.mark.slow)])
async def test_partly_zeroed_pages_count_unless_they_are_in_a_hole(tmp_path, counted, path, flags):
    page_blocks = mmap.PAGESIZE // 512

    async def dirtied_pages(lba, blocks):
        counted.clear()
        cdb = bytes.fromhex(f"93 {flags:02x} {lba:016x} {blocks:08x} 0000")
        await node.good("WRITE SAME", DATA, cdb, data_out=bytes(512))
        return sum(length for length, _ in counted) / mmap.PAGESIZE

    async with lab(tmp_path, {"path": path}) as (live, node):
        if not live.app.running.units["data"].anchors:
            pytest.skip("needs a file system that zeroes ranges itself")
        await node.write(DATA, 0, b"x" * 8 * mmap.PAGESIZE)
        assert await dirtied_pages(0, page_blocks) == 0
        assert await dirtied_pages(page_blocks + 1, 2 * page_blocks) == 2
        assert await dirtied_pages(4 * page_blocks, page_blocks + 1) == 1
        assert await dirtied_pages(100 * page_blocks + 1, page_blocks) == 0


async def test_kernel_copy_is_counted_as_possibly_shared(tmp_path, monkeypatch, counted):
    monkeypatch.setattr(blocking, "copy_range", lambda *arguments: arguments[-1])
    async with lab(tmp_path, {"path": "data.img"}) as (live, _):
        store = live.app.running.units["data"].store
        await store.share(0, MIB, store, MIB)
        assert counted == [(MIB, True)]


async def test_merge_does_not_count_against_the_host(tmp_path, counted):
    async with lab(tmp_path, {"path": "data.vhdx"}) as (_, node):
        request = partial(asyncio.to_thread, ask, tmp_path / "state", disks=["data"])
        await request("snapshot", snapshot="one")
        await node.write(DATA, 0, b"x" * 4 * MIB)
        counted.clear()
        await request("delete-snapshot", snapshot="one")
        assert sum(length for length, _ in counted) < MIB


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
        async with held_background_flush(live):
            await fill_batch(live, node)
            monkeypatch.setattr(Syncs, "_submit", lambda *_: False)
            monkeypatch.setattr(BlockingFile, "sync", fail_once)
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
            await fill_batch(live, node)
            if closed_by == "snapshot":
                options = {"disks": ["data"], "snapshot": "one"}
                work = asyncio.to_thread(ask, tmp_path / "state", "snapshot", **options)
            else:
                work = disk.close()
            closing = asyncio.create_task(work)
            await live.until(lambda: limit.is_exempt(GIB) or closing.done())
            await settle()
            assert not disk.unit.store._closed
        await closing
        assert limit.is_exempt(GIB) == (closed_by == "close")
