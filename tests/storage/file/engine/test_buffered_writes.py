"""On the thread route, one thread both writes and syncs durable data at a low queue depth."""

import asyncio
import errno
import os
import threading

import pytest

from pyiscsi_target.storage.base import FlushFailed, IoRoute, StorageFault
from pyiscsi_target.storage.file.engine import FileIo, blocking, buffered_writes
from pyiscsi_target.storage.file.engine.buffered_writes import SHORT_QUEUE
from pyiscsi_target.storage.file.workers import Workers
from tests.support.storage.submitted import submitted

BLOCK = 512
SYNC = "sync"
TIMEOUT_S = 30


class Medium:
    """Lists the calls: `SYNC`, or the block of a write. It can hold a call, or fail it once."""

    def __init__(self, monkeypatch):
        self.calls = []
        self.errors = {}
        self._held_call = None
        self._is_held = threading.Event()
        self.may_end = threading.Event()
        pwritev = os.pwritev

        def write(fd, buffers, offset_bytes):
            self._call(offset_bytes // BLOCK)
            return pwritev(fd, buffers, offset_bytes)

        monkeypatch.setattr(os, "pwritev", write)
        monkeypatch.setattr(blocking, "sync_file", lambda fd, whole=False: self._call(SYNC))

    def _call(self, call):
        self.calls.append(call)
        if call == self._held_call:
            self._is_held.set()
            assert self.may_end.wait(TIMEOUT_S)
        if code := self.errors.pop(call, None):
            raise OSError(code, os.strerror(code))

    async def hold(self, call):
        """Wait until this call has begun. It ends with `may_end`."""
        self._held_call = call
        assert await asyncio.to_thread(self._is_held.wait, TIMEOUT_S)


@pytest.fixture
def medium(monkeypatch):
    monkeypatch.setattr(buffered_writes, "SERIAL_S", 60.0)  # for a busy machine
    return Medium(monkeypatch)


@pytest.fixture
async def file(tmp_path, medium):
    path = tmp_path / "disk.img"
    path.write_bytes(bytes(2 * SHORT_QUEUE * BLOCK))
    opened = FileIo(os.open(path, os.O_RDWR), path.name, io_route=IoRoute.THREADS)
    yield opened
    medium.may_end.set()
    closing = asyncio.gather(opened.close(), return_exceptions=True)
    # `wait_for` would hang on a lost request, because a cancelled `close` still waits for it.
    _, pending = await asyncio.wait([closing], timeout=TIMEOUT_S)
    closing.cancel()
    assert not pending, "a request never completed"


def write(file, block, *, durable=True):
    return submitted(file.submit_write, block * BLOCK, [b"w" * BLOCK], durable)


async def end_round(file):
    """Wait for a read, which starts together with the writes that were submitted before it."""
    await submitted(file.submit_read, 0, BLOCK)


async def test_one_job_writes_and_syncs_a_short_queue(file, medium, monkeypatch):
    jobs, start = [], Workers.start
    monkeypatch.setattr(Workers, "start", lambda self, job: (jobs.append(job), start(self, job)))
    await asyncio.gather(*(write(file, block) for block in range(3)))
    assert medium.calls == [0, 1, 2, SYNC]
    assert len(jobs) == 1
    assert file.read_blocking(0, 4 * BLOCK) == b"w" * 3 * BLOCK + bytes(BLOCK)


async def test_writes_and_flushes_that_arrive_during_a_sync_share_the_next_one(file, medium):
    first = write(file, 0)
    await medium.hold(SYNC)
    later = [write(file, 1), asyncio.ensure_future(file.flush())]
    await end_round(file)
    await write(file, 2, durable=False)
    later += [write(file, 3), asyncio.ensure_future(file.drain())]
    await end_round(file)
    assert medium.calls == [0, SYNC, 2]
    assert not any(request.done() for request in (first, *later))
    medium.may_end.set()
    await asyncio.gather(first, *later)
    assert medium.calls == [0, SYNC, 2, 1, 3, SYNC]


@pytest.mark.parametrize(
    ("code", "fault"), [(errno.EIO, StorageFault.MEDIUM), (errno.ENOSPC, StorageFault.OUT_OF_SPACE)]
)
async def test_a_failed_write_fails_only_itself(file, medium, code, fault):
    medium.errors[1] = code
    writes = [write(file, block) for block in range(3)]
    before, failed, after = await asyncio.gather(*writes, return_exceptions=True)
    assert (before, failed.fault, after) == (None, fault, None)
    assert medium.calls == [0, 1, 2, SYNC]
    await file.flush()


async def test_after_a_failed_sync_each_write_is_synced_alone_and_flushes_fail(file, medium):
    medium.errors[SYNC] = errno.EIO
    covered = write(file, 0)
    await medium.hold(SYNC)
    waiting = write(file, 1)
    await end_round(file)
    medium.may_end.set()
    await asyncio.wait_for(asyncio.gather(covered, waiting), TIMEOUT_S)
    assert medium.calls == [0, SYNC, 0, SYNC, 1, SYNC]
    with pytest.raises(FlushFailed):
        await file.flush()


async def test_a_write_back_write_does_not_wait_for_the_sync_of_its_round(file, medium):
    durable, cached = write(file, 0), write(file, 1, durable=False)
    await medium.hold(SYNC)
    await asyncio.wait_for(cached, TIMEOUT_S)
    assert not durable.done()


@pytest.mark.parametrize(("depth", "serial_s"), [(SHORT_QUEUE + 1, 60.0), (2, 0.0)])
async def test_a_long_queue_or_a_slow_file_has_parallel_writes(
    file, medium, monkeypatch, depth, serial_s
):
    monkeypatch.setattr(buffered_writes, "SERIAL_S", serial_s)
    await write(file, depth)  # which is timed
    hung, *others = (write(file, block) for block in range(depth))
    await medium.hold(0)
    await asyncio.wait_for(asyncio.gather(*others), TIMEOUT_S)
    assert not hung.done()
