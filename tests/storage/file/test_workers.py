import asyncio
import contextlib
import gc
import queue
import threading
import weakref

import pytest

from pyiscsi_target.storage.base import StorageError, StorageFault
from pyiscsi_target.storage.file.workers import Workers
from pyiscsi_target.util.threads import run_in_thread


@pytest.fixture
async def workers():
    made = Workers("disk", limit=1)
    yield made
    await made.close()


class Gate:
    """A call that sets `begun` and returns when `may_end` is set."""

    def __init__(self):
        self.begun = threading.Event()
        self.may_end = threading.Event()
        self.ended = False

    def __call__(self):
        self.begun.set()
        self.may_end.wait(10)
        self.ended = True
        return "done"

    async def has_begun(self):
        await asyncio.to_thread(self.begun.wait, 10)


async def test_call_runs_in_another_thread(workers):
    assert await workers.run(threading.get_ident) != threading.get_ident()


async def test_raises_what_the_call_raises(workers):
    with pytest.raises(ZeroDivisionError):
        await workers.run(divmod, 1, 0)


async def test_failed_call_frees_its_buffer_without_a_garbage_collection(workers):
    def write(data):
        raise OSError

    buffers = [memoryview(b"data")]
    reference = weakref.ref(buffers[0])
    gc.disable()
    try:
        with contextlib.suppress(OSError):
            await workers.run(write, buffers.pop())
        assert reference() is None
    finally:
        gc.enable()


async def test_hung_store_does_not_block_another(workers):
    gate, other = Gate(), Workers("other", limit=1)
    hanging = asyncio.create_task(workers.run(gate))
    await gate.has_begun()
    assert await other.run(lambda: 1) == 1
    gate.may_end.set()
    assert await hanging == "done"
    await other.close()


async def test_no_more_threads_than_the_limit():
    workers, running, most = Workers("disk", limit=3), 0, 0
    lock = threading.Lock()
    barrier = threading.Barrier(3)

    def call():
        nonlocal running, most
        with lock:
            running += 1
            most = max(most, running)
        barrier.wait(10)
        with lock:
            running -= 1

    await asyncio.gather(*(workers.run(call) for _ in range(9)))
    assert most == 3
    await workers.close()


async def test_a_cancelled_call_that_has_begun_is_waited_for(workers):
    gate = Gate()
    task = asyncio.create_task(workers.run(gate))
    await gate.has_begun()
    for _ in range(2):
        task.cancel()
        await asyncio.sleep(0)
        assert not task.done()
    gate.may_end.set()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert gate.ended


async def test_a_cancelled_call_that_waits_never_runs(workers):
    gate, waiting = Gate(), Gate()
    first = asyncio.create_task(workers.run(gate))
    await gate.has_begun()
    second = asyncio.create_task(workers.run(waiting))
    await asyncio.sleep(0)
    second.cancel()
    with pytest.raises(asyncio.CancelledError):
        await second
    gate.may_end.set()
    await first
    await workers.close()
    assert not waiting.begun.is_set()


async def test_close_waits_and_then_rejects_calls(workers):
    gate = Gate()
    task = asyncio.create_task(workers.run(gate))
    await gate.has_begun()
    closing = asyncio.create_task(workers.close())
    await asyncio.sleep(0)
    assert not closing.done()
    gate.may_end.set()
    await closing
    assert await task == "done"
    with pytest.raises(StorageError) as caught:
        await workers.run(gate)
    assert caught.value.fault is StorageFault.GONE


async def test_a_call_during_close_does_not_stop_the_event_loop(workers):
    last, late = Gate(), Gate()
    closing = asyncio.create_task(workers.close(last))
    await last.has_begun()
    task = asyncio.create_task(workers.run(late))
    await asyncio.sleep(0)
    last.may_end.set()
    await late.has_begun()
    while workers.has_thread():  # noqa: ASYNC110 - until it is closed, a call would wait for `late`
        await asyncio.sleep(0)
    with pytest.raises(StorageError):
        await workers.run(int)
    assert not closing.done()
    late.may_end.set()
    await closing
    assert await task == "done"


async def test_threads_start_when_needed_and_end_at_close():
    before = threading.active_count()
    workers = Workers("disk", limit=4)
    assert threading.active_count() == before
    await workers.run(lambda: None)
    assert threading.active_count() == before + 1
    await workers.close()
    assert threading.active_count() == before


async def test_run_in_thread_returns_or_raises():
    assert await run_in_thread(lambda: 5, discard=print) == 5
    with pytest.raises(StorageError, match="broken"):
        await run_in_thread(_break, discard=print)


def _break():
    raise StorageError(StorageFault.MEDIUM, "broken")


async def test_result_of_a_cancelled_call_is_discarded():
    gate, discarded = Gate(), queue.SimpleQueue[str]()
    waiting = asyncio.create_task(run_in_thread(gate, discarded.put))
    await asyncio.to_thread(gate.begun.wait, 10)
    waiting.cancel()
    with pytest.raises(asyncio.CancelledError):  # immediately: the call may never return
        await waiting
    assert not gate.ended
    gate.may_end.set()
    assert await asyncio.to_thread(discarded.get, timeout=10) == "done"


async def test_ending_the_threads_waits_for_no_call_and_blocks_no_later_one(workers):
    gate = Gate()
    hung = asyncio.create_task(workers.run(gate))
    await gate.has_begun()
    workers.end_threads()
    assert await workers.run(int) == 0
    assert not gate.ended
    gate.may_end.set()
    assert await hung == "done"


def refuse_threads(monkeypatch):
    def refuse(thread):
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", refuse)


async def test_close_returns_after_a_thread_failed_to_start(monkeypatch):
    workers = Workers("disk")
    refuse_threads(monkeypatch)
    with pytest.raises(StorageError, match="disk: cannot start a thread"):
        await workers.run(int)
    await asyncio.wait_for(workers.close(), 30)


async def test_existing_threads_take_over_if_no_more_can_start(monkeypatch):
    workers = Workers("disk")
    await workers.run(int)
    refuse_threads(monkeypatch)
    assert await asyncio.gather(*(workers.run(abs, -n) for n in range(4))) == [0, 1, 2, 3]
    await workers.close()
