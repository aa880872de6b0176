import asyncio
import errno
import threading

import pytest

from pyiscsi_target.storage.base import FlushFailed, StorageError, StorageFault
from pyiscsi_target.storage.file.engine.flushes import Durability
from pyiscsi_target.storage.file.workers import Job, Workers


class Medium:
    """A fake sync that is counted, waits for `may_end`, and raises `error` if it is set."""

    def __init__(self):
        self.begun = 0
        self.error: OSError | None = None
        self.has_begun = threading.Event()
        self.may_end = threading.Event()
        self.may_end.set()

    def __call__(self):
        self.begun += 1
        self.has_begun.set()
        self.may_end.wait(10)
        if self.error is not None:
            raise self.error


@pytest.fixture
def medium():
    return Medium()


@pytest.fixture
async def durability(medium):
    workers = Workers("disk", limit=2)

    def start_sync(synced, writes):
        workers.start(Job(medium, lambda jobs: synced(jobs[0].error)))

    yield Durability(start_sync, "/a/disk")
    medium.may_end.set()
    await workers.close()


async def test_one_flush_is_one_sync(durability, medium):
    await durability.flush()
    await durability.flush()
    assert medium.begun == 2


async def test_writes_are_passed_to_one_sync_and_not_kept_for_later_ones():
    writes_of_syncs = []

    def start_sync(synced, writes):
        writes_of_syncs.append(list(writes))
        asyncio.get_running_loop().call_soon(synced, None)

    durability = Durability(start_sync, "/a/disk")
    first, second, third = (Job(lambda: None) for _ in range(3))
    for write in (first, second, third):
        durability.request_flush(lambda error: None, [write])
    await durability.flush()
    assert writes_of_syncs == [[first], [second, third]]


async def test_concurrent_flushes_share_a_sync(durability, medium):
    await asyncio.gather(*(durability.flush() for _ in range(10)))
    assert medium.begun == 2  # the first does not wait for the others


async def test_a_flush_never_shares_a_sync_that_began_before_it(durability, medium):
    medium.may_end.clear()
    first = asyncio.create_task(durability.flush())
    await asyncio.to_thread(medium.has_begun.wait, 10)
    later = [asyncio.create_task(durability.flush()) for _ in range(5)]
    await asyncio.sleep(0)
    assert medium.begun == 1
    medium.may_end.set()
    await asyncio.gather(first, *later)
    assert medium.begun == 2


async def test_a_cancelled_flush_does_not_cancel_the_others(durability, medium):
    medium.may_end.clear()
    running = asyncio.create_task(durability.flush())
    await asyncio.to_thread(medium.has_begun.wait, 10)
    first, second = (asyncio.create_task(durability.flush()) for _ in range(2))
    await asyncio.sleep(0)
    first.cancel()
    with pytest.raises(asyncio.CancelledError):
        await first
    medium.may_end.set()
    await asyncio.gather(running, second)
    assert medium.begun == 2


async def test_the_failure_of_a_cancelled_flush_is_not_forgotten(durability, medium):
    medium.may_end.clear()
    flush = asyncio.create_task(durability.flush())
    await asyncio.to_thread(medium.has_begun.wait, 10)
    flush.cancel()
    await asyncio.sleep(0)
    medium.error = OSError(errno.EIO, "x")
    medium.may_end.set()
    with pytest.raises(asyncio.CancelledError):
        await flush
    await durability.wait_until_idle()
    medium.error = None
    with pytest.raises(StorageError):
        await durability.flush()


async def test_a_failed_flush_is_never_forgotten(durability, medium):
    medium.error = OSError(errno.EIO, "x")
    together = await asyncio.gather(durability.flush(), durability.flush(), return_exceptions=True)
    medium.error = None  # Linux reports it only once
    with pytest.raises(StorageError, match=r"/a/disk: flush: .* flushes fail until") as caught:
        await durability.flush()
    assert caught.value.fault is StorageFault.MEDIUM
    assert [type(error) for error in together] == [FlushFailed, FlushFailed]
    assert medium.begun == 1


async def test_failed_durable_write_fails_later_flushes(durability, medium):
    durability.fail_from_now_on(OSError(errno.ENOSPC, "x"))
    with pytest.raises(StorageError) as caught:
        await durability.flush()
    assert caught.value.fault is StorageFault.OUT_OF_SPACE
    assert medium.begun == 0
