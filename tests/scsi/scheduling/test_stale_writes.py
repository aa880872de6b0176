"""Running writes that a new reservation forbids.

A host that can see the reservation must never see such a write change the disk.
"""

import asyncio

import pytest

from pyiscsi_target.client.cdbs import read_16, write_16
from pyiscsi_target.scsi.device_server import execute
from pyiscsi_target.scsi.reservations import Reservation, ReservationType, State
from pyiscsi_target.scsi.scheduling.queue_slots import SLOTS_MAX, SLOTS_MIN
from pyiscsi_target.scsi.scheduling.task_set import TaskSet
from pyiscsi_target.scsi.target_device import TargetDevice
from pyiscsi_target.scsi.task import Result, Status
from tests.support.storage.logical_unit import make_nexus, make_slow_disk, must_retry, settle, start
from tests.support.storage.logical_unit import task_for as command

OLD, NEW = make_nexus("iqn.2026-11.lab.example:old"), make_nexus("iqn.2026-11.lab.example:new")
REGISTRANTS = State(
    {OLD.key: 1, NEW.key: 2},
    Reservation(ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY, OLD.key),
)
PREEMPT, PREEMPT_AND_ABORT = "5f 04 05 0000 00000018", "5f 05 05 0000 00000018"
KEYS = [(2).to_bytes(8) + (1).to_bytes(8) + bytes(8)]
RESERVE_6 = "16"


def write(nexus, content, lba=0):
    return command(nexus, write_16(lba, 1), [content * 512])


async def write_over_stale_write(lu, store):
    """Let the new owner write before the stale write ends, and return the disk's first byte."""
    new_write = start(execute(lu, write(NEW, b"n")))
    read = start(execute(lu, command(NEW, read_16(0, 1))))
    await settle()
    assert len(store.requests("write")) == 1, "the new write overtook the stale write"
    assert not store.requests("read")
    store.gate.set()
    assert (await new_write).status == (await read).status == Status.GOOD
    return bytes(store.content[:1])


@pytest.mark.parametrize("cdb", [PREEMPT, PREEMPT_AND_ABORT])
async def test_aborted_preempt_still_orders_new_writes_after_stale_ones(cdb):
    """The new owner timed out or lost its session, and then finds that it holds the disk."""
    lu, store = make_slow_disk(REGISTRANTS)
    old = start(execute(lu, write(OLD, b"o")))
    await settle()
    preempt = command(NEW, cdb, KEYS)
    preempting = start(execute(lu, preempt))
    await settle()
    assert not preempting.done()
    lu.abort([preempt])
    await preempting
    assert lu.reservations.registrations == {NEW.key: 2}
    assert await write_over_stale_write(lu, store) == b"n"
    await old
    assert not lu.slow_path


async def test_reserve_6_orders_new_writes_after_stale_ones():
    lu, store = make_slow_disk()
    old = start(execute(lu, write(OLD, b"o")))
    await settle()
    lu.attentions.pending.clear()
    execute(lu, command(NEW, RESERVE_6))
    assert lu.reserved_by is NEW
    assert await write_over_stale_write(lu, store) == b"n"
    assert (await old).status == Status.GOOD
    assert not lu.slow_path


async def test_writes_without_a_queue_slot_conflict_after_a_preempt():
    """They arrive with the PREEMPT, have not started, and must not wait for each other."""
    lu, store = make_slow_disk(REGISTRANTS)
    working = [start(execute(lu, write(OLD, b"o", lba))) for lba in range(SLOTS_MIN)]
    await settle()
    preempting = start(execute(lu, command(NEW, PREEMPT, KEYS)))
    rejected = [start(execute(lu, write(OLD, b"x"))) for _ in range(2)]
    await settle()
    store.gate.set()
    assert (await preempting).status == Status.GOOD
    assert [(await one).status for one in rejected] == [Status.RESERVATION_CONFLICT] * 2
    assert {(await one).status for one in working} == {Status.GOOD}
    assert not lu.slow_path


async def test_commands_behind_a_stalled_write_take_linear_time(monkeypatch):
    lu, store = make_slow_disk()
    stale = write(OLD, b"o")
    working = start(execute(lu, stale))
    await settle()
    lu.abort([stale])
    checks, is_blocked = [], TaskSet.is_blocked

    def count_check(tasks, task):
        checks.append(task)
        return is_blocked(tasks, task)

    monkeypatch.setattr(TaskSet, "is_blocked", count_check)
    tasks = [command(NEW, read_16(0, 1)) for _ in range(100)]
    reads = []
    for task in tasks:
        reads.append(start(execute(lu, task)))
        await settle()
    for task in tasks[50:]:
        lu.abort([task])
        await settle()
    store.gate.set()
    await working
    assert {(await read).status for read in reads} == {Status.GOOD}
    assert len(store.requests("read")) == 50
    assert len(checks) < 5 * len(tasks)


async def test_retries_of_a_stale_write_leave_the_queue_slots_to_other_blocks():
    lu, store = make_slow_disk()
    stale = write(OLD, b"o")
    running = [start(execute(lu, stale))]
    await settle()
    lu.abort([stale])
    running += [start(execute(lu, write(OLD, b"r"))) for _ in range(SLOTS_MAX)]
    running.append(start(execute(lu, write(NEW, b"n", 1))))
    await settle()
    assert store.requests("write") == [(0, 512), (512, 512)]
    store.gate.set()
    await asyncio.gather(*running)
    assert store.content[:1024:512] == b"rn"


async def test_a_fenced_write_that_is_waiting_for_its_range_lock_never_starts():
    lu, store = make_slow_disk(REGISTRANTS)
    read = start(execute(lu, command(NEW, read_16(0, 1))))
    await settle()
    waiting = start(execute(lu, write(OLD, b"o")))
    await settle()
    assert (await start(execute(lu, command(NEW, PREEMPT, KEYS)))).status == Status.GOOD
    assert (await waiting).status == Status.RESERVATION_CONFLICT
    store.gate.set()
    assert (await read).status == Status.GOOD
    assert not store.requests("write")


async def test_a_preempt_does_not_wait_for_the_rest_of_long_commands():
    """They run in chunks and wait for each other. Windows sends many UNMAPs at a time."""
    lu, store = make_slow_disk(REGISTRANTS)
    running = start(execute(lu, command(NEW, "41 00 00000000 00 0001 00", [b"n" * 512])))
    write_same = "41 00 00000010 00 0001 00"
    long = [start(execute(lu, command(OLD, write_same, [b"x" * 512]))) for _ in range(3)]
    await settle()
    assert (await start(execute(lu, command(NEW, PREEMPT, KEYS)))).status == Status.GOOD
    assert {(await one).status for one in long} == {Status.RESERVATION_CONFLICT}
    assert store.requests("write") == [(0, 512)]
    store.gate.set()
    assert (await running).status == Status.GOOD
    assert not lu.slow_path
    assert lu.tasks.oldest_s() is None


async def test_nexus_in_doubt_starts_no_new_writes():
    """Its running writes may still complete, so overlapping commands wait for them."""
    lu, store = make_slow_disk()
    device = TargetDevice("iqn.2026-11.lab.example:disks", [lu])
    for nexus in (OLD, NEW):
        nexus.luns[0] = lu
        device.attach(nexus)
    lu.attentions.pending.clear()
    old = start(execute(lu, write(OLD, b"o")))
    write_same = "41 00 00000010 00 0002 00"
    long = [start(execute(lu, command(OLD, write_same, [b"x" * 512]))) for _ in range(2)]
    await settle()
    device.set_in_doubt(OLD, True)
    rejected = execute(lu, write(OLD, b"x"))
    assert isinstance(rejected, Result)
    assert must_retry(rejected)
    assert must_retry(device.data_out_length(write(OLD, b"x")))
    new_write = start(execute(lu, write(NEW, b"n")))
    await settle()
    started = len(store.requests("write"))
    store.gate.set()
    assert (await old).status == (await new_write).status == Status.GOOD
    assert store.requests("write")[-1] == (0, 512)
    assert len(store.requests("write")) == started + 1
    assert (await long[0]).status == Status.GOOD
    assert must_retry(await long[1])
    device.set_in_doubt(OLD, False)
    assert (await start(execute(lu, write(OLD, b"a")))).status == Status.GOOD
    assert not lu.slow_path
    for nexus in (OLD, NEW):
        device.detach(nexus)
        nexus.luns.clear()
