"""A pending SCSI command, how it is queued, and which commands task management ends."""

from collections.abc import Callable, Generator
from typing import Any

from ..iscsi.constants import TaskManagement
from ..iscsi.initiator.connection import InitiatorConnection
from ..iscsi.target.responses import Buffer
from .connection import Answer, Connection
from .lun import encode_lun
from .result import Result

_ENDS_ALL = frozenset(
    {
        TaskManagement.TARGET_WARM_RESET,
        TaskManagement.TARGET_COLD_RESET,
        TaskManagement.I_T_NEXUS_RESET,
    }
)
_ENDS_LUN = frozenset(
    {
        TaskManagement.ABORT_TASK_SET,
        TaskManagement.CLEAR_TASK_SET,
        TaskManagement.LOGICAL_UNIT_RESET,
    }
)


class Command:
    """A pending SCSI command. Await it for its Result. Task management needs its `tag`.

    Several tasks may await it, more than once. Cancelling them does not abort the command.
    """

    __slots__ = ("_answer", "_connection", "_timeout_s", "lun", "tag")

    def __init__(
        self, connection: Connection, tag: int, answer: Answer, lun: int, timeout_s: float
    ) -> None:
        self.tag = tag
        self.lun = lun
        self._connection = connection
        self._answer = answer
        self._timeout_s = timeout_s

    @property
    def done(self) -> bool:
        """Whether it has ended, also with an error."""
        return self._answer.done()

    def __await__(self) -> Generator[Any, None, Result]:
        return self.result().__await__()

    async def result(self, timeout_s: float | None = None) -> Result:
        """Wait for the answer. Raises ConnectionLost, RequestRejected, TaskAborted, TimedOut.

        The time limit begins now. After TimedOut the command is still pending.
        """
        within_s = self._timeout_s if timeout_s is None else timeout_s
        event = await self._connection.wait(self._answer, name_of(self.lun), within_s)
        return Result.of(event)


def name_of(lun: int) -> str:
    """Return the text for a command in messages."""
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
    # The target may ask for the data after the caller has timed out and reused its buffer.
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


def ended_by(
    function: TaskManagement, engine: InitiatorConnection, raw_lun: int, tag: int
) -> list[int]:
    """Return the tags of the commands that a function ends, if the target has them already."""
    if function is TaskManagement.ABORT_TASK:
        return [tag] if tag in engine.commands else []
    if function not in _ENDS_ALL | _ENDS_LUN:
        return []
    return [
        itt
        for itt, pending in engine.commands.items()
        if (function in _ENDS_ALL or pending.lun == raw_lun) and not engine.writer.is_waiting(itt)
    ]
