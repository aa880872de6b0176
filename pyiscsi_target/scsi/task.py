"""I_T nexuses, their tasks, and the results of tasks (SAM-6 clause 5)."""

import sys
from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, IntEnum, auto
from sys import intern
from typing import Any, Protocol

from ..util.memory import page_aligned

Buffer = bytes | bytearray | memoryview
_LARGE_BYTES = 256 * 1024

VMWARE = "iqn.1998-01.com.vmware"  # the prefix of ESXi's names, followed by ":" or ".iscsi:"
# ESXi never flushes, because it expects an acknowledged write to be durable. VirtualBox does not
# repeat a flush that it is asked to retry.
_WRITTEN_THROUGH = (VMWARE, "iqn.2009-08.com.sun.virtualbox.initiator")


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
    """How a task is ordered (SAM-6 clause 8.6), with the values of RFC 7143 section 11.3.1."""

    UNTAGGED = 0
    SIMPLE = 1
    ORDERED = 2
    HEAD_OF_QUEUE = 3
    ACA = 4


PART_OF_COPY = 8
"""The internal attribute of a copy's reads and writes. Other tasks do not block them, because the
copy command itself has already been ordered. No initiator can send it."""


class TaskState(Enum):
    """Where a task is in its logical unit. The `scheduling` package lists what it can wait for."""

    NEW = auto()  # not in the task set
    RECEIVING = auto()  # its data-out is being transferred
    QUEUED = auto()  # waiting; it is not using the store, and is checked again before it runs
    RUNNING = auto()  # it may be using the store
    DONE = auto()


_NEW = TaskState.NEW  # looking up an enum member is slow


class TaskAborted(Exception):
    """The task was aborted while it waited, and must not touch the medium any more."""


class Throttle(Protocol):
    """The interface of a rate limit, which `scheduling.rate_limits.RateLimit` implements."""

    max_iops: int | None
    max_throughput: int | None

    @property
    def is_free(self) -> bool: ...
    def count(self, length: int) -> None: ...
    async def acquire(self, task: Task, length: int) -> bool: ...


class Transport(Protocol):
    """The iSCSI session of a nexus. Its signs of whether the initiator is alive are for reports."""

    @property
    def age_s(self) -> float:
        """How long the initiator has been connected."""
        ...

    @property
    def silent_s(self) -> float:
        """How long the initiator has sent nothing."""
        ...

    @property
    def is_responding(self) -> bool: ...

    @property
    def appears_alive(self) -> bool:
        """Whether the status shows the initiator as responding, which also counts its polls."""
        ...

    @property
    def has_left(self) -> bool:
        """Whether the initiator has logged out without being asked to."""
        ...

    def probe(self) -> None:
        """Ping the initiator, so that `is_responding` is up to date in a few seconds."""
        ...

    def fence(self, unit: object) -> None:
        """Add a logical unit to `Task.fenced_from` for every command that has arrived so far."""
        ...


class CommandInfo(Protocol):
    """What scheduling needs to know about a command. `commands.row.CommandRow` documents it."""

    @property
    def key(self) -> tuple[int, int]: ...
    @property
    def length(self) -> int: ...
    @property
    def writes(self) -> bool: ...
    @property
    def is_persistent_reserve(self) -> bool: ...
    @property
    def accesses_blocks(self) -> bool: ...
    @property
    def operation(self) -> str: ...
    def blocks(self, cdb: bytes) -> tuple[int, int]: ...


@dataclass(slots=True)
class CopyResult:
    """The progress of a copy, as reported by RECEIVE COPY STATUS or ROD TOKEN INFORMATION."""

    status: int
    segments: int = 0
    copied_bytes: int = 0
    service_action: int = 0
    token: bytes = b""  # from POPULATE TOKEN

    def count(self, length: int) -> None:
        self.copied_bytes += length


class Nexus:
    """An I_T nexus: the relationship between an initiator port and a target port."""

    __slots__ = (
        "copies",
        "faulted_tags",
        "fresh_start_commands",
        "in_doubt",
        "initiator_name",
        "initiator_port_name",
        "is_validator",
        "key",
        "limit",
        "lost_luns",
        "luns",
        "on_data",
        "relative_target_port",
        "target_port_name",
        "transport",
        "waited_s",
        "writes_through",
    )

    def __init__(
        self,
        initiator_name: str,
        initiator_port_name: str,
        target_port_name: str,
        relative_target_port: int,
        luns: Mapping[int, object],
    ) -> None:
        self.initiator_name = intern(initiator_name)  # one object for all sessions of a host
        # Whether all of its writes must be durable, as if they had FUA
        self.writes_through = initiator_name.startswith(_WRITTEN_THROUGH)
        self.initiator_port_name = initiator_port_name  # iqn...,i,0x<isid>
        self.target_port_name = target_port_name
        self.relative_target_port = relative_target_port
        self.key = (initiator_port_name, relative_target_port)  # stable across restarts
        # The logical units by LUN. `logical_unit.MappedNexus` declares their type.
        self.luns = luns
        self.lost_luns: dict[int, str] = {}  # the disks that were unmapped during the session
        self.limit: Throttle | None = None  # the initiator's rate limit, if it has one
        # Selects the tasks that the initiator may have abandoned (`TargetDevice.set_in_doubt`)
        self.in_doubt: Callable[[Task], bool] | None = None
        self.waited_s = 0.0  # the total latency of its commands that had to wait
        self.faulted_tags: set[int] = set()  # of the commands that injected faults are affecting
        self.copies: dict[bytes, CopyResult] = {}  # by list identifier
        self.transport: Transport | None = None
        # The validator borrows a host's initiator name, so reports must not count it as that host.
        self.is_validator = False
        # The commands that end a host's staleness in this session (`stale_hosts`)
        self.fresh_start_commands: frozenset[tuple[int, int]] = frozenset()
        # Called with the initiator's address when data arrives, before that data is handled
        self.on_data: Callable[[str], None] | None = None

    @property
    def is_live_host(self) -> bool:
        """Whether this is a real host that has not stopped responding."""
        if self.is_validator:
            return False
        return self.transport is None or self.transport.is_responding


def shortest_silence_s(nexuses: Iterable[Nexus]) -> float:
    """Return how long nothing has arrived on any of these nexuses."""
    transports = [nexus.transport for nexus in nexuses if nexus.transport is not None]
    return min((transport.silent_s for transport in transports), default=0.0)


def fresh_buffer(length_bytes: int) -> memoryview:
    """Return a new zeroed buffer. The kernel zeroes a large one page by page, when it is filled."""
    if length_bytes > _LARGE_BYTES:
        return page_aligned(length_bytes)
    return memoryview(bytearray(length_bytes))


class Buffers(Protocol):
    """A pool of large buffers."""

    size_bytes: int

    def take(self) -> memoryview:
        """Return a buffer with arbitrary content."""
        ...


class Task:
    """One command in a logical unit."""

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
        "fenced_from",
        "is_overtaken",
        "is_stale_read",
        "lun",
        "nexus",
        "on_abort",
        "row",
        "state",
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
        self.lun = lun  # the eight-byte LUN as an unsigned integer (SAM-6 clause 4.7)
        self.cdb = cdb  # padded with zeroes to at least 16 bytes
        # The transport owns this memory, and copies it if the task does not finish in `execute`.
        self.data_out = data_out
        self.attribute = attribute
        self.tag = tag
        # Returns a data-in buffer. Only for use within `execute`; a coroutine calls `borrow`.
        self.allocate = allocate
        self.data_in_limit = data_in_limit  # how many bytes of data-in the initiator accepts
        self.buffers: Buffers | None = None  # the transport's pool for `borrow`
        self.borrowed: memoryview | None = None
        self.state = _NEW
        self.row: CommandInfo  # set before the task is QUEUED or RUNNING
        self.aborted = False  # an aborted task gets no response, unless `answer_aborted`
        self.answer_aborted = False  # respond with TASK ABORTED (TAS=1)
        # The logical units that have fenced the nexus since the command arrived. The command never
        # writes to them, even if the nexus regains access. A copy can write to several.
        self.fenced_from: Collection[object] = ()
        self.is_stale_read = False  # writes do not wait for the range lock of a stale read
        self.is_overtaken = False  # a write has overtaken this read, whose data must be discarded
        self.on_abort: Callable[[], object] | None = None  # interrupts the task's current wait

    def borrow(self, length_bytes: int) -> memoryview:
        """Return a buffer for the data-in of a coroutine, which must fill it completely.

        If the buffer becomes the task's result, the transport reuses it once it has been sent.
        Otherwise it is never reused, because the store may still be writing to it.
        """
        buffers = self.buffers
        if buffers is None or not _LARGE_BYTES <= length_bytes <= buffers.size_bytes:
            return fresh_buffer(length_bytes)
        self.borrowed = buffers.take()
        return self.borrowed[:length_bytes]


class Result:
    """The outcome of a task.

    - `data`: the data-in, truncated to the CDB's allocation length, or None
    - `sense`: the sense data of a CHECK CONDITION
    - `data_out_length`: the data-out length that the CDB specifies, or None for what was received
    - `data_in_length`: the data-in length that the CDB specifies, or None for the length of `data`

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
