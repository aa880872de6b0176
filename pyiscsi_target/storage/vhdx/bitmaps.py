"""The sector bitmaps, which show which sectors of a child's blocks are present (section 2.4)."""

from array import array
from collections import OrderedDict
from collections.abc import Iterator, Mapping

from ..blocks.image_file import ImageFile
from .bat import Geometry
from .format import LOG_SECTOR_BYTES

# The most log sectors to cache (16 MiB), in addition to the pinned ones.
_SECTORS_MAX = 4096
_PINNED_MAX = 1024
_READ_BYTES = 8 * LOG_SECTOR_BYTES  # reading this much takes hardly longer than one sector
# All caches share one object for empty sectors. This saves memory, because each snapshot has a
# cache, and often most of its sectors are empty.
_EMPTY_SECTOR = bytes(LOG_SECTOR_BYTES)


class SectorBitmaps:
    """The bitmaps of a file, which are loaded on demand and cached as log sectors.

    Bits are passed as integers in which bit 0 is the first requested sector. `offsets` has the file
    offset of each chunk's bitmap, or 0.

    The oldest sectors are evicted first. One that has been logged is pinned, because the file has
    its previous content until the log is applied.
    """

    def __init__(self, file: ImageFile, geometry: Geometry, offsets: array[int]) -> None:
        self.offsets = offsets
        self._file = file
        self._ratio = geometry.chunk_ratio
        self._block_bytes = geometry.block_sectors // 8
        self._sectors = OrderedDict[int, bytes]()
        self._pinned: set[int] = set()
        self._unpin_count = 0

    def _bitmap_offset(self, block: int) -> int:
        chunk, within = divmod(block, self._ratio)
        return self.offsets[chunk] + within * self._block_bytes

    def _range(self, block: int) -> range:
        """Return the file offsets of the log sectors that hold the block's bits."""
        start = self._bitmap_offset(block)
        return range(start & -LOG_SECTOR_BYTES, start + self._block_bytes, LOG_SECTOR_BYTES)

    def load_now(self, block: int) -> bool:
        """Like `load`, but return False if that could block."""
        self._evict()
        for offset in self._range(block):
            if offset not in self._sectors:
                data = memoryview(bytearray(_READ_BYTES))
                if not self._file.read_now(offset & -_READ_BYTES, data):
                    return False
                self._add(offset & -_READ_BYTES, data)
        return True

    async def load(self, block: int) -> None:
        """Load the block's bits, which may be evicted again at any time. Raises StorageError."""
        if self.load_now(block):
            return
        for offset in self._range(block):
            if offset not in self._sectors:
                await self._read(offset & -_READ_BYTES)

    async def _read(self, offset: int) -> None:
        data = memoryview(bytearray(_READ_BYTES))
        unpin_count = self._unpin_count
        await self._file.read(offset, data)
        # If sectors were unpinned during the read, a newer version of this data may
        # have been evicted.
        if unpin_count == self._unpin_count:
            self._add(offset, data)

    def _add(self, offset: int, data: memoryview) -> None:
        for at in range(0, len(data), LOG_SECTOR_BYTES):
            if offset + at not in self._sectors:
                sector = bytes(data[at : at + LOG_SECTOR_BYTES])
                if sector == _EMPTY_SECTOR:
                    sector = _EMPTY_SECTOR
                self._sectors[offset + at] = sector

    def _evict(self) -> None:
        while len(self._sectors) > _SECTORS_MAX + len(self._pinned):
            offset, sector = self._sectors.popitem(last=False)
            if offset in self._pinned:
                self._sectors[offset] = sector

    def bits(self, block: int, first: int, last: int) -> int | None:
        """Return the block's bits [first, last), or None if they are not in memory."""
        file_offset = self._bitmap_offset(block)
        start, end = file_offset + (first >> 3), file_offset + (last + 7 >> 3)
        at = start & -LOG_SECTOR_BYTES
        try:
            data = self._sectors[at][start - at : end - at]
            while (at := at + LOG_SECTOR_BYTES) < end:
                data += self._sectors[at][: end - at]
        except KeyError:
            return None
        return int.from_bytes(data, "little") >> (first & 7) & (1 << (last - first)) - 1

    def patch(self, changed: dict[int, bytes], block: int, bits: int) -> None:
        """Replace all bits of a loaded block in `changed`, which maps offsets to log sectors.

        A sector that must change and is not in `changed` yet is added from the cache. Log those
        sectors, then call `store`.
        """
        start, data = self._bitmap_offset(block), bits.to_bytes(self._block_bytes, "little")
        for at in self._range(block):
            old, within = changed.get(at) or self._sectors[at], max(0, start - at)
            part = data[max(0, at - start) :][:LOG_SECTOR_BYTES]
            if not old.startswith(part, within):
                changed[at] = old[:within] + part + old[within + len(part) :]

    def store(self, sectors: Mapping[int, bytes]) -> None:
        """Update the cache with sectors that have been logged, and pin them."""
        self._sectors.update(sectors)
        self._pinned.update(sectors)

    @property
    def is_full(self) -> bool:
        """Whether too many sectors are pinned."""
        return len(self._pinned) > _PINNED_MAX

    def unpin(self) -> None:
        """Allow all sectors to be evicted if too many are pinned. The log must be fully applied."""
        if self.is_full:
            self._pinned.clear()
            self._unpin_count += 1
            self._evict()


def mask(first: int, last: int) -> int:
    """Return an integer with the bits [first, last) set."""
    return (1 << (last - first)) - 1 << first


def runs(bits: int, count: int) -> Iterator[tuple[int, bool]]:
    """Yield (length, is set) for each run of equal bits among the first `count`."""
    while count:
        is_set = bool(bits & 1)
        odd = ~bits if is_set else bits
        length = (odd & -odd).bit_length() - 1 if odd else count
        length = min(length, count)
        yield length, is_set
        bits >>= length
        count -= length
