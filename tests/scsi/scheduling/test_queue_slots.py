"""Hosts that share a slow disk and its queue slots."""

import asyncio
from types import SimpleNamespace

import pytest

from pyiscsi_target.client.cdbs import read_16, write_16
from pyiscsi_target.scsi.device_server import execute
from pyiscsi_target.scsi.reservations import Reservation, ReservationType, State
from pyiscsi_target.scsi.scheduling import queue_slots
from pyiscsi_target.scsi.task import Result, Status, TaskAttribute
from pyiscsi_target.storage.base import THREADS_PER_STORE
from tests.support.storage.logical_unit import make_disk, make_nexus, settle, start, task_for
from tests.support.storage.store import MemoryStore

BLOCK = 512
BUSY, QUIET = (
    make_nexus("iqn.2026-11.lab.example:busy"),
    make_nexus("iqn.2026-11.lab.example:quiet"),
)
MANY = 40
PREEMPT = "5f 04 05 0000 00000018"


class SlowStore(MemoryStore):
    """A store whose writes complete one at a time, when the test calls `end`."""

    def __init__(self):
        super().__init__(1 << 20)
        self.slow = {"write"}
        self.in_flight: list[asyncio.Event] = []

    async def write(self, offset_bytes, data, *, durable=False):
        self.log.append(("write", offset_bytes // BLOCK, len(data)))
        self.in_flight.append(ends := asyncio.Event())
        await ends.wait()
        self._put(offset_bytes, data)

    async def end(self, count):
        for _ in range(count):
            self.in_flight.pop(0).set()
            await settle()

    @property
    def written(self):
        """The LBAs of all writes that have started."""
        return [lba for lba, _ in self.requests("write")]


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    """The time of the queue slots. By default, each command seems to take at least a second."""
    clock = SimpleNamespace(now_s=0.0, step_s=1.0)

    def monotonic():
        clock.now_s += clock.step_s
        return clock.now_s

    monkeypatch.setattr(queue_slots, "monotonic", monotonic)
    return clock


def slow_disk(reservations=None):
    lu = make_disk(reservations=reservations or State())
    store = lu.store = SlowStore()
    return lu, store


def write(lu, nexus, lba, **options):
    task = task_for(nexus, write_16(lba, 1), [b"%03d_" % lba * 128], **options)
    return task, start(execute(lu, task))


async def test_a_host_does_not_wait_behind_the_queue_of_another():
    lu, store = slow_disk()
    queue = [write(lu, BUSY, lba) for lba in range(MANY)]
    await settle()
    assert len(store.written) == THREADS_PER_STORE
    _, single = write(lu, QUIET, 100)
    await settle()
    await store.end(2)
    assert 100 in store.written, "the other host waits for at most one command"
    await store.end(MANY - 1)
    assert single.done()
    assert all(running.done() for _, running in queue)
    assert {*store.written} == {*range(MANY), 100}
    assert lu.tasks.oldest_s() is None


async def test_reads_from_the_cache_do_not_wait():
    lu, store = slow_disk()
    queue = [write(lu, BUSY, lba) for lba in range(MANY)]
    await settle()
    assert isinstance(execute(lu, task_for(QUIET, read_16(MANY, 1))), Result)
    await store.end(MANY)
    await asyncio.gather(*(running for _, running in queue))


async def test_preempt_waits_only_for_writes_in_flight():
    """Writes that wait for a queue slot have not started, and get a reservation conflict."""
    registrants = State(
        {BUSY.key: 1, QUIET.key: 2},
        Reservation(ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY, BUSY.key),
    )
    lu, store = slow_disk(registrants)
    queue = [write(lu, BUSY, lba) for lba in range(MANY)]
    await settle()
    data = (2).to_bytes(8) + (1).to_bytes(8) + bytes(8)
    head = TaskAttribute.HEAD_OF_QUEUE
    preempting = start(execute(lu, task_for(QUIET, PREEMPT, [data], head)))
    await settle()
    await store.end(THREADS_PER_STORE - 1)
    assert not preempting.done()
    await store.end(1)
    assert (await preempting).status == Status.GOOD
    statuses = [(await running).status for _, running in queue]
    assert statuses[:THREADS_PER_STORE] == [Status.GOOD] * THREADS_PER_STORE
    assert set(statuses[THREADS_PER_STORE:]) == {Status.RESERVATION_CONFLICT}
    assert len(store.written) == THREADS_PER_STORE


async def test_task_aborted_before_it_gets_a_slot_ends_immediately():
    lu, store = slow_disk()
    queue = [write(lu, BUSY, lba) for lba in range(MANY)]
    await settle()
    lu.abort([task for task, _ in queue])
    await settle()
    assert len(lu.tasks.unfinished) == THREADS_PER_STORE
    await store.end(THREADS_PER_STORE)
    await asyncio.gather(*(running for _, running in queue))
    assert len(store.written) == THREADS_PER_STORE
    assert not lu.slow_path


async def test_queued_write_beyond_a_reduced_capacity_fails():
    lu, store = slow_disk()
    last = lu.block_count - 1
    queue = [write(lu, BUSY, lba) for lba in (*range(THREADS_PER_STORE), last)]
    await settle()
    resizing = asyncio.ensure_future(lu.resize(store.size_bytes // 2))
    await settle()
    await store.end(THREADS_PER_STORE)
    await resizing
    results = [await running for _, running in queue]
    assert results[-1].status == Status.CHECK_CONDITION
    assert last not in store.written


async def depth_after(clock, store, rounds, *, sync_s, write_s):
    """Complete all writes in flight with one sync in each round. Return how many start next."""
    clock.step_s = 0
    await settle()
    for _ in range(rounds):
        clock.now_s += sync_s + write_s * len(store.in_flight)
        ending, store.in_flight = store.in_flight, []
        for write in ending:
            write.set()
        await settle()
    return len(store.in_flight)


async def drain(clock, lu, store, queue):
    lu.abort([task for task, _ in queue])
    await depth_after(clock, store, 1, sync_s=0, write_s=0)
    await asyncio.gather(*(running for _, running in queue))


@pytest.mark.parametrize(
    ("sync_s", "write_s", "depths"),
    [(0, 0.03, range(12, 16)), (0, 1, [8]), (0.06, 0, [128]), (0, 0, [128])],
)
async def test_a_disk_gets_as_many_writes_as_it_completes_in_the_target_latency(
    clock, sync_s, write_s, depths
):
    lu, store = slow_disk()
    queue = [write(lu, BUSY, lba) for lba in range(600)]
    assert await depth_after(clock, store, 5, sync_s=sync_s, write_s=write_s) in depths
    await drain(clock, lu, store, queue)


async def test_the_queue_of_a_disk_that_becomes_slow_is_short_after_one_round(clock):
    lu, store = slow_disk()
    queue = [write(lu, BUSY, lba) for lba in range(600)]
    assert await depth_after(clock, store, 5, sync_s=0, write_s=0) == 128
    assert await depth_after(clock, store, 1, sync_s=0, write_s=0.03) < 16
    await drain(clock, lu, store, queue)


async def test_neither_cached_writes_nor_rejected_ones_add_slots_for_fua_writes(clock):
    lu, store = slow_disk()
    for lba in range(200):
        write(lu, BUSY, lba)
    await depth_after(clock, store, 5, sync_s=0, write_s=0)
    slots = lu.tasks.slots.of(cdb := write_16(0, 1, fua=True))
    queue = [start(execute(lu, task_for(BUSY, cdb, [bytes(BLOCK)]))) for _ in range(MANY)]
    await settle()
    lu.read_only = True
    while not all(running.done() for running in queue):
        await depth_after(clock, store, 1, sync_s=1, write_s=0)
    assert slots.limit == THREADS_PER_STORE
