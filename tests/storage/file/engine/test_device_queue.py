"""The event loop does not block on a hung device whose queue is full.

The device is a loop device whose file is frozen. `frozen` fails if the event loop is stuck until
the automatic thaw.
"""

import asyncio
import os
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from pyiscsi_target.storage.file.engine import FileIo, device_queue
from pyiscsi_target.storage.file.engine.device_queue import _count_in_flight
from tests.support.storage.cold_file import PAGE, SIZE, cold_file
from tests.support.storage.images import MIB
from tests.support.storage.submitted import submit_read, submit_write, submitted
from tests.support.system.loop_device import loop_device
from tests.support.system.small_file_system import frozen, small_file_system

QUEUE_DEPTH = 32
SCATTERED = range(8 * PAGE, SIZE, 8 * PAGE)  # neither merged nor read ahead


def disk_of(file):
    number = os.fstat(file.fd).st_dev
    return Path(f"/sys/dev/block/{os.major(number)}:{os.minor(number)}")


@asynccontextmanager
async def two_files(directory):
    """Yield the file system to freeze, and two files on the device that it then hangs."""
    with (
        small_file_system(directory, size_bytes=128 * MIB) as outer,
        small_file_system(outer) as mounted,
    ):
        probe = cold_file(mounted)
        setting = disk_of(probe) / "queue/nr_requests"
        await probe.close()
        device_queue._queues.clear()
        default = setting.read_text()
        setting.write_text(str(QUEUE_DEPTH))
        try:
            files = cold_file(mounted, "busy"), cold_file(mounted, "other")
            yield outer, *files
            await asyncio.gather(*(file.close() for file in files))
            assert files[0]._inline.device.room == QUEUE_DEPTH // 2
        finally:
            setting.write_text(default)


async def wait_for_full_queue(file):
    while _count_in_flight(disk_of(file) / "stat") < QUEUE_DEPTH:  # noqa: ASYNC110
        await asyncio.sleep(0.01)


def dirty(file):
    for at in SCATTERED:
        os.pwrite(file.fd, b"b" * PAGE, at)


async def durable_writes(file):
    await asyncio.gather(
        *(submit_write(file, at, bytes(PAGE), durable=True) for at in SCATTERED[:100])
    )


async def flush(file):
    for at in SCATTERED:
        await file.write(at, [bytes(PAGE)])
    await file.flush()


async def another_program(file):
    await asyncio.to_thread(dirty, file)
    await asyncio.to_thread(os.fdatasync, file.fd)


@pytest.mark.slow
@pytest.mark.parametrize("fill", [durable_writes, flush, another_program])
async def test_a_full_queue_does_not_stall_the_event_loop(tmp_path, monkeypatch, fill):
    if fill is another_program:  # the others need no sampling
        monkeypatch.setattr(device_queue, "_count_in_flight", _count_in_flight)
    async with two_files(tmp_path) as (outer, busy, other):
        other.write_blocking(0, b"c" * PAGE)
        with frozen(outer):
            work = [asyncio.ensure_future(fill(busy))]
            await wait_for_full_queue(busy)
            await asyncio.sleep(device_queue.SAMPLE_S)
            assert await submit_read(other, 0, PAGE) == b"c" * PAGE  # from the page cache
            requests = (
                submit_read(other, MIB, PAGE),
                submit_write(other, 2 * MIB, bytes(PAGE), durable=True),
                submit_write(other, 3 * MIB, bytes(512), durable=False),
            )
            work += map(asyncio.ensure_future, requests)
            await asyncio.sleep(0.01)
        assert (await asyncio.gather(*work))[1] == b"a" * PAGE


@pytest.mark.slow
async def test_cache_misses_count_towards_the_queue(tmp_path):
    async with two_files(tmp_path) as (_, busy, other):
        other.read_blocking(0, PAGE)
        into = memoryview(bytearray(PAGE))
        reads = [submitted(busy.submit_read, at, PAGE) for at in SCATTERED[:QUEUE_DEPTH]]
        assert not other.read_now(0, into)
        await asyncio.gather(*reads)
        assert other.read_now(0, into)


@pytest.mark.slow
async def test_a_partial_page_is_not_read_on_the_event_loop(tmp_path):
    async with two_files(tmp_path) as (outer, busy, other):
        with frozen(outer):
            write = asyncio.ensure_future(submit_write(busy, 0, bytes(PAGE), durable=True))
            while not _count_in_flight(disk_of(busy) / "stat"):  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            assert not other.write_now(MIB + 512, [b"b" * 512])
        await write
        await other.write(MIB, [b"b" * 512])
        assert other.write_now(MIB + 512, [b"b" * 512])


async def test_hits_on_a_congested_device_keep_reads_in_the_cache(direct_file):
    direct_file.read_blocking(0, SIZE)
    direct_file._inline.device.room -= 10_000
    for _ in range(20):
        reads = (submit_read(direct_file, at, PAGE) for at in SCATTERED[:32])
        assert await asyncio.gather(*reads) == [b"a" * PAGE] * 32
        assert not direct_file._inline.cache.bypasses


async def test_a_block_device_has_its_own_queue(tmp_path):
    with loop_device(tmp_path) as path:
        device, file = FileIo(os.open(path, os.O_RDWR), "device"), cold_file(tmp_path)
        assert (
            device._inline.device is device_queue._queues[f"/sys/devices/virtual/block/{path.name}"]
        )
        assert device._inline.device is not file._inline.device
        await asyncio.gather(device.close(), file.close())
