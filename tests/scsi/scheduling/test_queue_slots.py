"""Hosts that share a slow disk, which works on eight commands at a time."""

import asyncio

import pytest

from pyiscsi_target.client.cdbs import read_16, write_16
from pyiscsi_target.scsi.device_server import execute
from pyiscsi_target.scsi.reservations import Reservation, ReservationType, State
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
    """Its writes end one by one, when the test says so."""

    free_slots = 0

    def __init__(self):
        super().__init__(1 << 20)
        self.slow = {"write"}
        self.under_way: list[asyncio.Event] = []

    async def write(self, offset_bytes, data, *, durable=False):
        self.log.append(("write", offset_bytes // BLOCK, len(data)))
        self.under_way.append(ends := asyncio.Event())
        await ends.wait()
        self._put(offset_bytes, data)

    async def end(self, count):
        for _ in range(count):
            self.under_way.pop(0).set()
            await settle()

    @property
    def written(self):
        """The LBAs of all writes that have begun."""
        return [lba for lba, _ in self.asked("write")]


def slow_disk(reservations=None):
    lu = make_disk(reservations=reservations or State())
    store = lu.store = SlowStore()
    return lu, store


def write(lu, nexus, lba, **more):
    task = task_for(nexus, write_16(lba, 1), [b"%03d_" % lba * 128], **more)
    return task, start(execute(lu, task))


async def test_a_host_does_not_wait_behind_the_queue_of_another():
    lu, store = slow_disk()
    queue = [write(lu, BUSY, lba) for lba in range(MANY)]
    await settle()
    assert len(store.written) == THREADS_PER_STORE
    _, single = write(lu, QUIET, 100)
    await settle()
    await store.end(2)
    assert 100 in store.written, "it is the turn of the other host after one command at most"
    await store.end(MANY - 1)
    assert single.done()
    assert all(running.done() for _, running in queue)
    assert {*store.written} == {*range(MANY), 100}
    assert not lu.tasks.slots.taken


async def test_reads_from_the_cache_do_not_wait():
    lu, store = slow_disk()
    queue = [write(lu, BUSY, lba) for lba in range(MANY)]
    await settle()
    assert isinstance(execute(lu, task_for(QUIET, read_16(0, 1))), Result)
    await store.end(MANY)
    await asyncio.gather(*(running for _, running in queue))


async def test_a_preempt_waits_only_for_what_the_disk_works_on():
    """Writes that wait for a place have not begun, and are refused."""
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


async def test_what_is_aborted_before_it_has_a_place_is_gone_at_once():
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


async def test_a_disk_that_shrinks_meanwhile():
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


@pytest.mark.parametrize("idle", [0, 8])
async def test_commands_that_need_no_thread(idle):
    """A fast disk works on many of them, and still not on any number."""
    lu, store = slow_disk()
    store.free_slots = idle
    queue = [write(lu, BUSY, lba) for lba in range(200)]
    await settle()
    assert len(store.written) == (128 if idle else 8)
    while store.under_way:
        await store.end(1)
    await asyncio.gather(*(running for _, running in queue))
