"""The events that a target connection reports to its owner.

The most frequent one is `data_out.Command`: a SCSI command that has all its data.
"""

from dataclasses import dataclass

from ..constants import LogoutReason
from ..text import ProtocolError
from .data_out import Command
from .login import LoginResult


@dataclass(slots=True)
class LoginHeld:
    """A login is deferred until the server knows which gateway serves the target.

    Call `resume_login`, or `refuse_session` with TargetMoved.
    """

    initiator_name: str
    target_name: str


@dataclass(slots=True)
class SessionRequested:
    """A login needs a session. Call `accept_session` or `refuse_session`."""

    login_result: LoginResult


@dataclass(slots=True)
class LoginFailed:
    """A login was denied. Close the connection once the response has been sent."""

    initiator_name: str
    target_name: str  # NO_TARGET for a discovery session
    error: ProtocolError


@dataclass(slots=True)
class TransferRequested:
    """A write needs more data. Call `solicit`, or `respond` to reject the command.

    Once all its data has arrived, the command itself is reported as an event.
    """

    command: Command


@dataclass(slots=True)
class TransferFailed:
    """A command has failed after `solicit`, because some of its data was damaged or missing."""

    command: Command


@dataclass(slots=True)
class TaskManagementRequested:
    """A task management request. Call `task_management_response`."""

    itt: int
    function: int
    lun: int
    referenced_task_tag: int
    credit: int  # what the response adds to MaxCmdSN; 0 for an immediate request
    # The commands that the request covers. Some may have ended since it arrived.
    commands: list[Command]


@dataclass(slots=True)
class LogoutRequested:
    """The initiator is logging out. Call `accept_logout` after all other responses."""

    itt: int
    reason: LogoutReason
    cid: int  # the connection to close; for CLOSE_SESSION, the one that the request came on


@dataclass(slots=True)
class PingAnswered:
    """The initiator has acknowledged the latest ping, so its later PDUs are newer than the ping."""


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
