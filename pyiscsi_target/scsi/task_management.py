"""Task management functions (SAM-6 clause 7): which tasks they abort, and what they reset.

A function affects only the logical units that the requesting nexus may use. On those, some
functions affect the tasks of all nexuses.

RFC 7143 section 4.2.3.3 requires a target to wait for solicited data-out before it responds to an
abort. By default, Linux initiators send no more data after an abort (FastAbort), and would time
out. A task that is receiving its data-out is therefore discarded immediately.

A function does not wait for running I/O either. While Linux waits for the response, it stops all
disks of the session, and eventually drops the session. Instead, aborted writes become stale, and
later commands that overlap them wait (`scheduling.task_set`).
"""

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto

from .logical_unit import LogicalUnit
from .sense import Asc
from .task import Nexus, Task


class TaskManagementFunction(Enum):
    """The task management functions of SAM-6 clause 7, and the target resets of SAM-2.

    RFC 7143 section 11.5.1 still has the target resets. SAM assigns no numbers to functions or
    responses, so the values are those of iSCSI.
    """

    ABORT_TASK = 1
    ABORT_TASK_SET = 2
    CLEAR_ACA = 3
    CLEAR_TASK_SET = 4
    LOGICAL_UNIT_RESET = 5
    TARGET_WARM_RESET = 6
    TARGET_COLD_RESET = 7
    QUERY_TASK = 9
    QUERY_TASK_SET = 10
    I_T_NEXUS_RESET = 11
    QUERY_ASYNC_EVENT = 12


class TaskManagementResponse(Enum):
    """The responses of SAM-6 clause 7.1, and some that only iSCSI has (RFC 7143 section 11.6.1)."""

    FUNCTION_COMPLETE = 0
    TASK_DOES_NOT_EXIST = 1
    INCORRECT_LOGICAL_UNIT_NUMBER = 2
    FUNCTION_NOT_SUPPORTED = 5
    FUNCTION_NOT_AUTHORIZED = 6
    FUNCTION_SUCCEEDED = 7
    FUNCTION_REJECTED = 255


_Picks = Callable[[Nexus, Task, int], bool]  # requesting nexus, a task, the referenced tag


def _its_task(nexus: Nexus, task: Task, tag: int) -> bool:
    return task.nexus is nexus and task.tag == tag


def _its_tasks(nexus: Nexus, task: Task, tag: int) -> bool:
    return task.nexus is nexus


def _all_tasks(nexus: Nexus, task: Task, tag: int) -> bool:
    return True


class Scope(Enum):
    """Which logical units a function affects."""

    ONE_LUN = auto()
    ALL_LUNS = auto()


@dataclass(frozen=True, slots=True)
class Action:
    """A task management function that aborts the tasks for which `picks` is true.

    If the function resets the logical unit, `reset` is the unit attention that all nexuses get.
    """

    scope: Scope
    picks: _Picks
    reset: Asc | None = None
    must_find: bool = False  # respond with TASK DOES NOT EXIST if there is no such task


# A target reset affects only the disks that the nexus may use. An I_T nexus reset has the effects
# of an I_T nexus loss, but the session continues (SAM-6 clause 6.3.4).
ACTIONS: dict[TaskManagementFunction, Action] = {
    TaskManagementFunction.ABORT_TASK: Action(Scope.ONE_LUN, _its_task, must_find=True),
    TaskManagementFunction.ABORT_TASK_SET: Action(Scope.ONE_LUN, _its_tasks),
    TaskManagementFunction.CLEAR_TASK_SET: Action(Scope.ONE_LUN, _all_tasks),
    TaskManagementFunction.LOGICAL_UNIT_RESET: Action(
        Scope.ONE_LUN, _all_tasks, Asc.BUS_DEVICE_RESET_FUNCTION_OCCURRED
    ),
    TaskManagementFunction.TARGET_WARM_RESET: Action(
        Scope.ALL_LUNS, _all_tasks, Asc.SCSI_BUS_RESET_OCCURRED
    ),
    TaskManagementFunction.TARGET_COLD_RESET: Action(
        Scope.ALL_LUNS, _all_tasks, Asc.POWER_ON_OCCURRED
    ),
    TaskManagementFunction.I_T_NEXUS_RESET: Action(Scope.ALL_LUNS, _its_tasks),
}


def _has_task(lu: LogicalUnit, nexus: Nexus, tag: int) -> bool:
    return any(_its_task(nexus, task, tag) for task in lu.tasks.alive())


def _has_tasks(lu: LogicalUnit, nexus: Nexus, tag: int) -> bool:
    return any(_its_tasks(nexus, task, tag) for task in lu.tasks.alive())


def _has_attention(lu: LogicalUnit, nexus: Nexus, tag: int) -> bool:
    return nexus in lu.attentions.pending


# The query functions respond with FUNCTION SUCCEEDED if their condition is true (SAM-6 clauses 7.8
# to 7.10). The iSCSI response has no field for the pending unit attention.
QUERIES: dict[TaskManagementFunction, Callable[[LogicalUnit, Nexus, int], bool]] = {
    TaskManagementFunction.QUERY_TASK: _has_task,
    TaskManagementFunction.QUERY_TASK_SET: _has_tasks,
    TaskManagementFunction.QUERY_ASYNC_EVENT: _has_attention,
}


def abort_tasks(lu: LogicalUnit, nexus: Nexus, action: Action, tag: int) -> list[Task]:
    """Abort tasks, and notify other nexuses whose tasks get no response (SAM-6 table 44).

    Returns all tasks that the action selects. Running ones end when their I/O does.
    """
    picked = lu.tasks.select(lambda task: action.picks(nexus, task, tag))
    unanswered = [task for task in lu.abort(picked, by=nexus) if not task.answer_aborted]
    if action.reset is None:
        for task in unanswered:
            if task.nexus is not nexus:
                lu.attentions.establish(task.nexus, Asc.COMMANDS_CLEARED_BY_ANOTHER_INITIATOR)
    return picked


def perform(
    action: Action, units: list[LogicalUnit], nexus: Nexus, tag: int
) -> TaskManagementResponse:
    """Perform a task management function that aborts tasks."""
    picked = [abort_tasks(lu, nexus, action, tag) for lu in units]
    if action.must_find and not any(picked):
        return TaskManagementResponse.TASK_DOES_NOT_EXIST
    if action.picks is _all_tasks:
        for lu, tasks in zip(units, picked, strict=True):
            lu.tasks.mark_stale(tasks)
    if action.reset is not None:
        for lu in units:
            lu.reset(action.reset)
    return TaskManagementResponse.FUNCTION_COMPLETE


def ask(
    function: TaskManagementFunction, lu: LogicalUnit, nexus: Nexus, tag: int
) -> TaskManagementResponse:
    """Perform a task management function that only queries, such as QUERY TASK."""
    if QUERIES[function](lu, nexus, tag):
        return TaskManagementResponse.FUNCTION_SUCCEEDED
    return TaskManagementResponse.FUNCTION_COMPLETE
