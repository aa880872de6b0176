"""What the engine of a target asks of its owner, and what it tells.

The most frequent event is `transfer.Command`: a SCSI command with all its data, ready to execute.
"""

from dataclasses import dataclass

from ..constants import LogoutReason
from ..text import ProtocolError
from .data_out import Command
from .login import LoginResult


@dataclass(slots=True)
class LoginHeld:
    """A login to a target waits until the server knows which server has the target.

    Answer with `resume_login`, or with `refuse_session` and TargetMoved.
    """

    initiator_name: str
    target_name: str


@dataclass(slots=True)
class SessionRequested:
    """A login needs a session. Answer with `accept_session` or `refuse_session`."""

    agreement: LoginResult


@dataclass(slots=True)
class LoginFailed:
    """A login was refused. Close the connection when the response is sent."""

    initiator_name: str
    target_name: str  # or NO_TARGET
    error: ProtocolError


@dataclass(slots=True)
class TransferRequested:
    """A write needs more data. Answer with `solicit`, or with `respond` to refuse it.

    When all its data has arrived, the command itself is an event.
    """

    command: Command


@dataclass(slots=True)
class TransferFailed:
    """A command has failed after `solicit`, because some of its data was damaged or missing."""

    command: Command


@dataclass(slots=True)
class TaskManagementRequested:
    """An initiator wants to abort tasks or reset something.

    Answer with `task_management_response`. `credit` is as in `transfer.Command`.
    """

    itt: int
    function: int
    lun: int
    referenced_task_tag: int
    credit: int


@dataclass(slots=True)
class LogoutRequested:
    """The initiator logs out. Answer with `accept_logout`, after all other answers."""

    itt: int
    reason: LogoutReason


@dataclass(slots=True)
class PingAnswered:
    """The initiator has answered `ping`."""


@dataclass(slots=True)
class ConnectionFailed:
    """The initiator has violated the protocol. Close the connection when `outgoing` is sent."""

    error: ProtocolError


Event = (
    Command
    | LoginHeld
    | SessionRequested
    | LoginFailed
    | TransferRequested
    | TransferFailed
    | TaskManagementRequested
    | LogoutRequested
    | PingAnswered
    | ConnectionFailed
)
