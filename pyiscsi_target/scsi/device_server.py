"""The device server: runs commands on a logical unit (SAM-6 clause 5).

`execute` finds the row of a command in the command table, makes the checks that come before every
command, and calls its handler. It knows no command by name.

A command that can finish at once is plain function calls: no task of the event loop, no future, no
lock. If a handler has to wait (for a slow disk, a flush, another command), it returns a coroutine,
and the command enters the task set of the logical unit.

For a READ or WRITE these checks are four quick tests. The one for reservations asks only whether
the nexus is in `LogicalUnit.unrestricted`. If it is not, the access of the command decides.
"""

import logging
from collections.abc import Coroutine
from time import monotonic
from typing import Any

from ..log import log_event
from ..storage.base import StorageError
from .commands.admission import check_state, data_length, report_attention, run_in_place, run_later
from .commands.read_write import decode_extent
from .commands.report_supported import has_service_actions
from .commands.row import (
    EXACT_DATA_OUT,
    SERVICE_ACTION_MASK,
    SERVICE_ACTIONS,
    CommandRow,
)
from .commands.table import COMMANDS, commands_of
from .logical_unit import LogicalUnit
from .sense import (
    Asc,
    ScsiError,
    SenseKey,
    StatusError,
    encode_sense,
    invalid_cdb_field,
    wrong_data_out_length,
)
from .task import Outcome, Result, Status, Task, TaskAborted, TaskAttribute

logger = logging.getLogger(__name__)

_SIMPLE = int(TaskAttribute.SIMPLE)  # looking up an enumeration's member takes longer


def _rows_by_opcode() -> list[CommandRow | None]:
    """The commands of every disk, except those with a service action."""
    rows: list[CommandRow | None] = [None] * 256
    for row in COMMANDS:
        if row.service_action is None and not row.depends_on_disk:
            rows[row.opcode] = row
    return rows


_ROWS = _rows_by_opcode()


def execute(lu: LogicalUnit, task: Task) -> Outcome:
    """Run a command: return a Result, or a coroutine that must be awaited and not cancelled.

    Never raises, and neither does the coroutine.
    """
    cdb = task.cdb
    lu.statistics.commands += 1
    try:
        row = _ROWS[cdb[0]] or _find(lu, task)
        pending = lu.attentions.pending
        if (
            (pending and task.nexus in pending)
            or ((allowed := lu.unrestricted) is not None and task.nexus.key not in allowed)
            or lu.not_ready
            or task.nexus.in_doubt
            or (row.writes and (lu.read_only or lu.mode.software_write_protect))
        ):
            check_state(lu, task, row)
        if int.from_bytes(cdb[: row.length], "big") & row.forbidden:
            raise _reserved_bit(row, cdb)
        if lu.tasks.barriers or task.attribute > _SIMPLE:
            outcome = _run_in_order(lu, task, row)
        else:
            outcome = row.handler(lu, task)
    except Exception as error:
        outcome = _failure(lu, task, error)
    if outcome.__class__ is Result:
        if lu.tasks.unfinished:
            lu.tasks.finish(task)
        return outcome
    task.row = row
    lu.tasks.enter(task, executing=True)
    return complete(lu, task, outcome, monotonic())  # type: ignore[arg-type]


def data_out_length(lu: LogicalUnit, task: Task, announced: int | None = None) -> int | Result:
    """Return how many bytes of data-out the CDB asks for, or the answer if the command may not run.

    `announced` is how many bytes the initiator wants to send, None for as many as the CDB asks for.
    """
    try:
        row = _find(lu, task)
        check_state(lu, task, row)
        if int.from_bytes(task.cdb[: row.length], "big") & row.forbidden:
            raise _reserved_bit(row, task.cdb)
        length = row.data_out(lu, task.cdb) if row.data_out is not None else 0
        if row.flags & EXACT_DATA_OUT and announced not in (None, length):
            raise wrong_data_out_length(length)
    except Exception as error:
        return _failure(lu, task, error)
    return length


def _find(lu: LogicalUnit, task: Task) -> CommandRow:
    opcode = task.cdb[0]
    service_action = task.cdb[1] & SERVICE_ACTION_MASK if opcode in SERVICE_ACTIONS else 0
    commands = commands_of(lu)
    row = commands.get((opcode, service_action))
    if row is not None:
        return row
    report_attention(lu, task)  # comes before INVALID COMMAND OPERATION CODE
    if has_service_actions(commands, opcode):
        raise invalid_cdb_field(1, 4)
    raise ScsiError(SenseKey.ILLEGAL_REQUEST, Asc.INVALID_COMMAND_OPERATION_CODE)


def _reserved_bit(row: CommandRow, cdb: bytes) -> ScsiError:
    """INVALID FIELD IN CDB, pointing at the first reserved bit that is set."""
    offending = int.from_bytes(cdb[: row.length], "big") & row.forbidden
    highest = offending.bit_length() - 1
    return invalid_cdb_field(row.length - 1 - highest // 8, highest % 8)


def _run_in_order(lu: LogicalUnit, task: Task, row: CommandRow) -> Outcome:
    if task.attribute >= TaskAttribute.ACA:
        # No command causes an ACA condition (NORMACA=0), so none can belong to one.
        raise ScsiError(SenseKey.ILLEGAL_REQUEST, Asc.INVALID_MESSAGE_ERROR)
    task.row = row
    if lu.tasks.is_outdated(task):
        check_state(lu, task, row)
    lba, blocks = decode_extent(task.cdb)
    faults = lu.faults.of(task, row.key, lba, blocks)
    if (
        faults
        or lu.tasks.must_wait(task)
        or (row.is_limited and not lu.rate_limits.admit(task, data_length(lu, task)))
    ):
        lu.tasks.queue(task)
        return run_later(lu, task, row, faults)
    return row.handler(lu, task)


async def complete(
    lu: LogicalUnit, task: Task, pending: Coroutine[Any, Any, Result], began_s: float
) -> Result:
    """Run a command that is in the task set to its end."""
    try:
        if lu.tasks.is_queued(task):  # `run_later`
            result = await pending
        else:
            result = await run_in_place(lu, task, pending)
    except TaskAborted:
        result = Result()  # never sent, because `task.aborted` is set
    except Exception as error:
        result = _failure(lu, task, error)
    finally:
        finish(lu, task, began_s)
    if task.aborted and task.answer_aborted:
        return Result(Status.TASK_ABORTED)
    return result


def finish(lu: LogicalUnit, task: Task, began_s: float) -> None:
    """Remove a command that had to wait from the task set, and count its time."""
    lu.tasks.finish(task)
    waited_s = monotonic() - began_s
    lu.statistics.waits[task.row.operation].add(waited_s)
    task.nexus.waited_s += waited_s


def _failure(lu: LogicalUnit, task: Task, error: Exception) -> Result:
    """The answer to a command that raised an exception. An unexpected one is logged."""
    if isinstance(error, StatusError):
        if error.status is Status.RESERVATION_CONFLICT:
            lu.statistics.reservation_conflicts += 1
        return Result(error.status)
    if isinstance(error, StorageError):
        error = lu.storage_failure(error, writing=_find(lu, task).writes)
    elif not isinstance(error, ScsiError):
        command = f"{task.cdb[0]:02x}h"
        log_event(logger, logging.ERROR, "internal_error", disk=lu.name, command=command, exc=error)
        error = ScsiError(SenseKey.HARDWARE_ERROR, Asc.INTERNAL_TARGET_FAILURE)
    lu.statistics.check_conditions += 1
    sense = encode_sense(error, lu.mode.descriptor_sense)
    return Result(Status.CHECK_CONDITION, None, sense, error.data_out_length)
