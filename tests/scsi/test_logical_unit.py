"""A logical unit: changes of its store and size, its nexuses, resets."""

import asyncio

import pytest

from pyiscsi_target.scsi.device_server import execute
from pyiscsi_target.scsi.sense import Asc, SenseKey
from pyiscsi_target.scsi.settings import DiskSettings
from pyiscsi_target.scsi.task import Status, TaskAttribute
from pyiscsi_target.storage.base import StorageError, StorageFault
from pyiscsi_target.storage.unavailable import AbsentStore
from tests.support.storage.logical_unit import (
    attached_disk,
    make_disk,
    make_nexus,
    make_slow_disk,
    run,
    sense_of,
    settle,
    start,
    store_of,
    task_for,
)

BLOCK = 512
ONE, TWO = make_nexus("one"), make_nexus("two")
INQUIRY = "12 00 00 00ff"
MIB = 1 << 20
READ = "28 00 00000000 00 0001"
WRITE = "2a 00 00000000 00 0001"
CAPACITY = "25"
CANNOT_BE_OPENED = (SenseKey.NOT_READY, Asc.LOGICAL_UNIT_IS_IN_PROCESS_OF_BECOMING_READY)


def test_every_nexus_is_notified_when_a_disk_becomes_available_again():
    lu = attached_disk(ONE, TWO)
    store = store_of(lu)
    lu.take_store(AbsentStore("gone", like=store), lu.settings)
    assert sense_of(run(lu, ONE, READ)) == CANNOT_BE_OPENED
    lu.take_store(store, lu.settings)
    for nexus in (ONE, TWO):
        asc = Asc.NOT_READY_TO_READY_CHANGE_MEDIUM_MAY_HAVE_CHANGED
        assert sense_of(run(lu, nexus, READ)) == (SenseKey.UNIT_ATTENTION, asc)
        assert run(lu, nexus, READ).status == Status.GOOD


async def test_resize_notifies_every_nexus_once():
    lu = attached_disk(ONE, TWO)
    await asyncio.gather(*(lu.resize(2 * MIB) for _ in range(2)))
    for nexus in (ONE, TWO):
        assert sense_of(run(lu, nexus, READ))[1] is Asc.CAPACITY_DATA_HAS_CHANGED
        assert run(lu, nexus, CAPACITY).data == bytes.fromhex("00000fff00000200")


async def test_shrinking_waits_for_running_commands():
    lu, medium = make_slow_disk()
    last = f"2a 00 {lu.block_count - 1:08x} 00 0001"
    writing = start(execute(lu, task_for(ONE, last, [bytes(512)])))
    await settle()
    size_bytes = medium.size_bytes
    shrinking = asyncio.create_task(lu.resize(size_bytes // 2))
    await settle()
    urgent = task_for(TWO, last, [bytes(512)], TaskAttribute.HEAD_OF_QUEUE)
    later = [start(execute(lu, task)) for task in (task_for(TWO, READ, []), urgent)]
    await settle()
    assert medium.size_bytes == size_bytes
    assert not any(task.done() for task in later)
    medium.gate.set()
    await shrinking
    assert (await writing).status == Status.GOOD
    assert (await later[0]).status == Status.GOOD
    assert sense_of(await later[1])[1] is Asc.LOGICAL_BLOCK_ADDRESS_OUT_OF_RANGE
    assert lu.block_count == size_bytes // 2 // 512


async def test_failed_resize_keeps_the_capacity():
    lu = attached_disk(ONE)
    store_of(lu).failing = {"resize"}
    with pytest.raises(StorageError):
        await lu.resize(MIB // 2)
    assert lu.block_count == MIB // 512
    assert not lu.attentions.pending


def test_low_space_notifies_every_nexus_once():
    lu = make_disk(DiskSettings(space_warning_bytes=MIB))
    for nexus in (ONE, TWO):
        lu.attentions.attach(nexus)
    low = {nexus: [Asc.THIN_PROVISIONING_SOFT_THRESHOLD_REACHED] for nexus in (ONE, TWO)}
    for available_bytes in (None, MIB):
        lu.notice_space(available_bytes)
        assert not lu.attentions.pending
    lu.notice_space(MIB - 1)
    assert lu.attentions.pending == low
    lu.attentions.pending.clear()
    lu.notice_space(0)
    assert not lu.attentions.pending
    lu.notice_space(MIB)
    lu.notice_space(0)
    assert lu.attentions.pending == low


SIMPLE, ORDERED = TaskAttribute.SIMPLE, TaskAttribute.ORDERED


def write_at(lba, attribute=SIMPLE, nexus=ONE):
    return task_for(nexus, f"2a 00 {lba:08x} 00 0001", [bytes([lba]) * BLOCK], attribute)


@pytest.mark.parametrize(
    ("by", "tas", "answered"),
    [(ONE, True, False), (TWO, True, True), (TWO, False, False), (None, True, False)],
)
async def test_task_aborted_status_needs_tas_and_an_abort_by_another_nexus(by, tas, answered):
    lu, store = make_slow_disk()
    lu.mode.task_aborted_status = tas
    task = write_at(1)
    writing = start(execute(lu, task))
    await settle()
    lu.abort([task], by=by)
    store.gate.set()
    result = await writing
    assert task.answer_aborted is answered
    assert (result.status == Status.TASK_ABORTED) is answered


def test_detach_forgets_the_nexus():
    lu = make_disk()
    lu.attach(ONE, Asc.POWER_ON_OCCURRED)
    run(lu, ONE, INQUIRY)
    lu.attentions.take(ONE)
    run(lu, ONE, "1e 00 00 00 01")
    run(lu, ONE, "16")
    lu.detach(ONE)
    assert not lu.prevented_by
    assert lu.reserved_by is None
    lu.attentions.establish_for_others(Asc.MODE_PARAMETERS_CHANGED)
    assert not lu.attentions.pending


def test_reset_clears_reserve_removal_prevention_and_mode_parameters():
    lu = attached_disk(ONE, TWO)
    run(lu, ONE, "1e 00 00 00 01")
    run(lu, ONE, "1b 00 00 00 00")
    run(lu, ONE, "16")
    lu.mode.software_write_protect = True
    lu.reset(Asc.BUS_DEVICE_RESET_FUNCTION_OCCURRED)
    for nexus in (ONE, TWO):
        assert sense_of(run(lu, nexus, WRITE))[1] is Asc.BUS_DEVICE_RESET_FUNCTION_OCCURRED
        assert run(lu, nexus, WRITE, [bytes(BLOCK)]).status == Status.GOOD
    assert not lu.prevented_by


async def test_resize_whose_flush_fails_still_reports_the_new_capacity(monkeypatch):
    """The store has the new size, so initiators must be notified."""
    lu = attached_disk(ONE)
    store = store_of(lu)
    resize = store.resize

    async def resize_and_fail(size_bytes):
        await resize(size_bytes)
        raise StorageError(StorageFault.MEDIUM, "injected")

    monkeypatch.setattr(store, "resize", resize_and_fail)
    with pytest.raises(StorageError, match="injected"):
        await lu.resize(MIB // 2)
    assert lu.block_count == MIB // 2 // 512
    assert sense_of(run(lu, ONE, READ))[1] is Asc.CAPACITY_DATA_HAS_CHANGED
