"""Overwrites a disk with the content of a backup, or estimates the space that this takes.

Only the ranges that differ are changed, because after a snapshot, each of them takes new space. A
range that cannot be read counts as different.
"""

from collections.abc import AsyncIterator
from dataclasses import dataclass
from functools import partial

from ...disks.change_tracker import layers
from ...disks.disk import ServedDisk
from ...storage.base import BackingStore, Provisioning, StorageError, end_of
from ...storage.blocks.content import data_chunks, read_into
from ...storage.blocks.image import BlockImage
from ...storage.blocks.layout import Source
from ...storage.dirty_bitmap import BLOCK_BYTES
from ...storage.file.allocation import shared_bytes
from ...storage.raw import RawStore
from ...storage.space import SpacePlan
from ...storage.vhdx.disk import VhdxDisk
from ...util.threads import run_in_thread

_COMPARED_BYTES = 4096  # a multiple of every block size
_EXTENTS = 1024  # per query


@dataclass(frozen=True, slots=True)
class Room:
    """The space for a disk that is a file."""

    plan: SpacePlan
    is_allocated: bool  # completely, although some file systems report unwritten ranges as holes


class Estimate:
    """Adds up the space that `write` and `zero` would take, if called in ascending order.

    The result is a lower bound: it omits metadata, and blocks that a VHD or VHDX shares.
    Methods raise StorageError.
    """

    def __init__(self, store: BackingStore, room: Room | None) -> None:
        self.need_bytes = 0  # the peak, because space is also freed on the way
        self._store, self._net_bytes, self._last_unit = store, 0, -1
        image = next((layer for layer in layers(store) if isinstance(layer, BlockImage)), None)
        # The metadata of a dynamic image can make its file as large as the disk.
        is_fixed = isinstance(image, VhdxDisk) and image.metadata.leave_block_allocated
        self._is_allocated = room is not None and room.is_allocated and (image is None or is_fixed)
        self._raw = next((layer for layer in layers(store) if isinstance(layer, RawStore)), None)
        self._child = image if image and image.parent else None
        self._image = image if image and not image.has_holes else None  # allocates whole blocks
        self.unit_bytes = max(BLOCK_BYTES, self._image.block_bytes if self._image else 0)
        """The most that one block of a backup can take."""

    async def write(self, offset: int, data: bytes) -> None:
        """Account for a block of the backup, which may lie beyond the end of the disk."""
        inside = max(0, min(len(data), self._store.size_bytes - offset))
        self._add(len(data) - inside)
        for start, end in await _differences(self._store, offset, data[:inside]) if inside else ():
            first, last = offset + start, offset + end
            self._add(await self._growth(first, last) + await self._shared(first, last))

    async def zero(self, start: int, end: int) -> None:
        """Account for a range in which the backup has no data."""
        if self._image is None:
            self._add(-await self._allocated(start, end))

    def _add(self, growth_bytes: int) -> None:
        self._net_bytes += growth_bytes
        self.need_bytes = max(self.need_bytes, self._net_bytes)

    async def _shared(self, start: int, end: int) -> int:
        """Return how much of a range a raw image shares with its snapshots."""
        if self._raw is None or (fd := self._raw.locked_fd) is None:
            return 0
        return await run_in_thread(partial(shared_bytes, fd, start, end))

    async def _growth(self, start: int, end: int) -> int:
        if self._is_allocated:
            return 0
        if self._image is None:
            return end - start - await self._allocated(start, end)
        size, growth = self._image.block_bytes, 0
        for unit in range(max(start // size, self._last_unit + 1), -(-end // size)):
            growth += 0 if await self._allocated(unit * size, (unit + 1) * size) else size
            self._last_unit = unit
        return growth

    async def _allocated(self, start: int, end: int) -> int:
        """Return how much of a range has space in the file that receives the writes."""
        end, total = min(end, self._store.size_bytes), 0
        if (image := self._child or self._image) is None:
            return await self._mapped(start, end)
        async for first, length, source in image.own_runs(start, end):
            if source is Source.FILE:  # with holes, a zeroed range belongs to it but has no space
                total += length if self._image else await self._mapped(first, first + length)
        return total

    async def _mapped(self, start: int, end: int) -> int:
        total = 0
        while start < end:
            for extent in await self._store.extents(start, end - start, _EXTENTS):
                total += extent.length_bytes * (extent.state is not Provisioning.DEALLOCATED)
                start = end_of(extent)
        return total


class Overwriter(Estimate):
    """Makes the changes, and raises OUT_OF_SPACE before they take the reserve."""

    def __init__(self, disk: ServedDisk, store: BackingStore, room: Room | None) -> None:
        super().__init__(store, room)
        can_free = disk.unit.thin or store.capabilities.stays_thick  # zeroes would fill a child
        self._is_thin = can_free and disk.config.kind != "fixed"
        self._space = room.plan if room else None
        self._floor: SpacePlan | None = None

    async def write(self, offset: int, data: bytes) -> None:
        """Make the disk contain `data` at `offset`."""
        if not (ranges := await _differences(self._store, offset, data)):
            return
        if self._space is not None:
            growth = [await self._growth(offset + start, offset + end) for start, end in ranges]
            await (self._space.take_async(sum(growth)) if any(growth) else self._watch())
        for start, end in ranges:
            await self._store.write(offset + start, (data[start:end],))

    async def zero(self, start: int, end: int) -> None:
        """Make a range read as zeroes."""
        zero = self._store.deallocate if self._is_thin else self._store.write_zeroes
        if self._child is None and (self._is_thin or self._space is None):
            await zero(start, end - start)  # takes no space, and is faster than reading
            return
        async for first, last in self._nonzero_runs(start, end):
            await self._watch()
            await zero(first, last - first)

    async def _nonzero_runs(self, start: int, end: int) -> AsyncIterator[tuple[int, int]]:
        """Yield long runs, so that an image can discard whole blocks."""
        first = last = start
        async for offset, length in data_chunks(self._store, start, end):
            if await _differences(self._store, offset, bytes(length)):
                if offset != last:
                    if first < last:
                        yield first, last
                    first = offset
                last = offset + length
        if first < last:
            yield first, last

    async def _watch(self) -> None:
        """Check the space before a change that should take none, but may if blocks are shared.

        Such changes are allowed on a drive that was already below its reserve.
        """
        if (space := self._space) is not None:
            self._floor = self._floor or await run_in_thread(
                lambda: space if space.spare_bytes() > 0 else space.temporary()
            )
            await run_in_thread(self._floor.check)


async def _differences(store: BackingStore, offset: int, data: bytes) -> list[tuple[int, int]]:
    """Return the ranges of `data` that the disk lacks at `offset`, or all if it is unreadable."""
    current = bytearray(len(data))
    try:
        await read_into(store, offset, memoryview(current))
    except StorageError:
        return [(0, len(data))]
    ranges: list[tuple[int, int]] = []
    for start in range(0, len(data), _COMPARED_BYTES) if current != data else ():
        end = min(start + _COMPARED_BYTES, len(data))
        if current[start:end] != data[start:end]:
            ranges.append((ranges.pop()[0] if ranges and ranges[-1][1] == start else start, end))
    return ranges
