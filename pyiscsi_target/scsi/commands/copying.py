"""The copy engine behind EXTENDED COPY and ODX.

A copy proceeds in pieces, each of which is a read of one disk followed by a write of the other.
Both are subject to everything that applies to the requesting initiator's own reads and writes:
reservations, quiesces, write protection, rate limits, the write-back limit and injected faults. To
that end, a copy has a task on each disk for as long as it runs (`_Side`). Aborting that task, or
taking the disk away from the initiator, ends the copy.

While a copy waits for one disk, it does not use the other. Otherwise two copies in opposite
directions could deadlock, and a disk that hangs would delay a PREEMPT or a reload of another one.

Some stores can copy without the data passing through this process (`BackingStore.copy_to`). That
uses both disks at the same time: the source for the whole piece, and the destination during each
change (`_Destination`). It is attempted only if the destination would not have to wait.
"""

import struct
from asyncio import get_running_loop, sleep
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from math import inf
from time import monotonic

from ...storage.base import StorageError
from ...storage.filters import FilterStore
from ...util.rounding import div_round_up
from .. import limits
from ..logical_unit import LogicalUnit, units_of
from ..reservations import Access
from ..scheduling.queue_slots import stop_waiting
from ..sense import Asc, ReservationConflict, ScsiError, SenseKey, StatusError
from ..task import PART_OF_COPY, CopyResult, Nexus, Outcome, Result, Task, TaskAborted, fresh_buffer
from .admission import run_later
from .read_write import decode_extent, flush, is_durable
from .row import BEFORE_ATTENTION, CommandRow

PIECE_BYTES = limits.OPTIMAL_TRANSFER_LENGTH_BYTES  # how much a copy holds in memory at a time
# How much a store copies in one call. A PREEMPT has to wait for that call.
STORE_PIECE_BYTES = 8 << 20

_encode = struct.Struct(">BxQIxx").pack  # the CDB of a READ(16) or WRITE(16)


class CopyFailed(Exception):
    """A disk has rejected or failed its part of a copy. `reason` is its SCSI error."""

    def __init__(self, lu: LogicalUnit, reason: ScsiError | StatusError) -> None:
        super().__init__(f"{lu.name}: {reason}")
        self.lu = lu
        self.reason = reason


def copy_aborted(asc: Asc, segment: int | None = None) -> ScsiError:
    """Return COPY ABORTED, after which initiators fall back to READ and WRITE."""
    return ScsiError(SenseKey.COPY_ABORTED, asc, command_specific=segment)


@dataclass(frozen=True, slots=True)
class Range:
    """What to copy. Offsets and length are multiples of the block sizes of both disks."""

    source: LogicalUnit
    from_bytes: int
    destination: LogicalUnit
    to_bytes: int
    length_bytes: int

    @property
    def overlaps(self) -> bool:
        """Whether the source and destination ranges overlap."""
        distance_bytes = abs(self.from_bytes - self.to_bytes)
        return self.source is self.destination and distance_bytes < self.length_bytes


def remember(nexus: Nexus, identifier: bytes, result: CopyResult) -> None:
    """Retain the result of a copy, by its list identifier of one or four bytes.

    QEMU runs concurrent copies with the same identifier, so the newest replaces the others.
    """
    results = nexus.copies
    results.pop(identifier, None)
    results[identifier] = result
    if len(results) > limits.COPY_RESULTS_PER_NEXUS:
        del results[next(iter(results))]


async def copy(
    task: Task,
    what: Range,
    count: Callable[[int], None] = lambda length: None,
    *,
    before_read: Callable[[], None] = lambda: None,
    deadline_s: float = inf,
) -> int:
    """Copy a range for a command, calling `count` with the length of each piece.

    `before_read` is called once a piece of the source is locked, and may raise ScsiError. Returns
    the number of bytes copied, which is less than requested only after `deadline_s`.

    Raises CopyFailed, and TaskAborted if the command, or its part on one of the disks, is aborted.
    """
    reader = _Side(task, what.source, what.from_bytes, _READ)
    writer = _Side(task, what.destination, what.to_bytes, _WRITE)
    backwards = what.overlaps and what.from_bytes < what.to_bytes

    async def piece(done: int) -> int:
        by_store = not (what.overlaps or reader.accesses_blocks or writer.accesses_blocks)
        length = min(what.length_bytes - done, STORE_PIECE_BYTES if by_store else PIECE_BYTES)
        offset = what.length_bytes - done - length if backwards else done
        copied = await _copy_piece(reader, writer, offset, length, before_read, by_store)
        count(copied)
        return copied

    return await _in_pieces(task, [reader, writer], what.length_bytes, piece, deadline_s)


async def zero(
    task: Task, lu: LogicalUnit, to_bytes: int, length_bytes: int, *, deadline_s: float
) -> int:
    """Like `copy`, but write zeroes. A thin disk deallocates the blocks."""
    writer = _Side(task, lu, to_bytes, _WRITE)

    async def piece(done: int) -> int:
        limit_bytes = PIECE_BYTES if writer.accesses_blocks else STORE_PIECE_BYTES
        length = min(length_bytes - done, limit_bytes)

        async def work() -> None:
            change = lu.store.deallocate if lu.thin else lu.store.write_zeroes
            await change(to_bytes + done, length)

        await writer.do(done, length, work)
        return length

    return await _in_pieces(task, [writer], length_bytes, piece, deadline_s)


async def _in_pieces(
    task: Task,
    sides: list[_Side],
    length_bytes: int,
    piece: Callable[[int], Awaitable[int]],
    deadline_s: float,
) -> int:
    """Call `piece` until the range is done or the deadline has passed. Return the bytes done.

    `piece` takes the number of bytes done so far, and returns how many more it has done. The last
    of `sides` is the destination.
    """
    writer, done = sides[-1], 0
    pieces = writer.lu.tasks.copied_pieces

    def abort() -> None:
        for side in sides:
            side.lu.abort([side])
        # Free the destination's slot now, so that a source that hangs does not delay copies from
        # other disks.
        pieces.release(writer)

    task.on_abort = abort
    try:
        while done < length_bytes:
            if task.aborted:
                raise TaskAborted
            await pieces.acquire(writer)
            try:
                if await writer.wait_for_room(deadline_s):
                    done += await piece(done)
            finally:
                pieces.release(writer)
            await sleep(0)
            if monotonic() >= deadline_s:
                break
        if is_durable(writer.lu, task):
            await writer.do(0, 0, lambda: flush(writer.lu))
    finally:
        task.on_abort = None
        for side in sides:
            side.lu.tasks.finish(side)
    return done


async def _copy_piece(
    reader: _Side,
    writer: _Side,
    offset: int,
    length: int,
    before_read: Callable[[], None],
    by_store: bool,
) -> int:
    """Copy from `offset` of the range. Returns how many bytes were copied, at most `length`."""
    copied = 0
    data = memoryview(b"")
    source, destination = reader.lu, writer.lu
    from_bytes, to_bytes = reader.first_byte + offset, writer.first_byte + offset

    async def read() -> None:
        nonlocal copied, data
        before_read()
        if by_store:
            # If this fails, the read and write below hit the same error, and attribute it to the
            # right disk.
            with suppress(_NotByStore, StorageError, CopyFailed, TaskAborted):
                thin = source.thin and destination.thin
                store = _Destination(writer)
                copied = await source.store.copy_to(from_bytes, length, store, to_bytes, thin=thin)
            copied -= copied % max(source.block_size, destination.block_size)
        if not copied:
            data = fresh_buffer(min(length, PIECE_BYTES))
            await source.store.read(from_bytes, data)

    await reader.do(offset, length, read)
    if data:
        await writer.do(offset, len(data), lambda: destination.store.write(to_bytes, [data]))
    destination.statistics.copied_bytes += copied or len(data)
    return copied or len(data)


class _Side(Task):
    """The task of a copy on its source or destination disk. Between pieces, it is QUEUED."""

    __slots__ = ("_command", "_work", "first_byte", "lu")

    row: CommandRow

    def __init__(self, task: Task, lu: LogicalUnit, first_byte: int, row: CommandRow) -> None:
        super().__init__(task.nexus, task.lun, b"", attribute=PART_OF_COPY, tag=task.tag)
        self._command = task
        self.lu = lu
        self.first_byte = first_byte
        self.row = row
        lu.tasks.enter(self, executing=True)
        lu.tasks.queue(self)

    def _set_range(self, offset: int, length: int) -> None:
        """Set the CDB to a READ or WRITE of the blocks that hold this part of the range."""
        size, start = self.lu.block_size, self.first_byte + offset
        lba = start // size
        self.cdb = _encode(self.row.opcode, lba, div_round_up(start + length, size) - lba)

    async def wait_for_room(self, deadline_s: float) -> bool:
        """Wait until the write-back limit allows a piece. Return False at the deadline.

        The piece keeps no room, or a source that hangs would delay the destination's other writes.
        Raises TaskAborted.
        """
        write_back = self.lu.tasks.write_back
        timer = None
        if deadline_s < inf:
            timer = get_running_loop().call_later(deadline_s - monotonic(), stop_waiting, self)
        try:
            return await write_back.acquire(self, PIECE_BYTES)
        finally:
            write_back.release(self)
            if timer is not None:
                timer.cancel()

    async def do(self, offset: int, length: int, work: Callable[[], Awaitable[None]]) -> None:
        """Admit a READ or WRITE of a part of the copied range, and then run `work` as its I/O.

        Raises CopyFailed or TaskAborted.
        """
        lu, row = self.lu, self.row
        self._set_range(offset, length)
        self._work = work
        try:
            await run_later(lu, self, row, lu.faults.of(self, row.key, *decode_extent(self.cdb)))
        except StorageError as error:
            raise CopyFailed(lu, lu.storage_failure(error, writing=row.writes)) from error
        except (ScsiError, StatusError) as error:
            raise CopyFailed(lu, error) from error
        finally:
            lu.tasks.queue(self)

    async def use_disk(self) -> Result:
        """Run the work that was passed to `do`, with its range locked.

        Raises ScsiError (COPY ABORTED) if the medium has changed while the copy was waiting, and
        ReservationConflict if the destination has fenced the nexus since the command arrived.
        """
        lu = self.lu
        lba, blocks = decode_extent(self.cdb)
        attentions = lu.attentions.pending.get(self.nexus, ())
        if (
            lu.tasks.is_outdated(self)
            or Asc.NOT_READY_TO_READY_CHANGE_MEDIUM_MAY_HAVE_CHANGED in attentions
            or lba + blocks > lu.block_count
            or lu not in units_of(self.nexus)  # the disk was unmapped before this range began
        ):
            raise copy_aborted(Asc.COPY_TARGET_DEVICE_NOT_REACHABLE)
        if self.row.writes:
            if lu in self._command.fenced_from:
                raise ReservationConflict
            if self.nexus.initiator_name is not lu.monitor.writing_hosts.last:
                lu.monitor.wrote(self.nexus, lu.settings)
            lu.monitor.failover_watch.last_write_s = monotonic()
        async with lu.ranges.hold(self, lba, lba + blocks):
            await self._work()
        return Result()

    @property
    def accesses_blocks(self) -> bool:
        """Whether a rate limit applies to this task, so that the copy must use small pieces."""
        return self.lu.rate_limits.apply_to(self)

    def has_to_wait(self, offset: int, length: int) -> bool:
        """Return whether `do` might wait before it starts the work."""
        lu = self.lu
        self._set_range(offset, length)
        lba, blocks = decode_extent(self.cdb)
        return (
            bool(lu.faults.active)
            or lu.ranges.conflicts(lba, lba + blocks, self.row.writes)
            or lu.tasks.is_blocked(self)
            or not lu.tasks.slots.of(self.cdb).has_room()
        )


class _NotByStore(Exception):
    """The stores cannot copy a piece directly, because the destination is busy or has failed.

    The copy falls back to a read and a write.
    """


class _Destination(FilterStore):
    """The destination of a copy, as it is passed to the source store's `copy_to`.

    Each change to it is admitted like a WRITE. The destination disk is not in use between changes,
    so a source that hangs does not delay it.
    """

    def __init__(self, writer: _Side) -> None:
        super().__init__(writer.lu.store)
        self._writer = writer

    async def deallocate(self, offset_bytes: int, length_bytes: int) -> None:
        await self._change(lambda *at: self.inner.deallocate(*at), offset_bytes, length_bytes)

    async def write_zeroes(self, offset_bytes: int, length_bytes: int) -> None:
        await self._change(lambda *at: self.inner.write_zeroes(*at), offset_bytes, length_bytes)

    async def receive(self, fd: int, from_bytes: int, offset_bytes: int, length_bytes: int) -> int:
        copied = 0

        async def receive(offset_bytes: int, length_bytes: int) -> None:
            nonlocal copied
            copied = await self.inner.receive(fd, from_bytes, offset_bytes, length_bytes)

        await self._change(receive, offset_bytes, length_bytes)
        return copied

    async def _change(
        self, change: Callable[[int, int], Awaitable[None]], offset_bytes: int, length_bytes: int
    ) -> None:
        offset = offset_bytes - self._writer.first_byte
        if self._writer.has_to_wait(offset, length_bytes):
            raise _NotByStore

        async def work() -> None:
            # A backup may have wrapped the store while this change was queued.
            self.inner = self._writer.lu.store
            try:
                await change(offset_bytes, length_bytes)
            except StorageError as error:  # the fallback write will count the error
                raise _NotByStore from error

        await self._writer.do(offset, length_bytes, work)


def _use_disk(lu: LogicalUnit, task: Task) -> Outcome:
    assert isinstance(task, _Side)
    return task.use_disk()


# The command rows of a copy's pieces. Injected faults and rate limits treat pieces as READ(16) and
# WRITE(16), but pieces do not consume unit attentions.
_READ = CommandRow(
    "88 00 FFFFFFFFFFFFFFFF FFFFFFFF 00 00", "READ(16)", _use_disk, Access.READS, BEFORE_ATTENTION
)
_WRITE = CommandRow(
    "8A 00 FFFFFFFFFFFFFFFF FFFFFFFF 00 00", "WRITE(16)", _use_disk, Access.WRITES, BEFORE_ATTENTION
)
