"""Pending SCSI commands: how they are queued, and which ones task management aborts."""

from collections.abc import Callable, Generator
from typing import Any

from ..iscsi.constants import TaskManagement
from ..iscsi.initiator.connection import InitiatorConnection
from ..iscsi.target.responses import Buffer
from .connection import Connection, ResponseFuture
from .lun import encode_lun
from .result import Result

_ABORTS_ALL = frozenset(
    {
        TaskManagement.TARGET_WARM_RESET,
        TaskManagement.TARGET_COLD_RESET,
        TaskManagement.I_T_NEXUS_RESET,
    }
)
_ABORTS_LUN = frozenset(
    {
        TaskManagement.ABORT_TASK_SET,
        TaskManagement.CLEAR_TASK_SET,
        TaskManagement.LOGICAL_UNIT_RESET,
    }
)


class Command:
    """A pending SCSI command. Await it to get its Result; `tag` is for task management.

    Any number of tasks may await it, repeatedly. Cancelling them does not abort the command.
    """

    __slots__ = ("_connection", "_response", "_timeout_s", "lun", "tag")

    def __init__(
        self, connection: Connection, tag: int, answer: ResponseFuture, lun: int, timeout_s: float
    ) -> None:
        self.tag = tag
        self.lun = lun
        self._connection = connection
        self._response = answer
        self._timeout_s = timeout_s

    @property
    def done(self) -> bool:
        """Whether the command has completed or failed."""
        return self._response.done()

    def __await__(self) -> Generator[Any, None, Result]:
        return self.result().__await__()

    async def result(self, timeout_s: float | None = None) -> Result:
        """Wait for the response. Raises ConnectionLost, RequestRejected, TaskAborted, TimedOut.

        The timeout starts with this call. After TimedOut, the command is still pending.
        """
        within_s = self._timeout_s if timeout_s is None else timeout_s
        event = await self._connection.wait(self._response, name_of(self.lun), within_s)
        return Result.of(event)


def name_of(lun: int) -> str:
    """Describe a command for error messages."""
    return f"a command to LUN {lun}"


def queue_command(
    lun: int,
    cdb: bytes,
    data_out: Buffer,
    read_length: int,
    attribute: int,
    *,
    immediate: bool = False,
) -> Callable[[InitiatorConnection], int]:
    """Return a function that queues a command on a connection. Raises ValueError."""
    if len(data_out) and read_length:
        raise ValueError("a command cannot have both data_out and read_length")
    # The target may request the data after the caller has timed out and reused its buffer.
    stable = data_out if isinstance(data_out, bytes) else bytes(data_out)
    raw_lun = encode_lun(lun)
    return lambda engine: engine.command(
        raw_lun,
        cdb,
        data_out=stable,
        read_length=read_length,
        attribute=attribute,
        immediate=immediate,
    )


def aborted_by(
    function: TaskManagement, engine: InitiatorConnection, raw_lun: int, tag: int
) -> list[int]:
    """Return the tags of the already sent commands that a task management function aborts."""
    if function is TaskManagement.ABORT_TASK:
        return [tag] if tag in engine.commands else []
    if function not in (_ABORTS_ALL | _ABORTS_LUN):
        return []
    return [
        itt
        for itt, pending in engine.commands.items()
        if (function in _ABORTS_ALL or pending.lun == raw_lun) and not engine.writer.is_waiting(itt)
    ]
