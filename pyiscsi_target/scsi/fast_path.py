"""The fast path: READ and WRITE without a coroutine, a future or a thread.

`FastPath.execute` first checks for anything that would make the command special, such as a
reservation conflict, a unit attention or a conflicting range lock. If it finds one, it has done
nothing, and `device_server.execute` runs the command instead. Otherwise there are two cases:

- The page cache serves the read, or accepts the write. The command is complete.
- The read misses the cache, or the write must be durable or would block. It is submitted to the
  store, which calls back when it completes. Until then it is a RUNNING task with a queue slot and
  a range lock, so aborts, PREEMPT, quiesces and overlapping commands treat it like any other.
"""

import logging
from collections.abc import Sequence
from struct import Struct
from time import monotonic
from typing import Protocol, final
from weakref import WeakSet

from ..log import log_event
from ..storage.base import LARGE_WRITE_BYTES, Buffer, OnComplete, StorageError
from .commands.read_write import FUA
from .commands.table import COMMANDS
from .device_server import failure, finish
from .limits import INLINE_READ_MAX_BYTES
from .logical_unit import LogicalUnit, MappedNexus
from .reservations import Access
from .scheduling.queue_slots import QueueSlots
from .task import Result, Task, TaskAttribute, TaskState

_READ_10, _READ_16, _WRITE_10, _WRITE_16 = 0x28, 0x88, 0x2A, 0x8A
_ROWS = {row.opcode: row for row in COMMANDS if row.service_action is None}
_NOT_PERIPHERAL = 0xFF00_FFFF_FFFF_FFFF  # LUN bits that are zero in peripheral device addressing
_RUNNING = TaskState.RUNNING  # looking up an enum member is slow
_new = object.__new__

_log = logging.getLogger(__name__)
_with_logged_bug: WeakSet[LogicalUnit] = WeakSet()

# CDBs: operation code, flags (FUA and others), LBA, blocks, group number and control
_decode_10 = Struct(">BBIBHB").unpack_from
_decode_16 = Struct(">BBQIBB").unpack_from


class DataInMemory(Protocol):
    """The transport's buffers for data-in."""

    def allocate(self, length: int) -> memoryview:
        """Return a buffer that is valid until it has been sent."""
        ...

    def take_back(self, length: int) -> None:
        """Free the buffer that was allocated last."""
        ...


@final
class SubmittedTask(Task):
    """A READ or WRITE that has been submitted to the store. The store hands it back on completion.

    To start the I/O sooner, the task is created empty, and `start` fills it in afterwards.
    Constants stand in for the attributes that only the slow path changes.
    """

    __slots__ = ("length", "lu", "slots")

    attribute = TaskAttribute.SIMPLE
    on_abort = None
    length: int  # in bytes
    lu: LogicalUnit
    slots: QueueSlots  # set before `start`

    def start(
        self, nexus: MappedNexus, lu: LogicalUnit, lun: int, cdb: bytes, lba: int, blocks: int
    ) -> None:
        """Make this a RUNNING task with a queue slot and a range lock."""
        self.nexus, self.lu, self.lun = nexus, lu, lun
        self.cdb, self.row, self.length = cdb, _ROWS[cdb[0]], blocks * lu.block_size
        self.aborted = self.answer_aborted = self.is_stale_read = self.is_overtaken = False
        self.state = _RUNNING
        lu.tasks.unfinished[self] = None
        self.slots.taken[self] = monotonic()
        lu.ranges.take(self, lba, lba + blocks)

    def fail(self, error: Exception) -> Result:
        """Record the error, and return the result for the initiator."""
        return failure(self.lu, self, error)

    def finish(self) -> None:
        """End the task, which the store has completed."""
        lu = self.lu
        lu.ranges.release(self)
        finish(lu, self, self.slots.complete(self))


class FastPath:
    """The fast path of one nexus. `on_complete` receives its `SubmittedTask`s in batches."""

    __slots__ = ("_memory", "_nexus", "_on_complete")

    def __init__(self, nexus: MappedNexus, memory: DataInMemory, on_complete: OnComplete) -> None:
        self._nexus = nexus
        self._memory = memory
        self._on_complete = on_complete

    def execute(
        self, lun: int, cdb: bytes, length: int, data: Sequence[Buffer]
    ) -> Buffer | SubmittedTask | None:
        """Read `length` bytes, or write `data`, which must have that length.

        Returns the data-in if the command is complete, its task if it has been submitted, or None
        if it needs the slow path. `data` is not used after this returns.
        """
        opcode = cdb[0]
        if opcode == (_WRITE_10 if data else _READ_10):
            _, flags, lba, group, blocks, control = _decode_10(cdb)
        elif opcode == (_WRITE_16 if data else _READ_16):
            _, flags, lba, blocks, group, control = _decode_16(cdb)
        else:
            return None
        nexus = self._nexus
        lu = nexus.luns.get(lun >> 48)
        # READ and WRITE share this decision. Each clause is a case that needs the slow path.
        if (
            # No disk is mapped at this LUN, so the target device has to respond.
            lu is None
            # The disk may have to delay or fail any command (see `scheduling.slow_path.Reason`).
            or lu.slow_path
            # The lookup above is right only for a LUN with peripheral device addressing.
            or lun & _NOT_PERIPHERAL
            # The only flag that is handled here is a write's FUA. A FUA read must flush first, and
            # the command table decides whether other flags are valid.
            or (flags and not (data and flags == FUA))
            # These two bytes of the CDB have reserved bits, which the command table checks.
            or group
            or control
            # The CDB and the PDU disagree on the length, so the response needs a residual count.
            or blocks * lu.block_size != length
            # An empty transfer must succeed without reaching the store.
            or not length
            # A large read would stall the event loop, and a large transfer may exceed the maximum.
            or length > INLINE_READ_MAX_BYTES
            # The command must fail with LOGICAL BLOCK ADDRESS OUT OF RANGE.
            or lba + blocks > lu.block_count
            # The command must wait for a range lock, or is a write that must revoke an ODX token.
            or (lu.ranges.locks and lu.ranges.conflicts(lba, lba + blocks, bool(data)))
            # The initiator may have abandoned this path, and an old write could destroy newer data.
            or nexus.in_doubt
            # A pending unit attention must be reported instead of running the command.
            or nexus in lu.attentions.pending
            # The host is stale, so its write must fail, and its read may show a fresh start.
            or nexus.initiator_name in lu.stale_hosts.causes
            # A reservation forbids this access, or the reservations are lost. The first two
            # conditions only avoid the cost of calling `_is_forbidden`.
            or (
                lu.unrestricted is not None
                and nexus.key not in lu.unrestricted
                and _is_forbidden(lu, nexus, Access.WRITES if data else Access.READS)
            )
        ):
            return None
        store, offset = lu.store, lba * lu.block_size
        outcome: Buffer | SubmittedTask | None
        try:
            if not data:
                outcome = into = self._memory.allocate(length)
                if not store.read_now(offset, into):
                    self._memory.take_back(length)
                    outcome = self._submit(lu, lun, cdb, lba, blocks, data)
            elif lu.read_only or lu.mode.software_write_protect:
                return None  # the slow path rejects the write with DATA PROTECT
            else:
                durable, outcome = flags == FUA or not lu.mode.write_cache_enabled, b""
                if not (durable or nexus in lu.stale_hosts.caching):
                    if not nexus.writes_through:
                        return None  # the slow path has the host recorded as a writer
                    durable = True
                write_back = lu.tasks.write_back
                may_wait = length >= LARGE_WRITE_BYTES or not write_back.has_room
                if may_wait and not (durable or write_back.allows(length)):
                    return None  # the slow path queues the write
                # A volatile store, such as a disk in memory, has nothing to sync.
                must_wait = durable and not store.capabilities.volatile
                if must_wait or not store.write_now(offset, data):
                    outcome = self._submit(lu, lun, cdb, lba, blocks, data, durable)
                    if not durable and outcome is not None:
                        write_back.try_acquire(outcome, length)
        except Exception as error:
            _log_if_unexpected(lu, opcode, error)
            return None  # the slow path repeats the operation, and reports its error
        if outcome is None:
            return None
        statistics = lu.statistics
        statistics.commands += 1
        if not data:
            statistics.read_commands += 1
            statistics.read_bytes += length
            return outcome
        statistics.write_commands += 1
        statistics.write_bytes += length
        if nexus.initiator_name is not lu.monitor.writing_hosts.last:
            lu.monitor.wrote(nexus, lu.settings)
        lu.monitor.failover_watch.last_write_s = monotonic()
        return outcome

    def _submit(
        self,
        lu: LogicalUnit,
        lun: int,
        cdb: bytes,
        lba: int,
        blocks: int,
        data: Sequence[Buffer],
        durable: bool = False,
    ) -> SubmittedTask | None:
        """Submit a read or a write. Return None if the disk has no room or the store declines."""
        slots = lu.tasks.slots.of(cdb)
        if not slots.has_room():
            return None
        task, size = _new(SubmittedTask), lu.block_size
        if not (
            lu.store.submit_write(lba * size, data, durable, self._on_complete, task)
            if data
            else lu.store.submit_read(lba * size, blocks * size, self._on_complete, task)
        ):
            return None
        task.slots = slots
        task.start(self._nexus, lu, lun, cdb, lba, blocks)
        return task


def _log_if_unexpected(lu: LogicalUnit, opcode: int, error: Exception) -> None:
    """Log a bug, which would otherwise only show as slowness. Each disk logs at most one."""
    if not isinstance(error, StorageError) and lu not in _with_logged_bug:
        _with_logged_bug.add(lu)
        command = f"{opcode:02x}h"
        log_event(_log, logging.ERROR, "internal_error", disk=lu.name, command=command, exc=error)


def _is_forbidden(lu: LogicalUnit, nexus: MappedNexus, access: Access) -> bool:
    return lu.reservations.lost or lu.conflicts(nexus, access)
