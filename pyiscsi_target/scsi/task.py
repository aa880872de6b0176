"""A Task of an I_T nexus, which the device server runs, and its Result (SAM-6 clause 5)."""

import sys
from collections.abc import Callable, Coroutine, Sequence
from enum import IntEnum
from sys import intern
from typing import Any, Protocol

from ..util.memory import page_aligned

Buffer = bytes | bytearray | memoryview
_LARGE_BYTES = 256 * 1024


class Status(IntEnum):
    """SAM-6 table 36, status codes."""

    GOOD = 0x00
    CHECK_CONDITION = 0x02
    CONDITION_MET = 0x04
    BUSY = 0x08
    RESERVATION_CONFLICT = 0x18
    TASK_SET_FULL = 0x28
    ACA_ACTIVE = 0x30
    TASK_ABORTED = 0x40


class TaskAttribute(IntEnum):
    """SAM-6 clause 8.6; the values are those of RFC 7143 section 11.3.1."""

    UNTAGGED = 0
    SIMPLE = 1
    ORDERED = 2
    HEAD_OF_QUEUE = 3
    ACA = 4


PART_OF_COPY = 8
"""The attribute of what a copy does on a disk. It waits for no other task: its copy has had its
turn. No initiator can send it."""


class TaskAborted(Exception):
    """The task was aborted while it waited; it must not touch the medium any more."""


class Nexus:
    """One I_T nexus: which initiator port talks through which target port.

    `key` identifies it across connections and restarts: SCSI initiator port name
    (`iqn...,i,0x<isid>`) and relative target port. `luns` maps LUNs to the logical units that this
    initiator may use. They are `LogicalUnit`s, whose module builds on this one;
    `target_device.unit_at` gives them their type. `lost_luns` has the names of those that it has
    lost since its session began. `limit` is the `RateLimit` of the initiator, if it has one.
    `in_doubt`: the initiator may have given up the nexus (`TargetDevice.doubt`).
    `waited_s` is as in `Statistics`. `copies` has what became of its copies, by list identifier.
    """

    __slots__ = (
        "copies",
        "in_doubt",
        "initiator_name",
        "initiator_port_name",
        "key",
        "limit",
        "lost_luns",
        "luns",
        "relative_target_port",
        "target_port_name",
        "waited_s",
    )

    def __init__(
        self,
        initiator_name: str,
        initiator_port_name: str,
        target_port_name: str,
        relative_target_port: int,
        luns: dict[int, Any],
    ) -> None:
        self.initiator_name = intern(initiator_name)  # one object for all sessions of a host
        self.initiator_port_name = initiator_port_name
        self.target_port_name = target_port_name
        self.relative_target_port = relative_target_port
        self.luns = luns
        self.lost_luns: dict[int, str] = {}
        self.limit: Any = None
        self.in_doubt = False
        self.key = (initiator_port_name, relative_target_port)
        self.waited_s = 0.0
        self.copies: dict[int, Any] = {}


def fresh_buffer(length_bytes: int) -> memoryview:
    """Return a new zeroed buffer. The kernel zeroes a large one page by page, when it is filled."""
    if length_bytes > _LARGE_BYTES:
        return page_aligned(length_bytes)
    return memoryview(bytearray(length_bytes))


class Buffers(Protocol):
    """Large buffers that are used again and again."""

    size_bytes: int

    def take(self) -> memoryview:
        """A buffer with arbitrary content."""
        ...


class Task:
    """One command on its way through a logical unit.

    - `lun`: the eight-byte LUN as an unsigned integer (SAM-6 clause 4.7)
    - `cdb`: at least 16 bytes, padded with zeroes
    - `data_out`: all that the initiator transferred, in order. The memory belongs to the transport,
      which copies the data if the command does not finish within `execute`.
    - `allocate(n)`: returns a buffer of n bytes for data-in, valid until the data is sent. Only
      code that finishes within `execute` may use it; a coroutine uses `borrow`.
    - `buffers`: where `borrow` takes large buffers from, if the transport uses them again
    - `borrowed`: the buffer that it has taken
    - `data_in_limit`: how many bytes of data-in the initiator accepts
    - `is_cold`: the store has just said that it would have to wait for the data
    - `row`: its `CommandRow`, known once it has to wait
    - `aborted`: no response is sent, unless `answer_aborted` asks for TASK ABORTED (TAS=1)
    - `on_abort`: called if the task is aborted while it waits for its data or for its turn
    """

    __slots__ = (
        "aborted",
        "allocate",
        "answer_aborted",
        "attribute",
        "borrowed",
        "buffers",
        "cdb",
        "data_in_limit",
        "data_out",
        "is_cold",
        "lun",
        "nexus",
        "on_abort",
        "row",
        "tag",
    )

    def __init__(
        self,
        nexus: Nexus,
        lun: int,
        cdb: bytes,
        data_out: Sequence[Buffer] = (),
        attribute: int = TaskAttribute.SIMPLE,
        tag: int = 0,
        allocate: Callable[[int], memoryview] = fresh_buffer,
        data_in_limit: int = sys.maxsize,
    ) -> None:
        self.nexus = nexus
        self.lun = lun
        self.cdb = cdb
        self.data_out = data_out
        self.attribute = attribute
        self.tag = tag
        self.allocate = allocate
        self.data_in_limit = data_in_limit
        self.is_cold = False
        self.buffers: Buffers | None = None
        self.borrowed: memoryview | None = None
        self.row: Any = None
        self.aborted = False
        self.answer_aborted = False
        self.on_abort: Callable[[], None] | None = None

    def borrow(self, length_bytes: int) -> memoryview:
        """A buffer for all data-in of a coroutine, which fills it whole.

        If the data becomes its result, the transport uses the buffer again when it is sent.
        Otherwise nobody does, because the store may still be writing to it.
        """
        buffers = self.buffers
        if buffers is None or not _LARGE_BYTES <= length_bytes <= buffers.size_bytes:
            return fresh_buffer(length_bytes)
        self.borrowed = buffers.take()
        return self.borrowed[:length_bytes]


class Result:
    """The answer to a task.

    - `data`: the data-in, truncated to the CDB's allocation length, or None
    - `sense`: the sense data of a CHECK CONDITION
    - `data_out_length`: how many bytes of data-out the CDB asks for, None for as many as came
    - `data_in_length`: how many bytes of data-in the CDB asks for, None for the length of `data`

    The transport derives the residual count from the two lengths.
    """

    __slots__ = ("data", "data_in_length", "data_out_length", "sense", "status")

    def __init__(
        self,
        status: int = Status.GOOD,
        data: Buffer | None = None,
        sense: bytes = b"",
        data_out_length: int | None = None,
        data_in_length: int | None = None,
    ) -> None:
        self.status = status
        self.data = data
        self.sense = sense
        self.data_out_length = data_out_length
        self.data_in_length = data_in_length


Outcome = Result | Coroutine[Any, Any, Result]
