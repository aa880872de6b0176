"""The device server, which runs commands on a logical unit (SAM-6 clause 5).

This is the slow path, which handles everything that `fast_path` does not. `execute` looks a command
up in the command table, makes the checks that precede every command, and calls its handler. It
knows no command by name.

A command that can finish immediately needs no coroutine, future or lock. If a handler has to wait,
for the store or for another command, it returns a coroutine, and the task enters the task set.
"""

import logging
from collections.abc import Coroutine
from time import monotonic
from typing import Any

from ..log import log_event
from ..storage.base import StorageError
from .commands.admission import (
    check_state,
    data_length,
    report_attention,
    run_in_slot,
    run_later,
)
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
from .task import Outcome, Result, Status, Task, TaskAborted, TaskAttribute, TaskState

logger = logging.getLogger(__name__)

_SIMPLE = int(TaskAttribute.SIMPLE)  # looking up an enum member is slow


def _rows_by_opcode() -> list[CommandRow | None]:
    """Return the commands that every disk has, except those with a service action."""
    rows: list[CommandRow | None] = [None] * 256
    for row in COMMANDS:
        if row.service_action is None and not row.depends_on_disk:
            rows[row.opcode] = row
    return rows


_ROWS = _rows_by_opcode()


def execute(lu: LogicalUnit, task: Task) -> Outcome:
    """Run a command. Return its Result, or a coroutine that must be awaited and not cancelled.

    Never raises, and neither does the coroutine.
    """
    cdb = task.cdb
    lu.statistics.commands += 1
    try:
        row = task.row = (not lu.settings.cdrom and _ROWS[cdb[0]]) or _find(lu, task)
        check_state(lu, task, row)
        if int.from_bytes(cdb[: row.length], "big") & row.forbidden:
            raise _reserved_bit(row, cdb)
        if row.writes or lu.slow_path or task.attribute > _SIMPLE:
            outcome = _schedule(lu, task, row)
        else:
            outcome = row.handler(lu, task)
    except Exception as error:
        outcome = failure(lu, task, error)
    if isinstance(outcome, Result):
        lu.tasks.finish(task)
        return outcome
    lu.tasks.enter(task, executing=True)
    return _complete(lu, task, row, outcome, monotonic())


def data_out_length(lu: LogicalUnit, task: Task, announced: int | None = None) -> int | Result:
    """Return the data-out length that the CDB specifies, or a Result that rejects the command.

    `announced` is how many bytes the initiator intends to send, if that is known.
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
        return failure(lu, task, error)
    return length


def _find(lu: LogicalUnit, task: Task) -> CommandRow:
    opcode = task.cdb[0]
    service_action = task.cdb[1] & SERVICE_ACTION_MASK if opcode in SERVICE_ACTIONS else 0
    commands = commands_of(lu)
    row = commands.get((opcode, service_action))
    if row is not None:
        return row
    report_attention(lu, task)  # a unit attention precedes INVALID COMMAND OPERATION CODE
    if has_service_actions(commands, opcode):
        raise invalid_cdb_field(1, 4)
    raise ScsiError(SenseKey.ILLEGAL_REQUEST, Asc.INVALID_COMMAND_OPERATION_CODE)


def _reserved_bit(row: CommandRow, cdb: bytes) -> ScsiError:
    """Return INVALID FIELD IN CDB, pointing at the first reserved bit that is set."""
    offending = int.from_bytes(cdb[: row.length], "big") & row.forbidden
    highest = offending.bit_length() - 1
    return invalid_cdb_field(row.length - 1 - highest // 8, highest % 8)


def _schedule(lu: LogicalUnit, task: Task, row: CommandRow) -> Outcome:
    """Call the handler now, or queue the task if it is delayed or blocked."""
    if task.attribute >= TaskAttribute.ACA:
        # The ACA attribute is never valid, because no ACA condition ever exists (NORMACA=0).
        raise ScsiError(SenseKey.ILLEGAL_REQUEST, Asc.INVALID_MESSAGE_ERROR)
    lba, blocks = decode_extent(task.cdb)
    faults = lu.faults.of(task, row.key, lba, blocks)
    write_back, dirty_bytes = lu.tasks.write_back, row.dirty_bytes(lu, task)
    if (
        faults
        or lu.tasks.is_blocked(task)
        or not write_back.allows(dirty_bytes)
        or (row.accesses_blocks and not lu.rate_limits.try_acquire(task, data_length(lu, task)))
    ):
        lu.tasks.queue(task)
        return run_later(lu, task, row, faults)
    write_back.try_acquire(task, dirty_bytes)
    return row.handler(lu, task)


async def _complete(
    lu: LogicalUnit,
    task: Task,
    row: CommandRow,
    pending: Coroutine[Any, Any, Result],
    began_s: float,
) -> Result:
    """Run a task that is in the task set to completion."""
    try:
        if task.state is TaskState.QUEUED:  # `run_later` acquires the queue slot itself
            result = await pending
        else:
            result = await run_in_slot(lu, task, row, pending)
    except TaskAborted:
        result = Result()  # never sent, because `task.aborted` is set
    except Exception as error:
        result = failure(lu, task, error)
    finally:
        finish(lu, task, began_s)
    if task.aborted and task.answer_aborted:
        return Result(Status.TASK_ABORTED)
    return result


def finish(lu: LogicalUnit, task: Task, began_s: float) -> None:
    """Remove a task that had to wait from the task set, and record its latency."""
    lu.tasks.finish(task)
    waited_s = monotonic() - began_s
    lu.statistics.waits[task.row.operation].add(waited_s)
    task.nexus.waited_s += waited_s


def failure(lu: LogicalUnit, task: Task, error: Exception) -> Result:
    """Convert an exception to the result of a command. Unexpected exceptions are logged."""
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
