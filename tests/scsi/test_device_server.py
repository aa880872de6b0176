"""The checks before a command runs, failures, ordering by attribute, and aborts."""

import asyncio
import logging

import pytest

from pyiscsi_target.scsi.device_server import data_out_length, execute
from pyiscsi_target.scsi.sense import Asc, SenseKey
from pyiscsi_target.scsi.settings import DiskSettings
from pyiscsi_target.scsi.task import Result, Status, TaskAttribute
from pyiscsi_target.storage.base import Capabilities
from pyiscsi_target.storage.unavailable import AbsentStore
from tests.support.storage.logical_unit import (
    attached_disk,
    data_of,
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
TEST_UNIT_READY = "00"
INQUIRY = "12 00 00 00ff"
INQUIRY_83 = "12 01 83 00ff"
REQUEST_SENSE = "03 00 00 00 ff"
REPORT_LUNS = "a0 00 00 000000 000000ff"
READ = "28 00 00000000 00 0001"
WRITE = "2a 00 00000000 00 0001"
CAPACITY = "25"
NOT_READY = (SenseKey.NOT_READY, Asc.MEDIUM_NOT_PRESENT)


# A disk that cannot be opened

CANNOT_BE_OPENED = (SenseKey.NOT_READY, Asc.LOGICAL_UNIT_IS_IN_PROCESS_OF_BECOMING_READY)
CAPACITY_16 = "9e 10 0000000000000000 00000020"
START = "1b 00 00 00 01"


@pytest.mark.parametrize(
    "cdb", [TEST_UNIT_READY, CAPACITY, CAPACITY_16, READ, WRITE, START, "35"], ids=str
)
def test_a_disk_that_cannot_be_opened_is_not_ready(cdb):
    lu = attached_disk(ONE)
    lu.take_store(AbsentStore("gone"), lu.settings)
    run(lu, ONE, TEST_UNIT_READY)  # the capacity has changed
    assert sense_of(run(lu, ONE, cdb, [bytes(BLOCK)])) == CANNOT_BE_OPENED


def test_unavailable_disk_still_reports_its_identity():
    lu = attached_disk(ONE)
    identity = data_of(run(lu, ONE, INQUIRY_83))
    lu.take_store(AbsentStore("gone", like=lu.store), lu.settings)
    assert data_of(run(lu, ONE, INQUIRY_83)) == identity
    assert run(lu, ONE, REPORT_LUNS).status == Status.GOOD
    sense = data_of(run(lu, ONE, REQUEST_SENSE))
    assert (sense[2], sense[12:14]) == (SenseKey.NOT_READY, b"\x04\x01")


# Unit attentions


def test_a_unit_attention_is_reported_once_instead_of_the_command():
    lu = attached_disk(ONE)
    lu.attentions.establish(ONE, Asc.POWER_ON_OCCURRED)
    before = bytes(store_of(lu).content)
    result = run(lu, ONE, WRITE, [b"\1" * BLOCK])
    assert sense_of(result) == (SenseKey.UNIT_ATTENTION, Asc.POWER_ON_OCCURRED)
    assert store_of(lu).content == before
    assert run(lu, ONE, WRITE, [b"\1" * BLOCK]).status == Status.GOOD


@pytest.mark.parametrize("cdb", [INQUIRY, REPORT_LUNS], ids=["INQUIRY", "REPORT LUNS"])
def test_inquiry_and_report_luns_leave_a_unit_attention_pending(cdb):
    lu = attached_disk(ONE)
    lu.attentions.establish(ONE, Asc.POWER_ON_OCCURRED)
    assert run(lu, ONE, cdb).status == Status.GOOD
    assert sense_of(run(lu, ONE, TEST_UNIT_READY))[1] is Asc.POWER_ON_OCCURRED


def test_request_sense_reports_a_unit_attention_as_data():
    lu = attached_disk(ONE)
    lu.attentions.establish(ONE, Asc.POWER_ON_OCCURRED)
    sense = data_of(run(lu, ONE, REQUEST_SENSE))
    assert sense[2] == SenseKey.UNIT_ATTENTION
    assert run(lu, ONE, TEST_UNIT_READY).status == Status.GOOD


def test_one_nexus_does_not_see_the_attention_of_another():
    lu = attached_disk(ONE, TWO)
    lu.attentions.establish(ONE, Asc.POWER_ON_OCCURRED)
    assert run(lu, TWO, READ).status == Status.GOOD


@pytest.mark.parametrize("cdb", ["5c", "9e1f"], ids=["operation code", "service action"])
def test_a_unit_attention_comes_before_an_invalid_command(cdb):
    lu = attached_disk(ONE)
    lu.attentions.establish(ONE, Asc.POWER_ON_OCCURRED)
    assert sense_of(run(lu, ONE, cdb))[0] is SenseKey.UNIT_ATTENTION
    assert sense_of(run(lu, ONE, cdb))[0] is SenseKey.ILLEGAL_REQUEST


def test_mode_select_notifies_the_other_nexuses():
    lu = attached_disk(ONE, TWO)
    page = bytes.fromhex("0a0a 06 10 0000 0000 0000 0000")  # control mode page, D_SENSE=1
    assert run(lu, ONE, "15 10 00 00 10", [bytes(4) + page]).status == Status.GOOD
    result = run(lu, TWO, TEST_UNIT_READY)
    assert result.sense[:4].hex() == "72062a01"
    assert run(lu, ONE, TEST_UNIT_READY).status == Status.GOOD
    assert run(lu, TWO, TEST_UNIT_READY).status == Status.GOOD


# Ejected, write protected


def test_unit_without_a_medium_rejects_only_medium_access():
    lu = make_disk()
    lu.ejected = True
    for cdb in (TEST_UNIT_READY, READ, CAPACITY, "35"):
        assert sense_of(run(lu, TWO, cdb)) == NOT_READY
    for cdb in (INQUIRY, REQUEST_SENSE, REPORT_LUNS, "1a 00 3f 00 ff", "16", "17"):
        assert run(lu, TWO, cdb).status == Status.GOOD
    lu.ejected = False
    assert run(lu, TWO, READ).status == Status.GOOD


WRITES = {
    "WRITE(6)": ("0a 00 0000 01", 1),
    "WRITE(10)": (WRITE, 1),
    "WRITE(12)": ("aa 00 00000000 00000001", 1),
    "WRITE(16)": ("8a 00 0000000000000000 00000001", 1),
    "WRITE AND VERIFY(10)": ("2e 00 00000000 00 0001", 1),
    "WRITE SAME(10)": ("41 00 00000000 00 0001", 1),
    "WRITE SAME(16)": ("93 00 0000000000000000 00000001", 1),
    "UNMAP": ("42 00 00000000 00 0000", 0),
    "COMPARE AND WRITE": ("89 00 0000000000000000 000000 01", 2),
    "ORWRITE(16)": ("8b 00 0000000000000000 00000001", 1),
}


@pytest.mark.parametrize(
    ("settings", "capabilities"),
    [
        (DiskSettings(read_only=True), Capabilities(deallocate_granularity_bytes=4096)),
        (DiskSettings(), Capabilities(read_only=True, deallocate_granularity_bytes=4096)),
    ],
    ids=["by configuration", "by the store"],
)
def test_read_only_disk_rejects_writes(settings, capabilities):
    lu = make_disk(settings, capabilities=capabilities)
    for cdb, blocks in WRITES.values():
        result = run(lu, ONE, cdb, [b"\1" * blocks * BLOCK])
        assert sense_of(result) == (SenseKey.DATA_PROTECT, Asc.WRITE_PROTECTED)
    assert not any(store_of(lu).content)
    for cdb in (READ, "35", "2f 00 00000000 00 0001"):
        assert run(lu, ONE, cdb).status == Status.GOOD


@pytest.mark.parametrize("name", WRITES)
def test_software_write_protection_rejects_writes_until_cleared(name):
    lu = make_disk()
    cdb, blocks = WRITES[name]
    data = [bytes(blocks * BLOCK)]
    lu.mode.software_write_protect = True
    assert sense_of(run(lu, ONE, cdb, data)) == (
        SenseKey.DATA_PROTECT,
        Asc.LOGICAL_UNIT_SOFTWARE_WRITE_PROTECTED,
    )
    lu.mode.software_write_protect = False
    assert run(lu, ONE, cdb, data).status == Status.GOOD


# Before data is solicited


def test_no_data_is_solicited_for_a_rejected_command():
    lu = attached_disk(ONE, TWO)
    write = task_for(ONE, "2a 00 00000000 00 0003")
    assert data_out_length(lu, write) == 3 * BLOCK
    assert data_out_length(lu, task_for(ONE, READ)) == 0
    for cdb, asc in (
        ("2a 00 000007ff 00 0003", Asc.LOGICAL_BLOCK_ADDRESS_OUT_OF_RANGE),
        ("2a 20 00000000 00 0003", Asc.INVALID_FIELD_IN_CDB),
        ("85", Asc.INVALID_COMMAND_OPERATION_CODE),
    ):
        rejection = data_out_length(lu, task_for(ONE, cdb))
        assert isinstance(rejection, Result)
        assert sense_of(rejection)[1] is asc
    lu.attentions.establish(ONE, Asc.POWER_ON_OCCURRED)
    rejection = data_out_length(lu, write)
    assert isinstance(rejection, Result)
    assert sense_of(rejection)[1] is Asc.POWER_ON_OCCURRED
    run(lu, TWO, "16")
    rejection = data_out_length(lu, write)
    assert isinstance(rejection, Result)
    assert rejection.status == Status.RESERVATION_CONFLICT


@pytest.mark.parametrize(
    ("cdb", "length"),
    [
        ("15 10 00 00 18", 24),
        ("55 10 00 00000000 0102", 0x102),
        ("1d 10 00 0020", 32),
        ("42 00 00000000 00 0018", 24),
        ("41 00 00000000 00 0009", BLOCK),
        ("93 01 0000000000000000 00000009", 0),
        ("89 00 0000000000000000 000000 03", 6 * BLOCK),
        ("8b 00 0000000000000000 00000003", 3 * BLOCK),
        ("2f 00 00000000 00 0003", 0),
        ("2f 02 00000000 00 0003", 3 * BLOCK),
        ("2f 06 00000000 00 0003", BLOCK),
        ("2e 00 00000000 00 0003", 3 * BLOCK),
    ],
)
def test_data_out_length_is_derived_from_the_cdb(cdb, length):
    assert data_out_length(make_disk(), task_for(ONE, cdb)) == length


# Failures


def test_an_unexpected_error_is_an_internal_target_failure(caplog):
    lu = make_disk()
    lu.store.read_now = None
    with caplog.at_level(logging.ERROR):
        result = run(lu, ONE, READ)
    assert sense_of(result) == (SenseKey.HARDWARE_ERROR, Asc.INTERNAL_TARGET_FAILURE)
    (record,) = caplog.records
    assert record.getMessage() == "internal_error"
    assert record.__dict__["event_fields"] == {"disk": lu.name, "command": "28h"}
    assert record.exc_info is not None


def test_unexpected_error_in_a_coroutine_is_an_internal_target_failure():
    lu = make_disk()
    lu.store.flush = None
    assert sense_of(run(lu, ONE, "35")) == (
        SenseKey.HARDWARE_ERROR,
        Asc.INTERNAL_TARGET_FAILURE,
    )
    assert not lu.tasks.unfinished


def test_rejected_commands_are_counted():
    lu = make_disk()
    run(lu, ONE, READ)
    run(lu, ONE, "5c")
    run(lu, ONE, "28 00 ffffffff 00 0001")
    assert lu.statistics.commands == 3
    assert lu.statistics.check_conditions == 2


# Ordering by attribute

SIMPLE, ORDERED = TaskAttribute.SIMPLE, TaskAttribute.ORDERED
HEAD, ACA = TaskAttribute.HEAD_OF_QUEUE, TaskAttribute.ACA


def write_at(lba, attribute=SIMPLE, nexus=ONE):
    return task_for(nexus, f"2a 00 {lba:08x} 00 0001", [bytes([lba]) * BLOCK], attribute)


@pytest.mark.parametrize("attribute", [ORDERED, HEAD])
def test_idle_unit_runs_any_attribute_inline(attribute):
    lu = make_disk()
    assert isinstance(execute(lu, write_at(1, attribute)), Result)
    assert not lu.tasks.unfinished


@pytest.mark.parametrize("attribute", [4, 5, 7])
def test_unsupported_task_attributes_are_rejected(attribute):
    task = write_at(1)
    task.attribute = attribute
    result = execute(make_disk(), task)
    assert isinstance(result, Result)
    assert sense_of(result) == (SenseKey.ILLEGAL_REQUEST, Asc.INVALID_MESSAGE_ERROR)


async def test_ordered_task_is_a_barrier_for_simple_tasks():
    lu, store = make_slow_disk()
    tasks = [write_at(1), write_at(2, nexus=TWO), write_at(3, ORDERED, TWO), write_at(4)]
    pending = [start(execute(lu, task)) for task in tasks]
    await settle()
    assert store.log == [("write", BLOCK, BLOCK), ("write", 2 * BLOCK, BLOCK)]
    head = start(execute(lu, write_at(5, HEAD)))
    await settle()
    assert store.log[2:] == [("write", 5 * BLOCK, BLOCK)]
    store.gate.set()
    for result in [*pending, head]:
        assert (await result).status == Status.GOOD
    assert store.log[3:] == [("write", 3 * BLOCK, BLOCK), ("write", 4 * BLOCK, BLOCK)]
    assert not lu.tasks.unfinished
    assert not lu.slow_path


async def test_an_ordered_task_waits_for_an_older_transfer():
    lu, store = make_slow_disk()
    store.slow = {"write"}
    transferring = write_at(1)
    lu.tasks.enter(transferring, executing=False)
    ordered = start(execute(lu, task_for(ONE, READ, attribute=ORDERED)))
    younger = start(execute(lu, task_for(TWO, READ)))
    await settle()
    assert not ordered.done()
    store.gate.set()
    writing = start(execute(lu, transferring))
    await writing
    assert (await ordered).status == Status.GOOD
    assert (await younger).status == Status.GOOD


async def test_a_task_that_had_to_wait_is_checked_again():
    lu, store = make_slow_disk()
    writing = start(execute(lu, write_at(1)))
    waiting = start(execute(lu, write_at(2, ORDERED, TWO)))
    await settle()
    lu.reserved_by = ONE
    store.gate.set()
    await writing
    assert (await waiting).status == Status.RESERVATION_CONFLICT
    assert store.log == [("write", BLOCK, BLOCK)]


async def test_registered_task_that_completes_inline_leaves_the_task_set():
    lu = make_disk()
    task = write_at(1)
    lu.tasks.enter(task, executing=False)
    assert isinstance(execute(lu, task), Result)
    assert not lu.tasks.unfinished


# Aborts


async def test_an_aborted_task_that_waits_never_runs():
    lu, store = make_slow_disk()
    writing = start(execute(lu, write_at(1)))
    waiting_task = write_at(2, ORDERED)
    waiting = start(execute(lu, waiting_task))
    await settle()
    lu.abort([waiting_task], by=ONE)
    result = await asyncio.wait_for(waiting, 10)
    assert waiting_task.aborted
    assert result.status != Status.TASK_ABORTED
    store.gate.set()
    await writing
    assert store.log == [("write", BLOCK, BLOCK)]
