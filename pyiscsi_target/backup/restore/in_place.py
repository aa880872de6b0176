"""Overwrites a disk with the content of a backup, or estimates the space that this takes.

Only the ranges that differ are changed, because after a snapshot, each of them takes new space. A
range that cannot be read counts as different.
"""

from collections.abc import AsyncIterator
from dataclasses import dataclass
from functools import partial

from ...disks.disk import ServedDisk
from ...disks.tracking.change_tracker import layers
from ...storage.base import BackingStore, Provisioning, StorageError, end_of
from ...storage.blocks.content import data_chunks, read_into
from ...storage.blocks.image import BlockImage
from ...storage.blocks.layout import Source
from ...storage.dirty_bitmap import BLOCK_BYTES
from ...storage.file.allocation import shared_bytes
from ...storage.flush_batch import FlushBatch
from ...storage.raw import RawStore
from ...storage.space import SpacePlan
from ...storage.vhdx.disk import VhdxDisk
from ...util.rounding import div_round_up
from ...util.threads import run_in_thread
from ..manifest import add_range

_COMPARED_BYTES = 4096  # the unit of comparison; a multiple of every block size
_EXTENTS = 1024  # the most extents to request in one query


@dataclass(frozen=True, slots=True)
class Room:
    """The free space that is available to a disk whose image is a file."""

    plan: SpacePlan
    # Whether the file is fully allocated. Some file systems still report its unwritten ranges as
    # holes.
    is_allocated: bool


class Estimate:
    """Adds up the space that overwriting a disk would take, without changing the disk.

    Call `write` and `zero` in ascending order. The result is a lower bound: it omits metadata, and
    blocks that a VHD or VHDX shares. Methods raise StorageError.
    """

    def __init__(self, store: BackingStore, room: Room | None) -> None:
        # The most extra space needed at any point. Zeroing frees space, so the net total may be
        # less.
        self.need_bytes = 0
        self._net_bytes = 0
        self._store = store
        self._raw = _raw_file_of(store)
        image = _top_image_of(store)
        self._is_preallocated = _is_preallocated(image, room)
        self._child: BlockImage | None = None  # the image, if it has a parent
        if image is not None and image.parent is not None:
            self._child = image
        self._dense_image: BlockImage | None = None  # the image, if it allocates whole blocks
        self._last_counted_block = -1  # so that each block of `_dense_image` is counted only once
        self.unit_bytes = BLOCK_BYTES
        """The most space that restoring one block of a backup can take."""
        if image is not None and not image.has_holes:
            self._dense_image = image
            self.unit_bytes = max(BLOCK_BYTES, image.block_bytes)

    async def write(self, offset: int, data: bytes) -> None:
        """Account for a block of the backup, which may lie beyond the end of the disk."""
        bytes_to_end = max(0, self._store.size_bytes - offset)
        inside = data[:bytes_to_end]
        self._add(len(data) - len(inside))
        if not inside:
            return
        for start, end in await _differences(self._store, offset, inside):
            growth_bytes = await self._growth(offset + start, offset + end)
            unshared_bytes = await self._shared(offset + start, offset + end)
            self._add(growth_bytes + unshared_bytes)

    async def zero(self, start: int, end: int) -> None:
        """Account for a range in which the backup has no data."""
        if self._dense_image is None:
            freed_bytes = await self._allocated(start, end)
            self._add(-freed_bytes)

    def _add(self, growth_bytes: int) -> None:
        self._net_bytes += growth_bytes
        self.need_bytes = max(self.need_bytes, self._net_bytes)

    async def _shared(self, start: int, end: int) -> int:
        """Return how much of a range a raw image shares with its snapshots."""
        if self._raw is None or (fd := self._raw.locked_fd) is None:
            return 0
        return await run_in_thread(partial(shared_bytes, fd, start, end))

    async def _growth(self, start: int, end: int) -> int:
        """Return how much the file grows if a range is written."""
        if self._is_preallocated:
            return 0
        if self._dense_image is not None:
            return await self._growth_in_blocks(self._dense_image.block_bytes, start, end)
        allocated_bytes = await self._allocated(start, end)
        return end - start - allocated_bytes

    async def _growth_in_blocks(self, block_bytes: int, start: int, end: int) -> int:
        """Return the size of the unallocated blocks in a range, except those counted earlier."""
        first_block = max(start // block_bytes, self._last_counted_block + 1)
        growth_bytes = 0
        for block in range(first_block, div_round_up(end, block_bytes)):
            block_start = block * block_bytes
            if not await self._allocated(block_start, block_start + block_bytes):
                growth_bytes += block_bytes
            self._last_counted_block = block
        return growth_bytes

    async def _allocated(self, start: int, end: int) -> int:
        """Return how much of a range has space in the file that receives the writes."""
        end = min(end, self._store.size_bytes)
        image = self._child or self._dense_image
        if image is None:
            return await self._mapped(start, end)
        total_bytes = 0
        async for offset, length, source in image.own_runs(start, end):
            if source is not Source.FILE:
                continue
            if self._dense_image is not None:
                total_bytes += length
            else:  # a zeroed range belongs to the child, but is a hole in its file
                total_bytes += await self._mapped(offset, offset + length)
        return total_bytes

    async def _mapped(self, start: int, end: int) -> int:
        """Return how much of a range the store does not report as deallocated."""
        total_bytes = 0
        while start < end:
            for extent in await self._store.extents(start, end - start, _EXTENTS):
                if extent.state is not Provisioning.DEALLOCATED:
                    total_bytes += extent.length_bytes
                start = end_of(extent)
        return total_bytes


class Overwriter(Estimate):
    """Overwrites a disk, and raises OUT_OF_SPACE before that would use the drive's reserve."""

    def __init__(self, disk: ServedDisk, store: BackingStore, room: Room | None) -> None:
        super().__init__(store, room)
        # If a thick disk has snapshots, its image is a differencing child. Deallocate there too,
        # because writing zeroes would make the child take the space.
        can_free = disk.unit.thin or store.capabilities.stays_thick
        self._may_deallocate = can_free and disk.config.kind != "fixed"
        self._space = room.plan if room else None
        self._floor: SpacePlan | None = None  # the limit for changes that should take no space
        self._unflushed = FlushBatch()
        self._unit = disk.unit

    async def write(self, offset: int, data: bytes) -> None:
        """Make the disk contain `data` at `offset`."""
        ranges = await _differences(self._store, offset, data)
        if not ranges:
            return
        await self._take_space(offset, ranges)
        for start, end in ranges:
            await self._store.write(offset + start, (data[start:end],))
            await self._count(offset + start, end - start)

    async def _count(self, offset: int, length: int) -> None:
        """Count a change, and flush if that fills the batch."""
        self._unflushed.add(offset, length)
        if self._unflushed.is_full:
            with self._unflushed.flushing():
                await self._unit.flush()

    async def zero(self, start: int, end: int) -> None:
        """Make a range read as zeroes."""
        zero = self._store.deallocate if self._may_deallocate else self._store.write_zeroes
        if not self._zeroing_may_take_space:
            await zero(start, end - start)  # zeroing all of it is faster than reading it first
            return
        async for run_start, run_end in self._nonzero_runs(start, end):
            await self._check_space()
            await zero(run_start, run_end - run_start)
            await self._count(run_start, run_end - run_start)  # the store may have written zeroes

    @property
    def _zeroing_may_take_space(self) -> bool:
        if self._child is not None:  # a differencing image needs space to hide its parent's data
            return True
        is_file = self._space is not None
        return is_file and not self._may_deallocate

    async def _nonzero_runs(self, start: int, end: int) -> AsyncIterator[tuple[int, int]]:
        """Yield the (start, end) of each run of nonzero data in a range.

        Adjacent runs are joined, so that an image can discard whole blocks.
        """
        run_start = run_end = start
        async for offset, length in data_chunks(self._store, start, end):
            if not await _differences(self._store, offset, bytes(length)):
                continue
            if offset != run_end:
                if run_start < run_end:
                    yield run_start, run_end
                run_start = offset
            run_end = offset + length
        if run_start < run_end:
            yield run_start, run_end

    async def _take_space(self, offset: int, ranges: list[tuple[int, int]]) -> None:
        """Check that the drive has room for writing these ranges, which start from `offset`."""
        if self._space is None:
            return
        growth_bytes = 0
        for start, end in ranges:
            growth_bytes += await self._growth(offset + start, offset + end)
        if growth_bytes:
            await self._space.take_async(growth_bytes)
        else:
            await self._check_space()

    async def _check_space(self) -> None:
        """Check the free space before a change that is not expected to grow the file.

        Such a change can still take space, for example if its blocks are shared with a reflink.
        """
        if self._space is None:
            return
        if self._floor is None:
            self._floor = await run_in_thread(partial(_floor_of, self._space))
        await run_in_thread(self._floor.check)


def _floor_of(space: SpacePlan) -> SpacePlan:
    """Return `space`, or a laxer plan if the drive is already below its reserve. Blocking."""
    if space.spare_bytes() > 0:
        return space
    return space.temporary()


def _raw_file_of(store: BackingStore) -> RawStore | None:
    for layer in layers(store):
        if isinstance(layer, RawStore):
            return layer
    return None


def _top_image_of(store: BackingStore) -> BlockImage | None:
    """Return the VHD or VHDX that receives the writes to a store."""
    for layer in layers(store):
        if isinstance(layer, BlockImage):
            return layer
    return None


def _is_preallocated(image: BlockImage | None, room: Room | None) -> bool:
    """Return whether the file of a disk already has the space for all of its data."""
    if room is None or not room.is_allocated:
        return False
    if image is None:  # a raw file
        return True
    # Check the VHDX's flag, because metadata can make even a dynamic image as large as its disk.
    return isinstance(image, VhdxDisk) and image.metadata.leave_block_allocated


async def _differences(store: BackingStore, offset: int, data: bytes) -> list[tuple[int, int]]:
    """Return the ranges of `data` that differ from the disk's content at `offset`.

    If the disk cannot be read there, all of `data` counts as different.
    """
    current = bytearray(len(data))
    try:
        await read_into(store, offset, memoryview(current))
    except StorageError:
        return [(0, len(data))]
    if current == data:
        return []
    ranges: list[tuple[int, int]] = []
    for start in range(0, len(data), _COMPARED_BYTES):
        end = min(start + _COMPARED_BYTES, len(data))
        if current[start:end] != data[start:end]:
            add_range(ranges, start, end)
    return ranges
