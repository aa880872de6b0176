"""Admission: the checks and waits that come before a command runs (see `scheduling`).

`device_server` admits the commands of initiators, and `copying` the reads and writes of a copy.
"""

from collections.abc import Coroutine
from typing import Any

from ..logical_unit import LogicalUnit
from ..reservations import Access
from ..scheduling.fault_injection import Fault
from ..sense import Asc, ReservationConflict, ScsiError, SenseKey, retry_command
from ..task import Result, Task
from .cache import synchronize_cache
from .read_write import decode_extent
from .row import ANY_TIME, BEFORE_ATTENTION, IN_PARTS, WHILE_LOST, WITHOUT_MEDIUM, CommandRow


def check_state(lu: LogicalUnit, task: Task, row: CommandRow) -> None:
    """Raise the reason why the command may not run, in the order of SAM-6 clause 5.3.3.

    A write that is outdated (`TaskSet.outdate`) or was fenced while it waited fails first, because
    initiators would retry it after a unit attention. If the initiator may have abandoned this path,
    it is told to retry before anything else, so that no unit attention is lost on a dead path.
    """
    if row.writes and lu.tasks.is_outdated(task):
        raise ScsiError(SenseKey.DATA_PROTECT, Asc.WRITE_PROTECTED)
    if row.writes and lu in task.fenced_from:
        raise ReservationConflict
    is_doubtful = task.nexus.in_doubt is not None and task.nexus.in_doubt(task)
    if is_doubtful and (not _may_run_late(row) or task.nexus in lu.attentions.pending):
        raise retry_command()
    if not row.flags & BEFORE_ATTENTION:
        report_attention(lu, task)
    if lu.stale_hosts.causes:  # even a read that a reservation forbids shows a fresh start
        lu.stale_hosts.notice_fresh_start(task, row)
    if lu.unrestricted is not None:
        _check_reservations(lu, task, row)
    if not row.flags & WITHOUT_MEDIUM and (reason := lu.why_not_ready()):
        if row.writes:
            lu.stale_hosts.write_rejected(task.nexus)
        raise reason
    if row.writes:
        if lu.read_only:
            raise ScsiError(SenseKey.DATA_PROTECT, Asc.WRITE_PROTECTED)
        if lu.mode.software_write_protect:
            raise ScsiError(SenseKey.DATA_PROTECT, Asc.LOGICAL_UNIT_SOFTWARE_WRITE_PROTECTED)
    if row.writes or (row.handler is synchronize_cache and not lu.read_only):
        lu.stale_hosts.require_current(task.nexus)


def _may_run_late(row: CommandRow) -> bool:
    """Return whether a command is harmless after its initiator has abandoned it.

    This includes SYNCHRONIZE CACHE, which VirtualBox never retries.
    """
    return row.access is Access.READS or row.handler is synchronize_cache or row.flags == ANY_TIME


def report_attention(lu: LogicalUnit, task: Task) -> None:
    asc = lu.attentions.take(task.nexus)
    if asc is not None:
        raise ScsiError(SenseKey.UNIT_ATTENTION, asc)


def _check_reservations(lu: LogicalUnit, task: Task, row: CommandRow) -> None:
    if lu.reservations.lost and not row.flags & WHILE_LOST:
        raise ScsiError(SenseKey.DATA_PROTECT, Asc.PERSISTENT_RESERVATION_INFORMATION_LOST)
    if lu.conflicts(task.nexus, row.access) and not (
        row.never_conflicts and row.never_conflicts(task.cdb)
    ):
        raise ReservationConflict


def data_length(lu: LogicalUnit, task: Task) -> int:
    """Return how many bytes a command that addresses blocks transfers, in either direction."""
    _, blocks = decode_extent(task.cdb)
    return sum(map(len, task.data_out)) or min(blocks * lu.block_size, task.data_in_limit)


async def run_later(lu: LogicalUnit, task: Task, row: CommandRow, faults: list[Fault]) -> Result:
    """Run a QUEUED task once it is neither delayed nor blocked."""
    for fault in faults:
        await lu.faults.delay(task, fault)
    if row.accesses_blocks:
        await lu.rate_limits.acquire(task, data_length(lu, task))
    await lu.tasks.wait_for_room(task, row.dirty_bytes(lu, task))
    check_state(lu, task, row)  # the state may have changed meanwhile
    for fault in faults:
        fault.fail(lu.name, decode_extent(task.cdb)[0], lu.block_size)
    outcome = row.handler(lu, task)
    return outcome if isinstance(outcome, Result) else await run_in_slot(lu, task, row, outcome)


async def run_in_slot(
    lu: LogicalUnit, task: Task, row: CommandRow, pending: Coroutine[Any, Any, Result]
) -> Result:
    """Run the coroutine of a command once it has a queue slot."""
    if row.flags & (WITHOUT_MEDIUM | IN_PARTS):
        return await pending
    size, slots = (lu.block_size, lu.block_count), lu.tasks.slots.of(task.cdb)
    try:
        if await lu.tasks.acquire_slot(task, slots):
            check_state(lu, task, row)
            if size != (lu.block_size, lu.block_count):
                pending.close()
                outcome = row.handler(lu, task)
                if isinstance(outcome, Result):
                    return outcome
                pending = outcome
        result = await pending
        # Record the latency only on success. A rejected command would make the disk look fast.
        slots.complete(task)
        return result
    finally:
        pending.close()  # the coroutine may never have started
        slots.release(task)
