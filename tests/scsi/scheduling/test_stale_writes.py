"""Writes that a new reservation forbids, while the disk still works on them.

Whoever can see the reservation must not see them change the disk any more.
"""

import pytest

from pyiscsi_target.client.cdbs import read_16, write_16
from pyiscsi_target.scsi.device_server import execute
from pyiscsi_target.scsi.reservations import Reservation, ReservationType, State
from pyiscsi_target.scsi.scheduling.queue_slots import SLOTS_MAX
from pyiscsi_target.scsi.scheduling.task_set import TaskSet
from pyiscsi_target.scsi.target_device import TargetDevice
from pyiscsi_target.scsi.task import Result, Status
from tests.support.storage.logical_unit import make_nexus, make_slow_disk, settle, start
from tests.support.storage.logical_unit import task_for as command

OLD, NEW = make_nexus("iqn.2026-11.lab.example:old"), make_nexus("iqn.2026-11.lab.example:new")
REGISTRANTS = State(
    {OLD.key: 1, NEW.key: 2},
    Reservation(ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY, OLD.key),
)
PREEMPT, PREEMPT_AND_ABORT = "5f 04 05 0000 00000018", "5f 05 05 0000 00000018"
KEYS = [(2).to_bytes(8) + (1).to_bytes(8) + bytes(8)]
RESERVE_6 = "16"


def write(nexus, content):
    return command(nexus, write_16(0, 1), [content * 512])


async def end_in_wrong_order(lu, store):
    """The new owner writes, then the old write ends. Returns what the disk has."""
    mine = start(execute(lu, write(NEW, b"n")))
    read = start(execute(lu, command(NEW, read_16(0, 1))))
    await settle()
    assert len(store.asked("write")) == 1, "it has overtaken the old write"
    assert not store.asked("read")
    store.gate.set()
    assert (await mine).status == (await read).status == Status.GOOD
    return bytes(store.content[:1])


@pytest.mark.parametrize("cdb", [PREEMPT, PREEMPT_AND_ABORT])
async def test_a_preempt_that_is_aborted_while_it_waits(cdb):
    """The new owner has lost its patience, or its session. It finds that it holds the disk."""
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
    assert await end_in_wrong_order(lu, store) == b"n"
    await old
    assert not lu.slow_path


async def test_a_reserve():
    lu, store = make_slow_disk()
    old = start(execute(lu, write(OLD, b"o")))
    await settle()
    lu.attentions.pending.clear()
    execute(lu, command(NEW, RESERVE_6))
    assert lu.reserved_by is NEW
    assert await end_in_wrong_order(lu, store) == b"n"
    assert (await old).status == Status.GOOD
    assert not lu.slow_path


async def test_writes_that_turn_out_to_have_no_place():
    """They arrive together with the PREEMPT, have not begun, and do not wait for each other."""
    lu, store = make_slow_disk(REGISTRANTS)
    working = [start(execute(lu, write(OLD, b"o"))) for _ in range(SLOTS_MAX)]
    await settle()
    preempting = start(execute(lu, command(NEW, PREEMPT, KEYS)))
    refused = [start(execute(lu, write(OLD, b"x"))) for _ in range(2)]
    await settle()
    store.gate.set()
    assert (await preempting).status == Status.GOOD
    assert [(await one).status for one in refused] == [Status.RESERVATION_CONFLICT] * 2
    assert {(await one).status for one in working} == {Status.GOOD}
    assert not lu.slow_path


async def test_many_commands_behind_a_write_that_hangs(monkeypatch):
    """The work for each of them does not grow with their number."""
    lu, store = make_slow_disk()
    late = write(OLD, b"o")
    working = start(execute(lu, late))
    await settle()
    lu.abort([late])
    looks, is_blocked = [], TaskSet.is_blocked

    def look(tasks, task):
        looks.append(task)
        return is_blocked(tasks, task)

    monkeypatch.setattr(TaskSet, "is_blocked", look)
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
    assert len(store.asked("read")) == 50
    assert len(looks) < 5 * len(tasks)


async def test_a_preempt_does_not_wait_for_the_rest_of_long_commands():
    """They work part by part, and wait for each other. Windows sends many UNMAP at a time."""
    lu, store = make_slow_disk(REGISTRANTS)
    verify = start(execute(lu, command(NEW, "2f 00 00000000 00 0001 00")))
    write_same = "41 00 00000010 00 0001 00"
    long = [start(execute(lu, command(OLD, write_same, [b"x" * 512]))) for _ in range(3)]
    await settle()
    assert (await start(execute(lu, command(NEW, PREEMPT, KEYS)))).status == Status.GOOD
    assert {(await one).status for one in long} == {Status.RESERVATION_CONFLICT}
    assert not store.asked("write")
    store.gate.set()
    assert (await verify).status == Status.GOOD
    assert not lu.slow_path
    assert lu.tasks.oldest_s() is None


async def test_an_initiator_that_may_have_given_up_its_path():
    """What the disk works on may still land: others wait for it. Nothing else begins."""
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
    refused = execute(lu, write(OLD, b"x"))
    assert isinstance(refused, Result)
    assert refused.status == Status.BUSY
    assert device.data_out_length(write(OLD, b"x")).status == Status.BUSY
    mine = start(execute(lu, write(NEW, b"n")))
    await settle()
    begun = len(store.asked("write"))
    store.gate.set()
    assert (await old).status == (await mine).status == Status.GOOD
    assert store.asked("write")[-1] == (0, 512)
    assert len(store.asked("write")) == begun + 1
    assert [(await one).status for one in long] == [Status.GOOD, Status.BUSY]
    device.set_in_doubt(OLD, False)
    assert (await start(execute(lu, write(OLD, b"a")))).status == Status.GOOD
    assert not lu.slow_path
    for nexus in (OLD, NEW):
        device.detach(nexus, lost=False)
        nexus.luns.clear()
