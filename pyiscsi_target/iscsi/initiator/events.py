"""What the engine of an initiator tells its owner."""

from dataclasses import dataclass

from ..keys import Parameters
from ..text import Pairs, ProtocolError


@dataclass(slots=True)
class LoginFinished:
    """The login has succeeded. `declared` has the keys that the target has declared."""

    tsih: int
    parameters: Parameters
    declared: dict[str, str]


@dataclass(slots=True)
class LoginFailed:
    """The target has refused the login. `status` is a `LoginStatus` or a redirection.

    `target_address` is where the target has moved, if it says so.
    """

    status: int
    target_address: str | None


@dataclass(slots=True)
class CommandFinished:
    """A SCSI command has ended.

    `residual_bytes` is negative for an underflow, positive for an overflow. `sense` has the sense
    data without its length field.
    """

    itt: int
    response: int
    status: int
    data: memoryview
    sense: bytes
    residual_bytes: int


@dataclass(slots=True)
class PingReturned:
    """The target has answered a NOP-Out."""

    itt: int
    data: bytes


@dataclass(slots=True)
class TextFinished:
    """The target has answered a text request."""

    itt: int
    pairs: Pairs


@dataclass(slots=True)
class TaskManagementFinished:
    itt: int
    response: int


@dataclass(slots=True)
class LogoutFinished:
    itt: int
    response: int
    time2wait_s: int
    time2retain_s: int


@dataclass(slots=True)
class AsyncMessageReceived:
    """An Asynchronous Message (section 11.9). `event` tells what the parameters mean."""

    event: int
    lun: int
    parameters: tuple[int, int, int]
    data: bytes


@dataclass(slots=True)
class RequestRejected:
    """The target has rejected a PDU (section 11.17); `itt` and `header` belong to this PDU."""

    reason: int
    itt: int
    header: bytes


@dataclass(slots=True)
class TargetFailed:
    """The target has violated the protocol. Close the connection."""

    error: ProtocolError


InitiatorEvent = (
    LoginFinished
    | LoginFailed
    | CommandFinished
    | PingReturned
    | TextFinished
    | TaskManagementFinished
    | LogoutFinished
    | AsyncMessageReceived
    | RequestRejected
    | TargetFailed
)
