"""The records of a trace and of the failure tables.

A record never holds a data segment, which could be disk data, a CHAP value or an ODX token. The one
exception is the reservation keys of a PERSISTENT RESERVE OUT, which every initiator can read.
"""

from dataclasses import dataclass, field
from enum import StrEnum, auto

from ...log import Field
from ...scsi.task import Status

_SUCCESSES = frozenset({Status.GOOD, Status.CONDITION_MET})
_READS_AND_WRITES = frozenset(bytes.fromhex("08 28 A8 88 0A 2A AA 8A"))


class Kind(StrEnum):
    """The `kind` in `trace --json`."""

    LOGIN = auto()
    COMMAND = auto()
    TASK_MANAGEMENT = auto()
    TEXT = auto()
    LOGOUT = auto()
    ASYNC_MESSAGE = auto()
    REJECT = auto()
    DISCONNECT = auto()
    START = auto()
    DROPPED = auto()
    STOP = auto()


@dataclass(frozen=True, slots=True)
class Source:
    """What is known about a record's connection. A discovery session has no `target`."""

    address: str
    initiator: str | None = None
    alias: str | None = None
    target: str | None = None
    is_validator: bool = False


@dataclass(slots=True)
class CommandRecord:
    """A SCSI command and its outcome. It is not decoded yet, because there may be very many."""

    source: Source
    time_s: float
    latency_s: float | None  # None unless the command's arrival was traced
    tag: int
    lun: int  # as in the PDU
    disk: str | None  # None if no disk is mapped there
    cdb: bytes
    expected_length: int
    parameters: bytes  # the start of the parameter list of a PERSISTENT RESERVE OUT
    status: int | None  # None if it was aborted without a response
    sense: bytes
    data_in_length: int
    is_faulted: bool = False  # an injected fault has delayed or failed it


@dataclass(slots=True)
class PduRecord:
    """An event on a connection other than a SCSI command, such as a login, described in words."""

    source: Source
    time_s: float
    kind: Kind
    request: str
    result: str | None
    latency_s: float | None = None
    tag: int | None = None
    lun: int | None = None  # as in the PDU
    disk: str | None = None
    details: dict[str, Field] = field(default_factory=dict)


Record = CommandRecord | PduRecord


def has_failed(status: int | None) -> bool:
    """Return whether a command that ended with this status, or with none, has failed."""
    return status not in _SUCCESSES


def is_routine(cdb: bytes, status: int | None) -> bool:
    """Return whether a command is a successful READ or WRITE, which a trace omits by default."""
    return status in _SUCCESSES and cdb[0] in _READS_AND_WRITES


def in_words(names: type, value: int) -> str:
    """Return the name that an enum has for a value from the wire, or else the value in hex."""
    try:
        name: str = names(value).name
    except ValueError:
        return f"{value:02X}h"
    return name.replace("_", " ")
