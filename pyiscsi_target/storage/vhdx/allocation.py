"""Allocates and frees the blocks of a VHDX file.

A sector of a differencing disk is marked present only after it is on the medium in the child. The
parent's data around a write, at least 64 KiB, is copied and flushed. The sectors' bits are then set
through the log, and only then does the write replace the data in place. A sector therefore always
belongs entirely to the parent or to the child. Writes that wait for such a flush share it.

Where the parent is known to be zeroes, nothing is copied. A block is FULLY_PRESENT, and needs no
bitmap, if the child has all its sectors or the parent is all zeroes there.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import islice

from ..base import StorageError
from ..blocks.image import BlockImage
from ..blocks.layout import Source
from ..blocks.parent import parent_is_zero, read_parent
from ..blocks.table import UNKNOWN
from .bat import offset_and_state
from .format import BITMAP_BYTES, MIB, BlockState
from .tables import Tables, runs

_COPY_BYTES = MIB  # per read and write
_COPY_ALIGNMENT_BYTES = 64 * 1024  # the minimum copied, so that few writes need a flush
_BLOCKS_PER_ENTRY = 64  # per log entry; each may change a different BAT sector


@dataclass(frozen=True, slots=True)
class _Request:
    """A range of a block that a caller is waiting to write in place, or to zero."""

    block: int
    start: int
    end: int
    becomes_zero: bool = False


@dataclass(slots=True)
class _PartialBlock:
    """A block of a child. `own` has a bit for each sector that will be present, from bit 0."""

    number: int
    file_offset: int
    own: int
    is_new: bool = False  # its space has just been allocated
    is_dirty: bool = False  # it has data that is not on the medium yet


@dataclass(slots=True)
class _Plan:
    """Changes to blocks that have not been logged yet.

    `empty` has the file offsets of blocks that read as zeroes until they are written. `punched` are
    those among them that already had space.
    """

    empty: dict[int, int] = field(default_factory=dict)
    punched: set[int] = field(default_factory=set)
    partial: dict[int, _PartialBlock] = field(default_factory=dict)

    @property
    def must_flush(self) -> bool:
        """Whether there are changes that are not on the medium yet."""
        return bool(self.punched) or any(block.is_dirty for block in self.partial.values())


class Allocator:
    """Allocates and frees the blocks of a disk."""

    def __init__(self, disk: BlockImage, tables: Tables) -> None:
        self._disk = disk
        self._tables = tables
        self._file = tables.file
        self._space = tables.space
        self._waiting: list[_Request] = []
        geometry = tables.bat.geometry
        self._block_bytes = geometry.block_bytes
        self._block_sectors = geometry.block_sectors
        self._sector_bytes = geometry.sector_bytes

    async def prepare(self, block: int, start: int, end: int, *, becomes_zero: bool = False) -> int:
        """See `BlockImage._prepare`.

        Requests that arrive while others are processed are batched and share one flush.
        """
        request = _Request(block, start, end, becomes_zero)
        self._waiting.append(request)
        try:
            while True:
                async with self._disk.changing:
                    if await self._is_done(request):
                        return offset_and_state(self._tables.blocks[block])[0]
                    try:
                        await self._allocate(self._waiting)
                    except StorageError:
                        await self._allocate([request])  # the error may be that of another request
        finally:
            self._waiting.remove(request)

    async def _is_done(self, request: _Request) -> bool:
        """Return whether the range can be written in place."""
        while (pieces := self._tables.pieces(request.block, request.start, request.end)) is None:
            await self._tables.load(request.block)
        return all(piece.source is Source.FILE for piece in pieces)

    async def _allocate(self, requests: Sequence[_Request]) -> None:
        """Process the requests. Raises StorageError, after which some may be complete."""
        plan = _Plan()
        try:
            for request in tuple(requests):
                if request.block not in plan.empty and not await self._is_done(request):
                    await self._plan(request, plan)
            if plan.must_flush:
                await self._tables.flush()
            await self._commit(plan)
        finally:
            self._free_planned(plan)

    async def _plan(self, request: _Request, plan: _Plan) -> None:
        """Allocate the block, and fill it with the parent's data around the range."""
        block = plan.partial.get(request.block)
        if block is None:
            file_offset, state = offset_and_state(self._tables.blocks[request.block])
            if state == BlockState.PARTIALLY_PRESENT:
                block = _PartialBlock(
                    request.block, file_offset, await self._own_bits(request.block)
                )
            elif state == BlockState.NOT_PRESENT and not await self._is_empty(request.block):
                block = await self._new_partial(request.block)
            else:
                await self._plan_empty(request.block, file_offset, plan)
                return
            plan.partial[request.block] = block
        first, last = self._copied_sectors(request)
        if request.becomes_zero:  # then the parent's data in the range is not needed
            zero_first = request.start // self._sector_bytes
            zero_last = request.end // self._sector_bytes
            await self._copy_missing(block, first, zero_first)
            await self._zero_missing(block, zero_first, zero_last)
            first = zero_last
        await self._copy_missing(block, first, last)

    async def _plan_empty(self, block: int, file_offset: int, plan: _Plan) -> None:
        """Plan a block that reads as zeroes. `file_offset` is its existing file offset, or 0."""
        if file_offset:  # it contains old data
            await self._file.punch(file_offset, self._block_bytes)
            plan.punched.add(block)
        plan.empty[block] = file_offset or await self._space.take(self._block_bytes)

    async def _commit(self, plan: _Plan) -> None:
        """Log the changes. The blocks' content must already be on the medium.

        Each change is one log entry, and is therefore atomic.
        """
        while file_offsets := dict(islice(plan.empty.items(), _BLOCKS_PER_ENTRY)):
            await self._tables.change(file_offsets)
            for number in file_offsets:
                del plan.empty[number]
        for number in list(plan.partial):
            await self._log_partial(plan.partial[number])
            del plan.partial[number]

    def _free_planned(self, plan: _Plan) -> None:
        """Free the space of planned changes that were not logged."""
        for block, file_offset in plan.empty.items():
            if block not in plan.punched:
                self._space.free(file_offset, self._block_bytes, clean=True)
        for partial in plan.partial.values():
            self._free_partial(partial)

    def _free_partial(self, block: _PartialBlock) -> None:
        if block.is_new:
            self._space.free(block.file_offset, self._block_bytes, clean=not block.is_dirty)

    # Blocks of a child

    async def _is_empty(self, block: int) -> bool:
        """Return whether an unallocated block is known to read as zeroes."""
        length = self._sectors_on_disk(block) * self._sector_bytes
        return await parent_is_zero(self._disk.parent, block * self._block_bytes, length)

    def _sectors_on_disk(self, block: int) -> int:
        """Return how many of the block's sectors are within the disk."""
        behind = self._tables.bat.geometry.disk_bytes - block * self._block_bytes
        return min(self._block_bytes, behind) // self._sector_bytes

    def _copied_sectors(self, request: _Request) -> tuple[int, int]:
        """Return the range of sectors [first, last) to copy for a partial write to a block."""
        unit = _COPY_ALIGNMENT_BYTES // self._sector_bytes
        first = request.start // _COPY_ALIGNMENT_BYTES * unit
        last = -(-request.end // _COPY_ALIGNMENT_BYTES) * unit
        return first, min(last, self._sectors_on_disk(request.block))

    async def _new_partial(self, block: int) -> _PartialBlock:
        """Allocate a block with no sectors present, and its chunk's bitmap if necessary."""
        file_offset = await self._space.take(self._block_bytes)
        partial = _PartialBlock(block, file_offset, 0, is_new=True)
        chunk = block // self._tables.bat.geometry.chunk_ratio
        try:
            if not self._tables.bitmaps.offsets[chunk]:
                await self._add_bitmap(chunk)
        except BaseException:
            self._free_partial(partial)
            raise
        return partial

    async def _add_bitmap(self, chunk: int) -> None:
        """Add an empty sector bitmap for the chunk.

        Its space is allocated immediately, because metadata changes must not fail for lack of
        space.
        """
        file_offset = await self._space.take(BITMAP_BYTES)
        try:
            await self._file.zero(file_offset, BITMAP_BYTES)
            await self._tables.change({}, {chunk: file_offset})
        except BaseException:
            self._space.free(file_offset, BITMAP_BYTES, clean=True)
            raise

    async def _own_bits(self, block: int) -> int:
        """Return the block's bits, which stay in memory until the caller's next `await`."""
        bitmaps, count = self._tables.bitmaps, self._block_sectors
        while not bitmaps.is_known(block, 0, count):
            await bitmaps.load(block, 0, count)
        return bitmaps.bits(block, 0, count)

    async def _copy_missing(self, block: _PartialBlock, first: int, last: int) -> None:
        """Copy the sectors of [first, last) that the child lacks from the parent."""
        sector = first
        for length, is_own in runs(block.own >> first, last - first):
            start, size = sector * self._sector_bytes, length * self._sector_bytes
            offset = block.number * self._block_bytes + start
            is_clean = block.is_new and await parent_is_zero(self._disk.parent, offset, size)
            if not is_own and not is_clean:
                block.is_dirty = True
                await self._copy_from_parent(offset, block.file_offset + start, size)
            sector += length
        block.own |= _mask(first, last)

    async def _copy_from_parent(self, offset: int, file_offset: int, length: int) -> None:
        buffer = memoryview(bytearray(min(length, _COPY_BYTES)))
        for at in range(0, length, len(buffer)):
            part = buffer[: min(len(buffer), length - at)]
            await read_parent(self._disk.parent, offset + at, part)
            if not self._file.write_now(file_offset + at, (part,)):
                await self._file.write(file_offset + at, (part,))

    async def _zero_missing(self, block: _PartialBlock, first: int, last: int) -> None:
        """Mark the sectors [first, last) as present, with zeroes as their content."""
        size, mask = self._sector_bytes, _mask(first, last)
        if not block.is_new and block.own & mask != mask:
            block.is_dirty = True
            await self._file.punch(block.file_offset + first * size, (last - first) * size)
        block.own |= mask

    async def _log_partial(self, block: _PartialBlock) -> None:
        """Log the block's present sectors, whose content is now on the medium."""
        full = _mask(0, self._sectors_on_disk(block.number))
        if block.own & full == full:
            await self._tables.change({block.number: block.file_offset})
            return
        changed = await self._own_bits(block.number) ^ block.own
        sectors: dict[int, bytes] = {}
        if changed:
            low, high = (changed & -changed).bit_length() - 1, changed.bit_length()
            bits = block.own >> low & _mask(0, high - low)
            sectors = self._tables.bitmaps.changed(block.number, low, high, bits)
        value = ~(block.file_offset | BlockState.PARTIALLY_PRESENT)
        await self._tables.change({block.number: value}, {}, sectors)

    # Freeing

    async def discard(self, blocks: Sequence[int]) -> None:
        """See `BlockImage._discard`."""
        state = BlockState.UNMAPPED if self._disk.parent is None else BlockState.ZERO
        tables, freed = self._tables, list[int]()
        try:
            async with self._disk.changing:
                left = iter(blocks)
                while part := tuple(islice(left, _BLOCKS_PER_ENTRY)):
                    for block in part:
                        if tables.blocks[block] == UNKNOWN:
                            await tables.load(block)
                    file_offsets = [offset_and_state(tables.blocks[block])[0] for block in part]
                    await tables.change(dict.fromkeys(part, ~int(state)))
                    freed += filter(None, file_offsets)
        finally:  # even after an error, for the blocks that were removed from the table
            await self._disk.in_use.wait(blocks)
            await self._space.release(freed, self._block_bytes)


def _mask(first: int, last: int) -> int:
    """Return an integer with the bits [first, last) set."""
    return (1 << (last - first)) - 1 << first
