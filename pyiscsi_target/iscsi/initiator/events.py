"""The events that the initiator's engine reports to its owner."""

from dataclasses import dataclass

from ..keys import Parameters
from ..text import Pairs, ProtocolError


@dataclass(slots=True)
class LoginFinished:
    """The login succeeded. `declared` contains the keys that the target declared."""

    tsih: int
    parameters: Parameters
    declared: dict[str, str]


@dataclass(slots=True)
class LoginFailed:
    """The target refused the login. `status` is a `LoginStatus` or a redirect.

    `target_address` is the target's new address, if it sent one.
    """

    status: int
    target_address: str | None


@dataclass(slots=True)
class CommandFinished:
    """A SCSI command has completed.

    `residual_bytes` is negative for an underflow and positive for an overflow. `sense` is the sense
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


@dataclass(slots=True)
class AsyncMessageReceived:
    """An Asynchronous Message (section 11.9). `event` determines the parameters' meaning."""

    event: int
    lun: int
    parameters: tuple[int, int, int]
    data: bytes


@dataclass(slots=True)
class RequestRejected:
    """The target has rejected a PDU (section 11.17); `itt` belongs to this PDU."""

    reason: int
    itt: int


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
