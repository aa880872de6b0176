"""Copies between disks: each chunk follows the rules for a read and for a write."""

import asyncio

import pytest

from pyiscsi_target.client.cdbs import read_16, write_16
from pyiscsi_target.scsi.commands import copying
from pyiscsi_target.scsi.device_server import execute
from pyiscsi_target.scsi.logical_unit import LogicalUnit
from pyiscsi_target.scsi.reservations import NOTHING, Reservation, ReservationType, State
from pyiscsi_target.scsi.scheduling.fault_injection import Fault
from pyiscsi_target.scsi.sense import Asc, SenseKey
from pyiscsi_target.scsi.settings import DiskSettings
from pyiscsi_target.scsi.target_device import TargetDevice
from pyiscsi_target.scsi.task import Result, Status, TaskAttribute
from pyiscsi_target.scsi.task_management import TaskManagementFunction
from pyiscsi_target.storage.base import StorageFault
from pyiscsi_target.storage.filters import FilterStore
from tests.support.protocol.extended_copy import (
    copy_list,
    extended_copy,
    make_named_disk,
    named,
    segment,
)
from tests.support.storage.logical_unit import (
    make_nexus,
    sense_of,
    settle,
    start,
    store_of,
    task_for,
)

PIECE, PIECES = 16, 4
BLOCKS = PIECE * PIECES  # per copy
DATA = b"".join(bytes([number]) * 512 for number in range(1, BLOCKS + 1))
HOST, OTHER = make_nexus(), make_nexus("iqn.2026-11.lab.example:node2")
FAILED = SenseKey.COPY_ABORTED, Asc.THIRD_PARTY_DEVICE_FAILURE
PREEMPT, KEYS = "5F 04 05 0000 00000018", [(2).to_bytes(8) + (1).to_bytes(8) + bytes(8)]

created_disks: list[LogicalUnit] = []


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch):
    """Use small chunks, and check afterwards that no task, queue slot or lock has leaked."""
    monkeypatch.setattr(copying, "PIECE_BYTES", PIECE * 512)
    created_disks.clear()
    yield
    for lu in created_disks:
        tasks = lu.tasks
        left = tasks.unfinished, tasks.slow_path, tasks.oldest_s(), tasks.copied_pieces.taken
        assert not any((*left, lu.ranges.locks))


def make_disks(source=NOTHING, destination=NOTHING, settings=None):
    """Return a disk that contains DATA and an empty disk, both mapped to both hosts."""
    disks = [make_named_disk(1, None, source), make_named_disk(2, settings, destination)]
    created_disks.extend(disks)
    store_of(disks[0]).content[: len(DATA)] = DATA
    for nexus in (HOST, OTHER):
        nexus.luns = dict(enumerate(disks))
    return disks


def copy(disks, first=0, to=0, attribute=TaskAttribute.SIMPLE):
    data = copy_list([named(lu.identity.naa) for lu in disks], [segment(first, to, BLOCKS)])
    return task_for(HOST, extended_copy(data), [data], attribute, tag=7)


async def finish(lu, task):
    outcome = execute(lu, task)
    return outcome if isinstance(outcome, Result) else await asyncio.wait_for(outcome, 10)


def stall(lu, operation):
    """Stall the disk's reads or writes until the returned event is set."""
    store_of(lu).slow = {operation}
    store_of(lu).gate.clear()
    return store_of(lu).gate


def content(lu, first=0):
    return bytes(store_of(lu).content[first * 512 :][: len(DATA)])


REGISTERED = {HOST.key: 1, OTHER.key: 2}
EXCLUSIVE = State(REGISTERED, Reservation(ReservationType.EXCLUSIVE_ACCESS, OTHER.key))
WRITE_EXCLUSIVE = State(REGISTERED, Reservation(ReservationType.WRITE_EXCLUSIVE, OTHER.key))
HELD_BY_HOST = State(
    REGISTERED, Reservation(ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY, HOST.key)
)


@pytest.mark.parametrize("addressed", [0, 1])
@pytest.mark.parametrize("reservations", [(EXCLUSIVE, NOTHING), (NOTHING, WRITE_EXCLUSIVE)])
async def test_reservation_on_either_disk_fails_the_copy(addressed, reservations):
    disks = make_disks(*reservations)
    result = await finish(disks[addressed], copy(disks))
    if reservations[addressed] is NOTHING:
        assert sense_of(result) == FAILED
        assert result.sense[8:12] == bytes(4)  # segment number
    else:
        assert result.status == Status.RESERVATION_CONFLICT
    assert not any(content(disks[1]))


async def test_write_exclusive_reservation_on_the_source_allows_the_copy():
    disks = make_disks(WRITE_EXCLUSIVE)
    assert (await finish(disks[1], copy(disks))).status == Status.GOOD
    assert content(disks[1]) == DATA


async def test_copy_to_a_write_protected_disk_fails():
    disks = make_disks(settings=DiskSettings(read_only=True))
    assert sense_of(await finish(disks[0], copy(disks))) == FAILED
    expected = SenseKey.DATA_PROTECT, Asc.WRITE_PROTECTED
    assert sense_of(await finish(disks[1], copy(disks))) == expected


@pytest.mark.parametrize("addressed", [0, 1])
async def test_preempt_completes_after_the_last_write_of_the_copy(addressed):
    disks = make_disks(destination=HELD_BY_HOST)
    gate = stall(disks[1], "write")
    copying = start(execute(disks[addressed], copy(disks)))
    await settle()
    disks[1].attentions.pending.clear()
    preempting = start(execute(disks[1], task_for(OTHER, PREEMPT, KEYS)))
    await settle()
    assert not preempting.done()
    gate.set()
    assert (await preempting).status == Status.GOOD
    written = store_of(disks[1]).requests("write")
    await copying
    assert store_of(disks[1]).requests("write") == written == [(0, PIECE * 512)]


@pytest.mark.parametrize("operation", ["read", "write"])
async def test_quiescing_both_disks_pauses_the_copy(operation):
    """Quiescing waits for the current chunk, and the copy resumes afterwards."""
    disks = make_disks()
    slowed = disks[operation == "write"]
    gate = stall(slowed, operation)
    copying = start(execute(disks[1], copy(disks)))
    await settle()
    asyncio.get_running_loop().call_soon(gate.set)
    async with disks[0].tasks.quiesce(), disks[1].tasks.quiesce():
        done = len(store_of(disks[0]).log), len(store_of(disks[1]).log)
        await settle()
        assert (len(store_of(disks[0]).log), len(store_of(disks[1]).log)) == done
        assert not copying.done()
    assert (await copying).status == Status.GOOD
    assert content(disks[1]) == DATA


@pytest.mark.parametrize("operation", ["read", "extents"])
async def test_stalled_source_does_not_block_quiescing_the_destination(operation):
    disks = make_disks()
    gate = stall(disks[0], operation)
    copying = start(execute(disks[1], copy(disks)))
    await settle()
    async with disks[1].tasks.quiesce():
        pass
    gate.set()
    assert (await copying).status == Status.GOOD


@pytest.mark.parametrize("replaced", [0, 1])
async def test_restoring_a_snapshot_fails_the_copy(replaced):
    """Neither disk may become a mixture of the old and the new content."""
    disks = make_disks()
    gate = stall(disks[1 - replaced], "write" if replaced == 0 else "read")
    copying = start(execute(disks[1], copy(disks)))
    await settle()
    async with disks[replaced].tasks.quiesce():
        disks[replaced].content_replaced()
    gate.set()
    assert (await copying).status == Status.CHECK_CONDITION
    assert len(store_of(disks[1]).requests("write")) == (replaced == 0)


@pytest.mark.parametrize("operation", ["read", "write"])
@pytest.mark.parametrize("addressed", [0, 1])
async def test_aborted_copy_starts_no_further_write(operation, addressed):
    """An overlapping write waits for the write that is already running."""
    disks = make_disks()
    gate = stall(disks[operation == "write"], operation)
    target = TargetDevice("t", disks)
    copying = start(execute(disks[addressed], copy(disks)))
    await settle()
    target.manage(TaskManagementFunction.ABORT_TASK, HOST, addressed << 48, tag=7)
    write = task_for(OTHER, write_16(0, 1), [b"o" * 512])
    overlapping = asyncio.create_task(finish(disks[1], write))
    await settle()
    assert overlapping.done() is (operation == "read")
    gate.set()
    await asyncio.gather(overlapping, copying)
    assert store_of(disks[1]).requests("write")[operation == "write" :] == [(0, 512)]
    assert content(disks[1])[:512] == b"o" * 512


async def test_reset_of_the_other_disk_fails_the_copy():
    disks = make_disks()
    gate = stall(disks[0], "read")
    copying = start(execute(disks[0], copy(disks)))
    await settle()
    reset = TaskManagementFunction.LOGICAL_UNIT_RESET
    TargetDevice("t", disks).manage(reset, OTHER, 1 << 48)
    gate.set()
    assert sense_of(await copying) == FAILED
    assert not store_of(disks[1]).requests("write")


async def test_unmapping_the_destination_from_the_host_fails_the_copy():
    disks = make_disks()
    gate = stall(disks[0], "read")
    copying = start(execute(disks[0], copy(disks)))
    await settle()
    disks[1].revoke(HOST)
    gate.set()
    assert sense_of(await copying) == FAILED
    assert not store_of(disks[1]).requests("write")


@pytest.mark.parametrize("to", [0, 1, PIECE, 2 * PIECE + 3])
@pytest.mark.parametrize("backwards", [False, True])
async def test_overlapping_ranges_are_copied_correctly(to, backwards):
    disk, _ = make_disks()
    first = 100
    destination_lba = first - to if backwards else first + to
    store_of(disk).content[first * 512 : first * 512 + len(DATA)] = DATA
    assert (await finish(disk, copy([disk, disk], first, destination_lba))).status == Status.GOOD
    assert content(disk, destination_lba) == DATA


async def test_opposite_copies_and_exclusive_commands_do_not_deadlock():
    """No command waits for a range lock on one disk while it holds one on another."""
    disks = make_disks()
    gates = [stall(disk, "read") for disk in disks]
    compare = "89 00 0000000000000000 000000 01"
    running = []
    for _ in range(12):
        running.append(start(execute(disks[0], copy(disks))))
        running.append(start(execute(disks[1], copy(disks[::-1]))))
        exclusive = [task_for(OTHER, compare, [bytes(1024)]) for _ in disks]
        running.extend(start(execute(*pair)) for pair in zip(disks, exclusive, strict=True))
    await settle()
    for gate in gates:
        gate.set()
    await asyncio.wait_for(asyncio.gather(*running), 10)


@pytest.mark.parametrize("attribute", [TaskAttribute.ORDERED, TaskAttribute.HEAD_OF_QUEUE])
async def test_ordered_tasks_do_not_deadlock_with_a_copy(attribute):
    """The chunks of a copy wait neither for the copy itself nor for tasks queued behind it."""
    disks = make_disks()
    gate = stall(disks[0], "read")
    running = [
        start(execute(disks[0], copy(disks))),
        start(execute(disks[1], copy(disks, attribute=attribute))),
        *(start(execute(lu, task_for(OTHER, read_16(0, 1), (), attribute))) for lu in disks[:1]),
    ]
    await settle()
    gate.set()
    results = await asyncio.wait_for(asyncio.gather(*running), 10)
    assert {result.status for result in results} == {Status.GOOD}


@pytest.mark.parametrize("write_cache", [True, False])
async def test_without_a_write_cache_a_copy_is_durable(write_cache):
    disks = make_disks(settings=DiskSettings(write_cache=write_cache))
    assert (await finish(disks[0], copy(disks))).status == Status.GOOD
    assert (store_of(disks[1]).log[-1][0] == "flush") is not write_cache


@pytest.mark.parametrize(
    ("attention", "status"),
    [
        (Asc.CAPACITY_DATA_HAS_CHANGED, Status.GOOD),
        (Asc.NOT_READY_TO_READY_CHANGE_MEDIUM_MAY_HAVE_CHANGED, Status.CHECK_CONDITION),
    ],
)
async def test_unit_attention_on_the_other_disk_stays_pending(attention, status):
    """The host must learn that the medium may have changed before anything is copied."""
    disks = make_disks()
    disks[0].attach(HOST, attention)
    assert (await finish(disks[1], copy(disks))).status == status
    assert disks[0].attentions.pending == {HOST: [attention]}


@pytest.mark.parametrize("failing", [0, 1])
async def test_io_errors_are_counted_on_the_disk_that_failed(failing):
    disks = make_disks()
    store_of(disks[failing]).failing = {"read", "write"}
    assert sense_of(await finish(disks[1 - failing], copy(disks))) == FAILED
    assert sense_of(await finish(disks[failing], copy(disks)))[0] is SenseKey.MEDIUM_ERROR
    statistics = disks[failing].statistics
    assert (statistics.read_errors, statistics.write_errors) == ((2, 0), (0, 2))[failing]


async def test_injected_faults_and_rate_limits_apply_to_each_chunk():
    disks = make_disks()
    fault = Fault(frozenset({(0x8A, 0)}), error=StorageFault.MEDIUM, lbas=range(PIECE, PIECE + 1))
    disks[1].faults.add(fault)
    assert sense_of(await finish(disks[0], copy(disks))) == FAILED
    assert content(disks[1]) == DATA[: PIECE * 512].ljust(len(DATA), b"\0")
    disks[1].faults.remove(fault)
    disks[1].rate_limits.change(100, None, of_initiators=False)
    before = disks[1].rate_limits.disk._commands_until_s
    assert (await finish(disks[0], copy(disks))).status == Status.GOOD
    assert disks[1].rate_limits.disk._commands_until_s >= before + PIECES / 100
    disks[1].rate_limits.change(None, None, of_initiators=False)


async def test_stale_write_does_not_overwrite_the_copy():
    disks = make_disks()
    gate = stall(disks[1], "write")
    late = task_for(OTHER, write_16(PIECE, 1), [b"l" * 512])
    writing = start(execute(disks[1], late))
    await settle()
    disks[1].abort([late])
    copying = start(execute(disks[0], copy(disks)))
    await settle()
    gate.set()
    await writing
    assert (await copying).status == Status.GOOD
    assert content(disks[1]) == DATA


async def test_a_store_that_is_wrapped_during_a_piece_sees_the_change():
    """A backup wraps the destination's store while the source is still looking up its extents."""
    disks = make_disks()
    source, cleared = store_of(disks[0]), []

    class Tracking(FilterStore):
        async def write_zeroes(self, offset_bytes, length_bytes):
            cleared.append(length_bytes)

    async def copy_to(offset_bytes, length_bytes, destination, at_bytes, *, thin):
        disks[1].store = Tracking(disks[1].store)
        await destination.write_zeroes(at_bytes, length_bytes)
        return length_bytes

    source.copy_to = copy_to
    assert (await finish(disks[1], copy(disks))).status == Status.GOOD
    assert cleared == [len(DATA)]
