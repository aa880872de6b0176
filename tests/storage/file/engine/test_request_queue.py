"""Submitted reads and writes, on real files and with each I/O engine."""

import asyncio
import ctypes
import errno
import os
import random
import subprocess
import threading

import pytest

from pyiscsi_target.storage.base import FlushFailed, ImageKind, StorageError, StorageFault
from pyiscsi_target.storage.create import NewImage, create_image
from pyiscsi_target.storage.file import file_system
from pyiscsi_target.storage.file.engine import (
    FileIo,
    aio,
    direct_io,
    in_flight,
    late_completions,
    page_cache,
    request_queue,
)
from pyiscsi_target.storage.file.engine.buffered_reads import BufferedReads
from pyiscsi_target.storage.file.engine.libc import flagged_io
from pyiscsi_target.storage.formats import format_of
from pyiscsi_target.storage.images.children import create_child
from pyiscsi_target.storage.open import open_image
from pyiscsi_target.util.event_loop import PollingEventLoop
from tests.support.storage.cold_file import PAGE, SIZE, cold_file, evict
from tests.support.storage.images import MIB
from tests.support.storage.submitted import submit_read, submit_write, submitted
from tests.support.system.loop_device import loop_device
from tests.support.system.os_calls import replace_call
from tests.support.system.small_file_system import fill_up, frozen, small_file_system


@pytest.fixture
async def file(tmp_path, io_engine):
    opened = cold_file(tmp_path)
    yield opened
    await opened.close()


def run_polling(main):
    with asyncio.Runner(loop_factory=PollingEventLoop) as runner:
        runner.get_loop().reactor.set_polling(50e-6)
        runner.run(main)


async def test_requests_complete_once_and_never_reentrantly(file):
    completions, data = [], bytearray(b"b" * PAGE)
    assert file.submit_read(0, PAGE, completions.extend, "read")
    assert file.submit_write(PAGE, [data], True, completions.extend, "durable")
    assert file.submit_write(SIZE - PAGE, [data[:512], data[512:]], False, completions.extend, "")
    data[:] = b"x" * PAGE  # the caller reuses its receive buffer
    assert not completions
    await file.drain()
    assert sorted(completions) == [("", None), ("durable", None), ("read", b"a" * PAGE)]
    assert file.read_blocking(PAGE, PAGE) == file.read_blocking(SIZE - PAGE, PAGE) == b"b" * PAGE


async def test_a_full_queue_declines_and_close_waits(tmp_path, io_engine):
    descriptors = len(os.listdir("/proc/self/fd"))
    file, completions = cold_file(tmp_path), []
    for at in range(in_flight.QUEUE_DEPTH):
        assert file.submit_write(at * PAGE, [b"b" * PAGE], True, completions.extend, at)
    assert not file.submit_read(0, PAGE, completions.extend, None)
    await file.close()
    assert dict(completions) == dict.fromkeys(range(in_flight.QUEUE_DEPTH))
    assert not file.submit_read(0, PAGE, completions.extend, None)
    assert len(os.listdir("/proc/self/fd")) <= descriptors + 3  # the process's freeze probe


async def test_a_short_read_is_an_error(file):
    with pytest.raises(StorageError) as caught:
        await submitted(file.submit_read, SIZE - 512, PAGE)
    assert caught.value.fault is StorageFault.SHORT


async def test_a_write_does_not_hide_a_truncation(tmp_path, io_engine):
    file = cold_file(tmp_path)
    os.truncate(file.name, MIB)
    with pytest.raises(StorageError) as caught:
        await submitted(file.submit_write, 2 * MIB, [bytes(PAGE)], True)
    assert caught.value.fault is StorageFault.SHORT
    assert file.measure_blocking() == MIB
    await asyncio.gather(file.close(), return_exceptions=True)


@pytest.mark.slow
async def test_a_full_file_system_fails_only_writes_that_need_space(tmp_path, io_engine):
    with small_file_system(tmp_path) as mounted:
        file = cold_file(mounted)
        await file.set_size(2 * SIZE)
        await file.flush()
        fill_up(mounted)
        writes = [submitted(file.submit_write, at, [bytes(MIB)], True) for at in (0, SIZE + MIB)]
        overwrite, allocation = await asyncio.gather(*writes, return_exceptions=True)
        assert overwrite is None
        assert allocation.fault is StorageFault.OUT_OF_SPACE
        await asyncio.gather(file.close(), return_exceptions=True)


@pytest.mark.slow
@pytest.mark.parametrize("device", [False, True], ids=["file", "device"])
async def test_a_write_to_a_bad_medium_fails_and_so_do_later_flushes(tmp_path, io_engine, device):
    """The medium is a loop device whose file cannot get more space."""
    with small_file_system(tmp_path) as outer:
        inner = loop_device(outer) if device else small_file_system(outer)
        with inner as where:
            path = where if device else where / "disk.img"
            if not device:
                with path.open("wb") as created:
                    os.posix_fallocate(created.fileno(), 0, SIZE)
                    os.fsync(created.fileno())
            file = FileIo(os.open(path, os.O_RDWR), "disk")
            fill_up(outer)
            with pytest.raises(StorageError):
                await submitted(file.submit_write, MIB, [b"b" * MIB], True)
            with pytest.raises(FlushFailed):
                await file.close()


@pytest.mark.slow
async def test_durable_writes_need_no_thread_and_share_a_system_call(direct_file, monkeypatch):
    monkeypatch.setattr(direct_file._inline, "is_thawed", lambda: True)
    batches, submit = [], aio.AioContext.submit

    def recording(context, operations, fd, flags, on_complete):
        batches.append((len(operations), fd, flags))
        submit(context, operations, fd, flags, on_complete)

    monkeypatch.setattr(aio.AioContext, "submit", recording)
    offsets = range(0, 16 * PAGE, PAGE)
    await asyncio.gather(
        *(submit_write(direct_file, at, bytes(PAGE), durable=True) for at in offsets)
    )
    how = direct_file.direct_fd, aio.DSYNC | aio.NOWAIT
    assert batches[:2] == [(1, *how), (request_queue.MAX_BATCH, *how)]  # an idle disk starts first


async def test_an_io_error_of_a_direct_write_is_never_forgotten(direct_file, monkeypatch):
    complete = aio.AioContext._complete
    monkeypatch.setattr(
        aio.AioContext,
        "_complete",
        lambda context, results: complete(context, [(tag, -errno.EIO) for tag, _ in results]),
    )
    await submitted(direct_file.submit_write, 0, [b"b" * PAGE], True)  # its repetition succeeds
    assert direct_file.read_blocking(0, PAGE) == b"b" * PAGE
    with pytest.raises(FlushFailed):
        await direct_file.flush()


async def test_operations_that_io_submit_rejects_use_threads(direct_file, monkeypatch):
    def reject(*arguments):
        ctypes.set_errno(errno.EOPNOTSUPP)
        return -1

    context = aio.AioContext.acquire()
    monkeypatch.setattr(context, "_call", reject)
    monkeypatch.setattr(aio, "_system_call", lambda blocking: reject)
    for durable in (True, False, True):
        await submitted(direct_file.submit_write, 0, [b"b" * PAGE], durable)
        await direct_file.flush()
    assert await submitted(direct_file.submit_read, 0, PAGE) == b"b" * PAGE
    context.release()


@pytest.mark.slow
async def test_waiting_writes_share_a_thread_and_then_return_to_the_event_loop(
    direct_file, monkeypatch
):
    batches, prepare = [], aio.AioContext.prepare

    def recording(context, operations, *arguments):
        batches.append(len(operations))
        return prepare(context, operations, *arguments)

    def write(pages):
        data = [b"b" * PAGE]
        return [submitted(direct_file.submit_write, at * PAGE, data, False) for at in pages]

    monkeypatch.setattr(aio.AioContext, "prepare", recording)
    with direct_file._in_flight:
        await asyncio.gather(*write(range(20)))
    assert batches == [1, 19]
    await asyncio.gather(*write(range(20, 40)))
    assert batches == [1, 19, 1]
    assert direct_file.read_blocking(0, 40 * PAGE) == b"b" * 40 * PAGE


@pytest.mark.slow
async def test_late_completions_move_durable_writes_to_threads_for_a_while(
    direct_file, monkeypatch
):
    flags, pwritev, now_s = [], flagged_io.pwritev, 1.0

    def recording(fd, data, offset, flag=0):
        flags.append((fd, flag))
        return pwritev(fd, data, offset, flag)

    replace_call(monkeypatch, "pwritev", recording)
    monkeypatch.setattr(late_completions, "LATE_S", 0.0)
    monkeypatch.setattr(late_completions, "monotonic", lambda: now_s)
    for _ in range(late_completions.SAMPLES):
        await submit_write(direct_file, 0, b"b" * PAGE, durable=True)
    assert set(flags) == {(direct_file.direct_fd, flagged_io.RWF_DSYNC)}
    flags.clear()
    now_s += 2 * late_completions.RETRY_S
    await submit_write(direct_file, 0, b"c" * PAGE, durable=True)
    assert not flags


@pytest.mark.slow
async def test_slow_durable_writes_use_group_commit(direct_file, monkeypatch):
    await submit_write(direct_file, 0, bytes(PAGE), durable=True)
    for slow_s, direct_writes in ((60.0, 1), (0.0, 0)):
        monkeypatch.setattr(request_queue, "SLOW_S", slow_s)
        write = submitted(direct_file.submit_write, 0, [bytes(PAGE)], True)
        assert len(direct_file._threaded.exclusion.direct) == direct_writes
        await write


@pytest.mark.slow
@pytest.mark.parametrize("has_statx", [True, False])
async def test_a_data_journal_rules_out_direct_io(tmp_path, monkeypatch, has_statx):
    if has_statx:
        monkeypatch.setattr(file_system, "_ext4_options", lambda fd: [])
    else:  # as before Linux 6.1
        monkeypatch.setattr(file_system, "_STATX_DIOALIGN", 0)
    with small_file_system(tmp_path) as mounted:
        tune = ["tune2fs", "-o", "journal_data", tmp_path / "ext4.fs"]
        await asyncio.to_thread(subprocess.run, ["umount", mounted], check=True)
        await asyncio.to_thread(subprocess.run, tune, check=True, capture_output=True)
        mount = ["mount", "-o", "loop", tmp_path / "ext4.fs", mounted]
        await asyncio.to_thread(subprocess.run, mount, check=True)
        file = cold_file(mounted)
        assert file.direct_fd < 0
        await file.close()


@pytest.mark.slow
async def test_a_deep_queue_stops_submitting_writes_to_cached_pages_twice(direct_file, monkeypatch):
    monkeypatch.setattr(direct_io, "THREADS_PER_STORE", 0)  # every queue is deep
    attempts, submit = [], aio.AioContext.submit

    def recording(context, operations, *arguments):
        attempts.extend(operations)
        submit(context, operations, *arguments)

    monkeypatch.setattr(aio.AioContext, "submit", recording)
    for _ in range(2 * direct_io.BLOCKED_WRITES):
        direct_file.read_blocking(0, PAGE)
        await submit_write(direct_file, 0, b"b" * PAGE, durable=True)
    assert len(attempts) <= direct_io.BLOCKED_WRITES


@pytest.mark.slow
async def test_a_buffered_write_waits_for_a_direct_one_in_its_folio(direct_file):
    direct = submitted(direct_file.submit_write, 0, [b"b" * PAGE], True)
    assert not direct_file.write_now(PAGE, [b"c" * 512])
    await direct_file.write(PAGE, [b"c" * 512])
    assert direct.done()


@pytest.mark.slow
async def test_durable_writes_keep_a_cached_working_set(direct_file):
    direct_file.read_blocking(0, SIZE)
    into = memoryview(bytearray(PAGE))
    for _ in range(page_cache.WRITES_PER_REVIEW):
        assert direct_file.read_now(0, into)
        await submit_write(direct_file, SIZE - PAGE, bytes(PAGE), durable=True)
    await submit_write(direct_file, 0, b"b" * PAGE, durable=True)
    assert direct_file.read_now(0, into)
    assert into == b"b" * PAGE


@pytest.mark.usefixtures("fast_drive")  # without RWF_NOWAIT, only a fast file is read inline
def test_misses_fill_the_page_cache(tmp_path, io_engine):
    async def main():
        file, offsets = cold_file(tmp_path), random.Random(1).sample(range(0, SIZE, PAGE), 64)
        reads = (submit_read(file, at, PAGE) for at in offsets)
        assert await asyncio.gather(*reads) == [b"a" * PAGE] * 64
        assert all(file.read_now(at, memoryview(bytearray(PAGE))) for at in offsets)
        await file.close()

    run_polling(main())


async def test_a_direct_read_bypasses_the_cache_but_sees_dirty_data(direct_file, monkeypatch):
    monkeypatch.delattr(BufferedReads, "start")
    direct_file._inline.cache.bypasses = 10
    assert await submit_read(direct_file, MIB, PAGE) == b"a" * PAGE
    direct_file.write_blocking(MIB, b"b" * PAGE)
    assert await submit_read(direct_file, MIB, 2 * PAGE) == b"b" * PAGE + b"a" * PAGE


@pytest.mark.slow
async def test_a_frozen_file_system_delays_no_other(tmp_path, io_engine):
    with small_file_system(tmp_path) as mounted:
        waiting, working = cold_file(mounted), cold_file(tmp_path)
        with frozen(mounted):
            writes = [submitted(waiting.submit_write, at, [bytes(PAGE)], True) for at in (0, 512)]
            await submit_write(working, 0, b"b" * PAGE, durable=True)
            assert await submit_read(waiting, MIB, PAGE) == b"a" * PAGE
            assert not any(write.done() for write in writes)
        await asyncio.gather(*writes)
        await asyncio.gather(waiting.close(), working.close())


async def test_large_buffers_do_not_keep_small_ones_from_being_reused():
    context, operations = aio.AioContext.acquire(), [aio.Operation() for _ in range(9)]
    for operation, length in zip(operations, [MIB] * 8 + [PAGE], strict=True):
        operation.buffer = context.take_buffer(length)
    context.return_buffers(operations)
    assert context.take_buffer(PAGE) is operations[-1].buffer
    context.release()


@pytest.mark.slow
async def test_an_exhausted_context_falls_back_to_threads(direct_file):
    context = aio.AioContext.acquire()
    context.free -= aio.CAPACITY
    try:
        await submit_write(direct_file, 0, b"b" * PAGE, durable=True)
        assert await submitted(direct_file.submit_read, 0, PAGE) == b"b" * PAGE
        await direct_file.flush()
    finally:
        context.free += aio.CAPACITY
        context.release()


async def test_requests_fail_while_no_thread_can_start(file, monkeypatch):
    def refuse(thread):
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as exhausted:
        exhausted.setattr(threading.Thread, "start", refuse)
        with pytest.raises(StorageError, match="cannot start a thread"):
            await submitted(file.submit_read, 0, PAGE)
    assert await submitted(file.submit_read, 0, PAGE) == b"a" * PAGE


@pytest.mark.parametrize("name", ["disk.vhd", "disk.vhdx"])
async def test_a_durable_write_is_submitted_only_once_its_block_is_durable(tmp_path, name):
    create_image(tmp_path / name, NewImage(format_of(tmp_path / name), ImageKind.DYNAMIC, SIZE))
    async with open_image(tmp_path / name, read_only=False) as disk:
        assert not submitted(disk.submit_write, 0, [b"b" * PAGE], True)
        await disk.write(0, [b"b" * PAGE])
        assert not submitted(disk.submit_write, 0, [b"c" * PAGE], True)
        await disk.flush()
        write = submitted(disk.submit_write, 0, [b"c" * PAGE], True)
        await disk.deallocate(0, SIZE)  # or the write could land in space that is reused
        assert write.done()


@pytest.mark.parametrize("name", ["child.vhd", "child.vhdx"])
async def test_a_differencing_disk_submits_to_the_file_that_has_the_data(tmp_path, name):
    child = tmp_path / name
    parent = child.with_stem("parent")
    create_image(parent, NewImage(format_of(parent), ImageKind.DYNAMIC, SIZE))
    async with open_image(parent, read_only=False) as disk:
        await disk.write(0, [b"p" * SIZE])
    create_child(child, parent)
    async with open_image(child, read_only=False) as disk:
        await disk.write(0, [b"c" * PAGE], durable=True)
        await disk.read(MIB, memoryview(bytearray(PAGE)))  # loads a VHD parent's bitmap
        await submitted(disk.submit_write, PAGE, [b"d" * PAGE], True)
        assert await submitted(disk.submit_read, 0, 2 * PAGE) == b"c" * PAGE + b"d" * PAGE
        assert await submitted(disk.submit_read, MIB, PAGE) == b"p" * PAGE
        assert not submitted(disk.submit_write, MIB, [b"d" * PAGE], True)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["disk.img", "disk.vhd", "disk.vhdx"])
@pytest.mark.parametrize("kind", ["ext4", pytest.param("xfs", marks=pytest.mark.exhaustive)])
def test_cached_uncached_and_durable_io_in_shared_pages(
    tmp_path, monkeypatch, io_engine, name, kind
):
    """Sixteen streams work on neighbouring sectors while the cache is filled and evicted."""
    monkeypatch.setattr(page_cache, "MISSES_PER_REVIEW", 2)  # so that some reads go direct
    model, busy, source = bytearray(SIZE), set(), random.Random(name)

    async def stream(disk, image):
        for _ in range(150):
            unit = source.choice((512, PAGE, PAGE))
            start, length = source.randrange(SIZE // 2 // unit) * unit, source.randint(1, 8) * unit
            sectors = set(range(start, start + length, 512))
            if sectors & busy:
                continue
            busy.update(sectors)
            choice = source.random()
            if choice < 0.4:
                assert await submit_read(disk, start, length) == model[start : start + length]
            elif choice < 0.95:
                model[start : start + length] = data = source.randbytes(length)
                await submit_write(disk, start, data, durable=choice < 0.8)
            elif choice < 0.98:
                model[start : start + length] = bytes(length)
                await disk.deallocate(start, length)
            else:
                await asyncio.to_thread(evict, image)
            busy.difference_update(sectors)

    async def main(image):
        async with open_image(image, read_only=False) as disk:
            await asyncio.gather(*(stream(disk, image) for _ in range(16)))
            assert await submit_read(disk, 0, SIZE) == model
        evict(image)
        async with open_image(image, read_only=True) as disk:
            assert await submit_read(disk, 0, SIZE) == model

    with small_file_system(tmp_path, kind) as mounted:
        create_image(mounted / name, NewImage(format_of(mounted / name), ImageKind.DYNAMIC, SIZE))
        run_polling(main(mounted / name))
