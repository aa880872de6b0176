"""On the thread route, one thread makes the calls of a round while the event loop waits."""

import asyncio
import errno
import os
import threading

import pytest

from pyiscsi_target.storage.base import IoRoute, StorageError
from pyiscsi_target.storage.file import workers
from pyiscsi_target.storage.file.engine import FileIo, batches, blocking_budget, miss_budget
from pyiscsi_target.storage.file.engine.batches import LOST_SHARE, WAIT_S, Batches
from pyiscsi_target.util.event_loop import running_reactor
from tests.support.storage.submitted import submitted

BLOCK = 512
DEPTH = 16
COARSE_TIMER_S = 0.0156
TIMEOUT_S = 30

# Real files and threads


class Calls:
    """Records the thread of each read and write. `before` runs first, with the block's number."""

    def __init__(self, monkeypatch):
        self.threads = []
        self.before = lambda block: None
        for name in ("preadv", "pwritev"):
            monkeypatch.setattr(os, name, self._recording(getattr(os, name)))

    def _recording(self, call):
        def record(fd, buffers, offset_bytes):
            self.threads.append(threading.current_thread())
            self.before(offset_bytes // BLOCK)
            return call(fd, buffers, offset_bytes)

        return record


@pytest.fixture
async def file(tmp_path):
    path = tmp_path / "disk.img"
    path.write_bytes(bytes(DEPTH * BLOCK))
    opened = FileIo(os.open(path, os.O_RDWR), path.name, io_route=IoRoute.THREADS)
    yield opened
    await opened.close()


@pytest.fixture
def calls(file, monkeypatch):
    return Calls(monkeypatch)


@pytest.fixture
def patient_loop(monkeypatch):
    """Keep a busy machine from making the event loop miss a wait."""
    monkeypatch.setattr(batches, "WAIT_S", 60.0)
    monkeypatch.setattr(miss_budget, "CREDIT_S", 60.0)


def write_blocks(file):
    return [
        submitted(file.submit_write, block * BLOCK, [bytes([block]) * BLOCK], False)
        for block in range(DEPTH)
    ]


def read_blocks(file):
    return [submitted(file.submit_read, block * BLOCK, BLOCK) for block in range(DEPTH)]


async def test_one_thread_makes_all_calls_of_a_round(file, calls, patient_loop):
    for submit in (write_blocks, read_blocks):
        calls.threads.clear()
        results = await asyncio.gather(*submit(file))
        assert calls.threads == [calls.threads[0]] * DEPTH
        assert calls.threads[0] is not threading.current_thread()
        assert len(file._workers._threads) == 1
    assert results == [bytes([block]) * BLOCK for block in range(DEPTH)]


async def test_a_failed_call_fails_only_its_own_request(file, calls, patient_loop):
    def fail(block):
        if block == 3:
            raise OSError(errno.EIO, "bad block")

    calls.before = fail
    results = await asyncio.gather(*write_blocks(file), return_exceptions=True)
    assert isinstance(results.pop(3), StorageError)
    assert results == [None] * (DEPTH - 1)


@pytest.mark.parametrize("submit", [read_blocks, write_blocks])
async def test_a_hung_call_holds_back_only_its_own_request(file, calls, submit):
    may_end = threading.Event()
    calls.before = lambda block: block == 3 and may_end.wait()
    try:
        requests = submit(file)
        hung = requests.pop(3)
        draining = asyncio.ensure_future(file.drain())
        await asyncio.wait_for(asyncio.gather(*requests), TIMEOUT_S)
        assert not hung.done()
        assert not draining.done()
        assert file._workers.is_late
    finally:
        may_end.set()
    await draining
    await hung
    assert len(calls.threads) == DEPTH
    assert not file._workers.is_late


async def test_loop_gives_up_on_a_hung_batch_after_a_millisecond(monkeypatch):
    is_hung, may_end = threading.Event(), threading.Event()
    timeouts_s = []

    class LockThatTimesOut:
        """Records how long the loop would wait, and gives up as soon as a call hangs."""

        def acquire(self, timeout=None):
            if timeout is not None:
                timeouts_s.append(timeout)
                assert is_hung.wait(TIMEOUT_S)
            return False

        def release(self):
            pass

    def hang():
        is_hung.set()
        may_end.wait()

    monkeypatch.setattr(workers, "Lock", LockThatTimesOut)
    pool = workers.Workers("disk")
    jobs = [workers.Job(call, lambda jobs: None) for call in (int, int, hang, int)]
    try:
        assert pool.run_batch(jobs, WAIT_S) == 2  # the calls before the hung one
    finally:
        may_end.set()
        await pool.close()
    assert timeouts_s == [0.001]


# The budgets, on a simulated clock


class Simulation:
    """An event loop's rounds. A wait that times out lasts at least `timer_s`."""

    def __init__(self):
        self.now_s = 1.0
        self.timer_s = 0.0

    async def run_round(self, drives):
        """Offer a batch for each drive, and return how long the event loop has waited."""
        started_s = self.now_s
        for drive in drives:
            drive.batches.run([None] * DEPTH, DEPTH * BLOCK)
        waited_s = self.now_s - started_s
        has_ended = asyncio.Event()
        running_reactor().defer(has_ended.set)
        await has_ended.wait()
        return waited_s

    async def run(self, drives, duration_s, gap_s=0.01):
        """Run rounds, and return how long each has waited."""
        waits_s = []
        end_s = self.now_s + duration_s
        while self.now_s < end_s:
            waits_s.append(await self.run_round(drives))
            self.now_s += gap_s
        return waits_s


class Drive:
    """Stands in for the workers of a file whose calls take `call_s` each."""

    def __init__(self, simulation, call_s, *, hangs=False):
        self.simulation = simulation
        self.call_s = call_s
        self.hangs = hangs
        self.is_late = False
        self.waits = 0
        self.batches = Batches(self)

    def run_batch(self, jobs, timeout_s):
        assert timeout_s > 0
        self.waits += 1
        timeout_s = max(timeout_s, self.simulation.timer_s)
        ended = min(len(jobs), int(timeout_s / self.call_s))
        if ended == len(jobs):
            self.simulation.now_s += ended * self.call_s
        else:
            self.simulation.now_s += timeout_s + 1e-6
            self.is_late = self.hangs
        return ended


FAST_S = 2e-6


@pytest.fixture
def simulation(monkeypatch):
    simulation = Simulation()
    monkeypatch.setattr(batches, "perf_counter", lambda: simulation.now_s)
    return simulation


@pytest.mark.parametrize("call_s", [FAST_S, 25e-6, 1.0])
async def test_one_limit_covers_the_waits_of_all_files_in_a_round(simulation, call_s):
    drives = [Drive(simulation, call_s) for _ in range(200)]
    for _ in range(3):
        assert 0 < await simulation.run_round(drives) < 1.01 * WAIT_S


async def test_a_hung_file_gets_only_the_time_that_a_fast_one_has_left(simulation):
    drives = [Drive(simulation, 25e-6), Drive(simulation, 1.0)]
    assert await simulation.run_round(drives) == pytest.approx(WAIT_S, rel=0.01)


@pytest.mark.parametrize("timer_s", [0.0, COARSE_TIMER_S])
async def test_a_hung_file_among_many_is_waited_for_once(simulation, timer_s):
    simulation.timer_s = timer_s
    hung = Drive(simulation, 1.0, hangs=True)
    others = [Drive(simulation, FAST_S) for _ in range(10)]
    rounds = len(await simulation.run([hung, *others], 3))
    assert hung.waits == 1
    assert all(drive.waits > 0.7 * rounds for drive in others)


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("timer_s", [0.0, COARSE_TIMER_S])
@pytest.mark.parametrize("files", [1, 20])
@pytest.mark.parametrize("call_s", [60e-6, 0.005], ids=["in time", "missed"])
async def test_slow_files_get_a_fixed_share_of_the_loops_time(simulation, timer_s, files, call_s):
    simulation.timer_s = timer_s
    drives = [Drive(simulation, call_s) for _ in range(files)]
    await simulation.run(drives, 6)  # uses up the credit
    duration_s = 10
    waits_s = await simulation.run(drives, duration_s)
    assert 0 < sum(waits_s) <= LOST_SHARE * duration_s + max(waits_s)


async def test_a_slow_file_leaves_the_credit_to_a_fast_one(simulation):
    slow = Drive(simulation, 0.005)
    fast = Drive(simulation, FAST_S)
    rounds = len(await simulation.run([fast, slow], 3))
    assert fast.waits == rounds


async def test_one_long_wait_does_not_make_a_fast_file_slow(simulation):
    drive = Drive(simulation, 1.0)
    simulation.timer_s = 0.005  # the loop was preempted
    await simulation.run_round([drive])
    drive.call_s = FAST_S
    assert await simulation.run_round([drive])


async def test_a_file_that_was_fast_has_no_more_credit_than_a_new_one(simulation):
    veteran = Drive(simulation, FAST_S)
    await simulation.run([veteran], 1)
    veteran.call_s, veteran.waits = 0.005, 0
    await simulation.run([veteran], 0.2)
    simulation.now_s += blocking_budget.LONGEST_PAUSE_S
    newcomer = Drive(simulation, 0.005)
    await simulation.run([newcomer], 0.2)
    assert veteran.waits == newcomer.waits


async def test_batches_resume_when_a_slow_file_recovers(simulation):
    drive = Drive(simulation, 0.005)
    await simulation.run([drive], 1)
    drive.call_s = FAST_S
    await simulation.run([drive], 1)
    assert all(await simulation.run([drive], 1))


async def test_a_suspended_process_does_not_end_batches_for_hours(simulation):
    simulation.timer_s = 3600.0
    drive = Drive(simulation, 3600.0)
    await simulation.run_round([drive])
    simulation.now_s += blocking_budget.LONGEST_PAUSE_S
    drive.call_s = FAST_S
    assert await simulation.run_round([drive])


async def test_single_calls_and_large_transfers_are_not_waited_for(simulation):
    drive = Drive(simulation, FAST_S)
    assert not drive.batches.run([None], BLOCK)
    assert not drive.batches.run([None] * 2, 2 << 20)
