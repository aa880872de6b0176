"""The client's exceptions. Their messages never contain secrets."""

from ..iscsi.constants import LoginStatus, RejectReason
from .address import Portal
from .result import Result

# The initiator must log in at the TargetAddress instead (RFC 7143 section 11.13.5).
MOVED = {0x0101: "target moved temporarily", 0x0102: "target moved permanently"}

_LOGIN_STATUSES = MOVED | {
    status.value: status.name.replace("_", " ").lower() for status in LoginStatus
}
_REJECT_REASONS = {reason.value: reason.name.replace("_", " ").lower() for reason in RejectReason}


class ClientError(Exception):
    """The base class of all client exceptions."""


class ConnectionLost(ClientError):
    """The connection was closed or could not be established. `reason` gives the cause.

    The target may or may not have executed the pending requests.
    """

    def __init__(self, portal: Portal, reason: str) -> None:
        super().__init__(f"{portal}: {reason}")
        self.portal = portal
        self.reason = reason


class ProtocolViolated(ConnectionLost):
    """The target violated RFC 7143, or failed mutual CHAP."""


class LoginRefused(ClientError):
    """The target denied the login. `status` is class and detail (RFC 7143 section 11.13.5)."""

    def __init__(self, portal: Portal, status: int, target_address: str | None = None) -> None:
        name = _LOGIN_STATUSES.get(status, "unknown status")
        super().__init__(f"{portal}: login refused, status {status:04X}h: {name}")
        self.portal = portal
        self.status = status
        self.target_address = target_address


class TimedOut(ClientError, TimeoutError):
    """The target did not respond in time. It may still execute the request."""


class RequestRejected(ClientError):
    """The target sent a Reject PDU. `reason` is its code (RFC 7143 section 11.17.1)."""

    def __init__(self, portal: Portal, reason: int) -> None:
        name = _REJECT_REASONS.get(reason, "unknown reason")
        super().__init__(f"{portal}: request rejected, reason {reason:02X}h: {name}")
        self.reason = reason


class TaskAborted(ClientError):
    """A task management request from this session aborted the command, so it gets no response."""


class BadAnswer(ClientError):
    """The status is GOOD, but the data is malformed."""


class CommandFailed(ClientError):
    """A command did not return GOOD. `result` is the complete response."""

    def __init__(self, command: str, lun: int, result: Result) -> None:
        super().__init__(f"{command} to LUN {lun}: {result}")
        self.command = command
        self.lun = lun
        self.result = result
