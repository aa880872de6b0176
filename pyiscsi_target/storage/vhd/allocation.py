"""Allocates and frees the blocks of a VHD, in a crash-safe order.

See VHD 1.0, "Implementing a Differencing Hard Disk". The format has no log, so nothing on the
medium may ever refer to something that is not there yet:

  new block           its slot is durably zeroed (`space`); then the bitmap, then the BAT entry
  sectors of a child  at least 64 KiB of the parent's data are copied and flushed; then their bits
                      are set; then the initiator's write replaces them in place
  freed block         its slot is reused only after a flush that covers its BAT entry

A write therefore always overwrites sectors that are in the file and hold the old content, and after
a power failure each sector holds old or new data. Changes that wait for a flush share it.
"""

import asyncio
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from ..base import StorageError
from ..blocks.image import BlockImage
from ..blocks.parent import parent_is_zero
from .format import SECTOR
from .tables import ABSENT, Tables, clear_runs, set_run

# Copy at least this much from the parent at a time, so that few writes need a flush.
COPIED_BYTES = 64 * 1024
_COPY_BYTES = 1 << 20  # the most that one read and write copies from the parent
_FREED_BLOCKS = 256  # the number of blocks that are freed in one batch


@dataclass(slots=True, eq=False)
class _Change:
    """Sectors of a block that must be in the file. All requests that need them await `done`.

    With `zeroed`, the whole block becomes zeroes.
    """

    block: int
    done: asyncio.Future[None]
    ranges: list[tuple[int, int]] = field(default_factory=list)
    zeroed: bool = False
    file_offset: int = 0
    is_new: bool = False
    bitmap: bytearray = field(default_factory=bytearray)


class Allocator:
    """Allocates and frees the blocks of a disk."""

    def __init__(self, disk: BlockImage, tables: Tables) -> None:
        self._disk = disk
        self._tables = tables
        self._waiting: dict[int, _Change] = {}
        self._working: asyncio.Task[None] | None = None

    # Allocating

    async def prepare(self, block: int, start: int, end: int) -> int:
        """Make bytes [start, end) of the block writable in place; see `BlockImage._prepare`."""
        first, stop = start // SECTOR, -(-end // SECTOR)
        # Look the block up again after each change, because it may be freed before this
        # task resumes.
        while not (file_offset := self._tables.offset_if_present(block, first, stop)):
            await self._change(block, first, stop)
        return file_offset

    async def _change(self, block: int, first: int, end: int, *, zeroed: bool = False) -> None:
        change = self._waiting.get(block)
        if change is None:
            change = _Change(block, asyncio.get_running_loop().create_future())
            self._waiting[block] = change
        change.ranges.append((first, end))
        change.zeroed |= zeroed
        if self._working is None or self._working.done():
            self._working = asyncio.ensure_future(self._work())
        await asyncio.shield(change.done)

    async def _work(self) -> None:
        """Apply all changes. Those that arrive meanwhile form the next batch."""
        while self._waiting:
            changes, self._waiting = self._waiting, {}
            async with self._disk.changing:
                await self._make(changes.values())

    async def wait(self) -> None:
        """Wait until all changes have been applied."""
        if self._working is not None:
            await asyncio.wait((self._working,))

    async def _make(self, changes: Iterable[_Change]) -> None:
        """Apply a batch: fill in missing sectors, flush if necessary, and then set their bits."""
        must_flush = False
        filled: list[_Change] = []
        for change in changes:
            try:
                await self._find_offset(change)
                must_flush |= await self._fill(change)
                filled.append(change)
            except Exception as error:
                self._fail(change, error)
        try:
            if must_flush:
                await self._tables.file.flush()
        except StorageError as error:
            for change in filled:
                self._fail(change, error)
            return
        for change in filled:
            try:
                await self._commit(change)
            except Exception as error:
                self._fail(change, error)

    def _fail(self, change: _Change, error: Exception) -> None:
        if change.is_new:
            self._tables.space.free(change.file_offset)
        change.done.set_exception(error)
        # Retrieve the exception, so that asyncio does not log it if nobody is waiting.
        change.done.exception()

    async def _find_offset(self, change: _Change) -> None:
        """Set the change's file offset and its current bitmap."""
        if self._tables.blocks[change.block] == ABSENT:
            change.file_offset = await self._tables.space.take()
            change.is_new = True
            change.bitmap = bytearray(self._tables.bitmap_bytes)
        else:
            change.bitmap = await self._tables.bitmap_to_change(change.block)
            change.file_offset = self._tables.data_offset(change.block)

    async def _fill(self, change: _Change) -> bool:
        """Write the old content of missing sectors, and return whether that must be flushed.

        Without a parent, or where the parent has only zeroes, the whole block is filled.
        """
        sectors = self._tables.sectors(change.block)
        if change.zeroed:
            change.ranges = [(0, sectors)]
            if not change.is_new:
                await self._disk.punch(change.file_offset, self._tables.block_bytes)
            return not change.is_new
        if self._disk.parent is None or (change.is_new and await self.is_zero_below(change.block)):
            change.ranges = [(0, sectors)]
            if change.is_new:
                return False  # its space is already zeroed
        missing = _missing(change, sectors)
        for first, end in missing:
            await self._copy_from_parent(change, first * SECTOR, end * SECTOR)
        return bool(missing)

    async def is_zero_below(self, block: int) -> bool:
        """Return whether the block would read as zeroes if it were not in the file."""
        length = self._tables.sectors(block) * SECTOR
        return await parent_is_zero(self._disk.parent, block * self._tables.block_bytes, length)

    async def _copy_from_parent(self, change: _Change, start: int, end: int) -> None:
        """Copy [start, end) of the block from the parent, or write zeroes if there is none."""
        offset, file = change.block * self._tables.block_bytes, self._tables.file
        if await parent_is_zero(self._disk.parent, offset + start, end - start):
            await self._disk.punch(change.file_offset + start, end - start)
            return
        while start < end:
            data = bytearray(min(_COPY_BYTES, end - start))
            await self._disk.owners.read(offset + start, memoryview(data))
            await file.write(change.file_offset + start, (data,))
            start += len(data)

    async def _commit(self, change: _Change) -> None:
        """Mark the change's sectors in the bitmap, and then write the BAT entry of a new block."""
        for first, end in change.ranges:
            set_run(change.bitmap, first, end)
        bitmap = await self._tables.write_bitmap(change.block, change.file_offset, change.bitmap)
        if change.is_new:
            # Do not free the slot from now on, because the BAT may refer to it even if
            # the write fails.
            change.is_new = False
            await self._tables.write_entry(change.block, change.file_offset)
        self._tables.changed(change.block, bitmap)
        change.done.set_result(None)

    # Freeing

    async def discard(self, blocks: Sequence[int]) -> None:
        """Make the blocks read as zeroes, freeing them if possible; see `BlockImage._discard`."""
        free: list[int] = []
        zeroed: list[int] = []
        # A writable parent is the target of a merge. Zero blocks instead of freeing them then, so
        # that this disk keeps hiding what the merge writes.
        parent = self._disk.parent
        may_free = parent is None or parent.capabilities.read_only
        for block in blocks:
            (free if may_free and await self.is_zero_below(block) else zeroed).append(block)
        await asyncio.gather(
            *(self._change(block, 0, self._tables.sectors(block), zeroed=True) for block in zeroed)
        )
        for start in range(0, len(free), _FREED_BLOCKS):
            await self.free(free[start : start + _FREED_BLOCKS])

    async def free(self, blocks: Sequence[int]) -> None:
        """Remove the blocks from the file, so that they read as zeroes or as the parent's data.

        Raises StorageError.
        """
        tables = self._tables
        file_offsets: dict[int, int] = {}
        async with self._disk.changing:
            for block in blocks:
                if tables.blocks[block] != ABSENT:
                    file_offsets[block] = await tables.remove(block)
        await self._disk.in_use.wait(file_offsets)
        for file_offset in file_offsets.values():
            if self._disk.has_holes:  # without holes, the block is zeroed only when it is reused
                await tables.file.punch(file_offset, tables.block_bytes)
            tables.space.free(file_offset)


def _missing(change: _Change, sectors: int) -> list[tuple[int, int]]:
    """Return the change's ranges that are not in the file yet, without overlaps.

    The ranges are first extended to multiples of `COPIED_BYTES`.
    """
    grain = COPIED_BYTES // SECTOR
    bitmap = bytearray(change.bitmap)
    missing: list[tuple[int, int]] = []
    for index, (first, end) in enumerate(change.ranges):
        wide = first // grain * grain, min(sectors, -(-end // grain) * grain)
        change.ranges[index] = wide
        missing += clear_runs(bitmap, *wide)
        set_run(bitmap, *wide)
    return missing
