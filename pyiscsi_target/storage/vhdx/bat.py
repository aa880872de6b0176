"""The entries of the block allocation table, BAT ([MS-VHDX] section 2.5).

Payload blocks hold the disk's data. Each has an entry, and the entries of each chunk of blocks are
followed by one for the chunk's sector bitmap. In memory, a payload block's entry is a `BlockTable`
value: the file offset if the block is fully present, and otherwise `~entry`.
"""

import sys
from array import array
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import compress

from ..base import StorageError
from ..blocks.table import UNKNOWN, BlockTable
from .format import (
    BAT_ENTRY_BYTES,
    BAT_RESERVED_MASK,
    BAT_STATE_MASK,
    BITMAP_BYTES,
    BITMAP_SECTORS,
    FILE_BYTES_MAX,
    HEADER_SECTION_BYTES,
    LOG_SECTOR_BYTES,
    BlockState,
    damaged,
)
from .metadata import Span
from .space import SpaceMap

ENTRIES_PER_SECTOR = LOG_SECTOR_BYTES // BAT_ENTRY_BYTES
NOT_PRESENT = ~int(BlockState.NOT_PRESENT)  # the `BlockTable` value of a block that is not present
_WITH_SPACE = frozenset({BlockState.FULLY_PRESENT, BlockState.PARTIALLY_PRESENT})
# A block in one of these states keeps its space in the file if its entry has an offset.
_KEEPS_SPACE = frozenset({BlockState.UNDEFINED, BlockState.UNMAPPED})


@dataclass(frozen=True, slots=True)
class Geometry:
    """The dimensions that follow from the disk, block and sector sizes (sections 2.4 and 2.5)."""

    disk_bytes: int
    block_bytes: int
    sector_bytes: int
    has_parent: bool

    @property
    def chunk_ratio(self) -> int:
        """The number of payload blocks in a chunk, which share one sector bitmap block."""
        return BITMAP_SECTORS * self.sector_bytes // self.block_bytes

    @property
    def block_count(self) -> int:
        """The number of payload blocks."""
        return -(-self.disk_bytes // self.block_bytes)

    @property
    def chunk_count(self) -> int:
        """The number of chunks, each of which can have a sector bitmap block."""
        return -(-self.block_count // self.chunk_ratio)

    @property
    def entry_count(self) -> int:
        """The number of BAT entries. Only a child has one for the last chunk's bitmap."""
        if self.has_parent:
            return self.bitmap_index(self.chunk_count - 1) + 1
        return self.index(self.block_count - 1) + 1

    def index(self, block: int) -> int:
        """Return the index of a payload block's entry."""
        return block + block // self.chunk_ratio

    def bitmap_index(self, chunk: int) -> int:
        """Return the index of the entry of a chunk's sector bitmap block."""
        return chunk * (self.chunk_ratio + 1) + self.chunk_ratio

    @property
    def block_sectors(self) -> int:
        """The number of sectors in a payload block, and of its bits in the sector bitmap."""
        return self.block_bytes // self.sector_bytes

    def sectors_in(self, block: int) -> int:
        """Return how many of the block's sectors are within the disk."""
        remaining = self.disk_bytes - block * self.block_bytes
        return min(self.block_bytes, remaining) // self.sector_bytes


class Bat:
    """Locates, validates and decodes the entries of the BAT."""

    def __init__(self, name: str, region: Span, geometry: Geometry, file_bytes: int) -> None:
        self.region = region
        self.geometry = geometry
        self._name = name
        self._file_bytes = file_bytes
        self._ratio = geometry.chunk_ratio
        # The last block may be short, because QEMU ends a fixed file where the disk ends.
        self._last = geometry.index(geometry.block_count - 1)
        self._last_bytes = (geometry.disk_bytes - 1) % geometry.block_bytes + 1
        if geometry.entry_count * BAT_ENTRY_BYTES > region.length:
            message = (
                f"Length {region.length} has no room for the {geometry.entry_count} entries"
                f" of a disk of {geometry.disk_bytes} bytes"
            )
            raise damaged(name, "BAT region", region.start, message)

    def offset(self, index: int) -> int:
        """Return the file offset of an entry."""
        return self.region.start + index * BAT_ENTRY_BYTES

    def damaged(self, index: int, what: str) -> StorageError:
        """Return the error for an invalid entry."""
        is_bitmap = index % (self._ratio + 1) == self._ratio
        group = index // (self._ratio + 1)
        block = f"sector bitmap {group}" if is_bitmap else f"payload block {index - group}"
        return damaged(self._name, f"BAT entry {index} ({block})", self.offset(index), what)

    def payload(self, index: int, entry: int) -> int:
        """Return the `BlockTable` value of a payload block's entry. Raises StorageError."""
        state = entry & BAT_STATE_MASK
        offset = entry & ~(BAT_STATE_MASK | BAT_RESERVED_MASK)
        length = self._last_bytes if index == self._last else self.geometry.block_bytes
        if state == BlockState.FULLY_PRESENT:
            self._require_valid_offset(index, entry, offset, length)
            return offset
        if state == BlockState.PARTIALLY_PRESENT:
            if not self.geometry.has_parent:
                raise self.damaged(index, "PARTIALLY_PRESENT in a disk without parent")
            self._require_valid_offset(index, entry, offset, length)
            return ~entry
        if state == BlockState.UNMAPPED_EARLY:
            state = BlockState.UNMAPPED
        elif state not in BlockState._value2member_map_:
            raise self.damaged(index, f"there is no state {state}")
        if state in _KEEPS_SPACE and self._is_valid_offset(entry, offset, length):
            return ~(offset | state)
        return ~state

    def bitmap(self, index: int, entry: int) -> int:
        """Return the file offset of a sector bitmap block, or 0. Raises StorageError."""
        state = entry & BAT_STATE_MASK
        offset = entry & ~(BAT_STATE_MASK | BAT_RESERVED_MASK)
        if state == BlockState.NOT_PRESENT:
            return 0
        if state != BlockState.FULLY_PRESENT:
            raise self.damaged(index, f"there is no state {state} of sector bitmaps")
        if not self.geometry.has_parent:
            raise self.damaged(index, "a sector bitmap in a disk without parent")
        self._require_valid_offset(index, entry, offset, BITMAP_BYTES)
        return offset

    def _is_valid_offset(self, entry: int, offset: int, length: int) -> bool:
        return (
            not entry & BAT_RESERVED_MASK
            and offset >= HEADER_SECTION_BYTES
            and offset + length <= min(self._file_bytes, FILE_BYTES_MAX)
        )

    def _require_valid_offset(self, index: int, entry: int, offset: int, length: int) -> None:
        if entry & BAT_RESERVED_MASK:
            raise self.damaged(index, f"reserved bits are set in {entry:#018x}")
        if not self._is_valid_offset(entry, offset, length):
            message = f"bytes {offset} to {offset + length} are in the headers or not in the file"
            if offset + length > self._file_bytes:
                message += f"; it has {self._file_bytes} bytes: it may have been truncated"
            raise self.damaged(index, message)

    def scan(
        self, entries: array[int], first: int, space: SpaceMap
    ) -> Iterator[tuple[int, bool, int]]:
        """Yield (block or chunk, is a chunk, value) for each nonzero entry, in order.

        `first` is the index of the first entry. The space of blocks and bitmaps is claimed. Raises
        StorageError if an entry is damaged or its space is already in use.
        """
        group = self._ratio + 1
        for index, entry in compress(enumerate(entries, first), entries):
            if index >= self.geometry.entry_count:
                continue
            chunk, within = divmod(index, group)
            if within == self._ratio:
                value = self.bitmap(index, entry)
                if value:
                    self._claim(index, value, BITMAP_BYTES, space)
                yield chunk, True, value
                continue
            if index - chunk >= self.geometry.block_count:
                continue  # an unused entry between the last block and the last bitmap
            value = self.payload(index, entry)
            offset, state = offset_and_state(value)
            if offset and state in _WITH_SPACE:
                self._claim(index, offset, self.geometry.block_bytes, space)
            elif offset and not space.claim(offset, self.geometry.block_bytes):
                value = ~state  # another block uses this space, so drop the stale offset
            yield index - chunk, False, value

    def _claim(self, index: int, offset: int, length: int, space: SpaceMap) -> None:
        if not space.claim(offset, length):
            message = f"bytes {offset} to {offset + length} overlap something else"
            raise self.damaged(index, message)

    def sector(self, number: int, table: BlockTable, bitmaps: array[int]) -> bytearray:
        """Build a log sector of the BAT from the entries in memory."""
        entries = array("Q", bytes(LOG_SECTOR_BYTES))
        first = number * ENTRIES_PER_SECTOR
        last = min(first + ENTRIES_PER_SECTOR, self.geometry.entry_count)
        for index in range(first, last):
            chunk, within = divmod(index, self._ratio + 1)
            if within == self._ratio:
                offset = bitmaps[chunk]
                entries[index - first] = offset | BlockState.FULLY_PRESENT if offset else 0
            elif index - chunk < len(table):
                # This is a payload block's entry. The unused entries between the last block and the
                # last bitmap stay 0.
                value = table[index - chunk]
                assert value != UNKNOWN
                entries[index - first] = raw_entry(value)
        if sys.byteorder == "big":
            entries.byteswap()
        return bytearray(entries.tobytes())


def raw_entry(value: int) -> int:
    """Return the BAT entry for a `BlockTable` value."""
    return value | BlockState.FULLY_PRESENT if value > 0 else ~value


def offset_and_state(value: int) -> tuple[int, int]:
    """Return (file offset or 0, state) for a `BlockTable` value."""
    entry = raw_entry(value)
    return entry & ~(BAT_STATE_MASK | BAT_RESERVED_MASK), entry & BAT_STATE_MASK


def parse_entries(data: bytes | bytearray) -> array[int]:
    """Decode a part of the BAT into its entries."""
    entries = array("Q", bytes(data))
    if sys.byteorder == "big":
        entries.byteswap()
    return entries
