"""The metadata of an open dynamic or differencing VHD: BAT, sector bitmaps and free space.

See VHD 1.0, "Block Allocation Table and Data Blocks". New bitmaps of dynamic disks are all ones, as
QEMU's are. Bitmaps written by other tools are respected: a sector whose bit is clear reads as
zeroes. Parents and write ordering are left to `allocation`.
"""

import asyncio
import struct
from array import array
from collections import OrderedDict
from collections.abc import Iterator
from dataclasses import replace

from ...util.rounding import round_up
from ..blocks.image_file import ImageFile
from ..blocks.layout import Piece, Source
from ..blocks.table import UNKNOWN, BlockTable
from .format import SECTOR, UNUSED, DiskType, Footer, bitmap_bytes
from .layout import Layout, free_offsets
from .space import Space

# Values in `Tables.blocks`. An absent block is not in the file.
ABSENT = -1
PARTIAL = -2  # the block's bitmap shows which sectors are in the file
_BITMAP_MEMORY_BYTES = 16 << 20
# Limits the search for the end of a run of absent blocks, because callers may repeat that search
# for every block of the run.
_SEARCHED_BLOCKS_MAX = 64


class Tables:
    """The metadata of an open file.

    `blocks` has a value for each block: the file offset of its data if the file has all its
    sectors, and otherwise `ABSENT`, `PARTIAL` or `UNKNOWN`. `disk_bytes` is the size of the disk.
    Only one task at a time may make changes.
    """

    def __init__(self, file: ImageFile, layout: Layout, known: Tables | None = None) -> None:
        """Build the tables, reusing `known`, those from when the file was last closed.

        Pass `known` only if `layout` shares its BAT.
        """
        assert layout.footer_offset is not None or file.read_only
        self.file = file
        self.layout = layout
        self.disk_bytes = layout.size_bytes
        self.block_bytes = layout.header.block_size
        self.bitmap_bytes = bitmap_bytes(self.block_bytes)
        has_parent = layout.footer.disk_type == DiskType.DIFFERENCING
        # Where the content of sectors that are not in the file comes from.
        self._absent = Source.PARENT if has_parent else Source.ZEROES
        # A counter that is incremented before and after each change, and its last flushed value.
        self._changes = 0
        self._durable_changes = 0
        self._entries: array[int] = layout.table
        self._bitmaps: OrderedDict[int, bytearray] = OrderedDict()
        self._bitmaps_max = max(8, _BITMAP_MEMORY_BYTES // self.bitmap_bytes)
        end = layout.footer_offset or 0
        self._gaps: list[int] | None = None  # the cached result of `find_free_slots`
        # The BAT entry of the last block in the file, or None if it must be searched for.
        self._last_entry: int | None = None
        if known is not None and (known.disk_bytes, known.footer) == (
            self.disk_bytes,
            layout.footer,
        ):
            self.blocks: BlockTable = known.blocks
            free, missing = known.space.unused()
            self._gaps = known._gaps if known.file.read_only else free
            self._last_entry = known._last_entry
        else:
            self.blocks, missing = self._find_blocks()
        self.space: Space = Space(
            file,
            layout.footer,
            end,
            block_bytes=self.block_bytes,
            bitmap_bytes=self.bitmap_bytes,
            free=[] if file.read_only else self.find_free_slots(),
            missing=missing,
        )
        self._gaps = None

    def _find_blocks(self) -> tuple[BlockTable, int]:
        """Return `blocks`, and the number of unallocated blocks within the disk."""
        blocks, missing, last = BlockTable(len(self._entries), ABSENT), 0, 0
        shift = self.block_bytes.bit_length() - 1
        for block, entry in enumerate(self._entries):
            if entry != UNUSED:
                blocks[block], last = UNKNOWN, max(last, entry)
            elif (block << shift) < self.disk_bytes:
                missing += 1
        self._last_entry = last
        return blocks, missing

    def find_free_slots(self) -> list[int]:
        """Return the data offsets of the unused block slots. The file must be unchanged.

        The result is cached, so that reopening the file for writing need not search again.
        """
        if self._gaps is None:
            self._gaps = free_offsets(self.layout, self.layout.footer_offset or 0)
        return self._gaps

    def used_end_bytes(self) -> int:
        """Return where the file's used space ends, searching the BAT only when necessary.

        That is the case after the last block has been freed or moved.
        """
        if self._last_entry is None:
            self._last_entry = self.layout.last_entry()
        return self.layout.used_end_bytes(self._last_entry)

    @property
    def footer(self) -> Footer:
        return self.space.footer

    # Lookups

    def blocks_in_file(self) -> list[int]:
        """Return all allocated blocks, including any beyond the end of the disk."""
        return [block for block, entry in enumerate(self._entries) if entry != UNUSED]

    def block_count(self) -> int:
        """Return the number of allocated blocks."""
        return len(self._entries) - self._entries.count(UNUSED)

    def is_in_file(self, block: int) -> bool:
        return self._entries[block] != UNUSED

    def data_offset(self, block: int) -> int:
        """Return the file offset of an allocated block's data."""
        return self._entries[block] * SECTOR + self.bitmap_bytes

    def sectors(self, block: int) -> int:
        """Return how many of the block's sectors are within the disk."""
        return min(self.block_bytes, self.disk_bytes - block * self.block_bytes) // SECTOR

    def pieces(self, block: int, start: int, end: int) -> list[Piece] | None:
        """Return the sources of bytes [start, end) of the block, or None if it needs `load`."""
        state = self.blocks[block]
        if state == ABSENT:
            return [Piece(end - start, self._absent)]
        if state > 0:
            return [Piece(end - start, Source.FILE, state + start)]
        bitmap = self._bitmaps.get(block)
        if bitmap is None:
            return None
        file_offset = self.data_offset(block)
        pieces: list[Piece] = []
        for is_set, first, stop in runs(bitmap, start // SECTOR, -(-end // SECTOR)):
            low, high = max(start, first * SECTOR), min(end, stop * SECTOR)
            source, at = (Source.FILE, file_offset + low) if is_set else (self._absent, 0)
            pieces.append(Piece(high - low, source, at))
        return pieces

    def offset_if_present(self, block: int, first: int, end: int) -> int:
        """Return the block's file offset if sectors [first, end) are in the file, or else 0."""
        if self.blocks[block] > 0:
            return self.blocks[block]
        bitmap = self._bitmaps.get(block)
        if bitmap is None or clear_runs(bitmap, first, end):
            return 0
        return self.data_offset(block)

    def run_without_space(self, block: int) -> int:
        """Return how many consecutive blocks, starting at this one, are known to be unallocated."""
        count = self.blocks.filler_run(block)
        if not count:
            end = min(block + _SEARCHED_BLOCKS_MAX, len(self.blocks))
            while block + count < end and self.blocks[block + count] == ABSENT:
                count += 1
        return count

    # Bitmaps

    async def load(self, block: int, changing: asyncio.Lock) -> None:
        """Load the block's bitmap. Raises StorageError.

        `changing` is the lock that protects changes to the tables.
        """
        changes = self._changes
        bitmap = await self.read_bitmap(block)
        # The tables changed during the read, so the bitmap may be outdated.
        if changes != self._changes:
            async with changing:
                await self._load_unchanged(block)
        elif self._is_unknown(block):
            self._remember(block, bitmap)

    async def _load_unchanged(self, block: int) -> None:
        """Load the block's bitmap. Unlike with `load`, the caller must exclude changes."""
        if self._is_unknown(block):
            self._remember(block, await self.read_bitmap(block))

    def _is_unknown(self, block: int) -> bool:
        state = self.blocks[block]
        return state == UNKNOWN or (state == PARTIAL and block not in self._bitmaps)

    async def read_bitmap(self, block: int) -> bytearray:
        """Read the bitmap of an allocated block. Raises StorageError."""
        bitmap = bytearray(self.bitmap_bytes)
        into, offset = memoryview(bitmap), self._entries[block] * SECTOR
        if not self.file.read_now(offset, into):
            await self.file.read(offset, into)
        return bitmap

    def _remember(self, block: int, bitmap: bytearray) -> None:
        """Update `blocks` from the block's bitmap, and keep the bitmap if it has gaps."""
        if clear_runs(bitmap, 0, self.sectors(block)):
            self.blocks[block] = PARTIAL
            self._bitmaps[block] = bitmap
            self._bitmaps.move_to_end(block)
            if len(self._bitmaps) > self._bitmaps_max:
                self._bitmaps.popitem(last=False)
        else:
            self._bitmaps.pop(block, None)
            self.blocks[block] = self.data_offset(block)

    def forget(self, block: int) -> None:
        """Force a reload of the block's bitmap, because more of it is now within the disk."""
        if self.blocks[block] > UNKNOWN:
            self.blocks[block] = UNKNOWN

    # Changes

    async def bitmap_to_change(self, block: int) -> bytearray:
        """Return a copy of an allocated block's bitmap. Raises StorageError."""
        await self._load_unchanged(block)
        known = self._bitmaps.get(block)
        return bytearray(known) if known else self._all_set()

    def _all_set(self) -> bytearray:
        return bytearray(b"\xff" * self.bitmap_bytes)

    async def write_bitmap(self, block: int, file_offset: int, bitmap: bytearray) -> bytearray:
        """Write the bitmap of the block at this file offset, and return it as written.

        Call `changed` once all of the block's metadata is written. Raises StorageError.
        """
        if not clear_runs(bitmap, 0, self.sectors(block)):
            bitmap = self._all_set()
        self._changes += 1
        await self._write(file_offset - self.bitmap_bytes, bitmap)
        return bitmap

    async def write_entry(self, block: int, file_offset: int | None) -> None:
        """Write the block's BAT entry. None marks the block as unallocated.

        Raises StorageError.
        """
        entry = UNUSED if file_offset is None else (file_offset - self.bitmap_bytes) // SECTOR
        self._changes += 1
        await self._write(self.layout.header.table_offset + block * 4, struct.pack(">I", entry))
        if self._entries[block] == self._last_entry:
            self._last_entry = None
        elif entry != UNUSED and self._last_entry is not None:
            self._last_entry = max(self._last_entry, entry)
        self._entries[block] = entry

    async def _write(self, offset: int, data: bytes | bytearray) -> None:
        if not self.file.write_now(offset, (data,)):
            await self.file.write(offset, (data,))

    def changed(self, block: int, bitmap: bytearray) -> None:
        """Record that the block now has this bitmap in the file."""
        self._changes += 1  # a flush that began meanwhile may not include the change
        self._remember(block, bitmap)

    async def remove(self, block: int) -> int:
        """Remove the block from the BAT, and return its file offset, which may still be in use.

        Raises StorageError.
        """
        file_offset = self.data_offset(block)
        await self.write_entry(block, None)
        self._changes += 1  # a flush that began meanwhile may not include the change
        self.blocks[block] = ABSENT
        self._bitmaps.pop(block, None)
        return file_offset

    async def move_table(self, entries: int) -> None:
        """Write a longer BAT at the end of the file, and then its offset to the header.

        Raises StorageError.
        """
        per_sector = SECTOR // 4
        entries = round_up(entries, per_sector)
        longer = self._entries + array("I", [UNUSED]) * (entries - len(self._entries))
        at = await self.space.insert(struct.pack(f">{entries}I", *longer))
        header = replace(self.layout.header, table_offset=at, max_table_entries=entries)
        # Only the first sector has changed.
        await self.file.write(self.footer.data_offset, (header.pack()[:SECTOR],))
        await self.file.flush()
        self.layout.header = header
        self.layout.metadata += ((at, at + entries * 4),)
        self._entries.extend(longer[len(self._entries) :])
        self.blocks.resize(entries)

    async def put_table(self, at: int, entries: int) -> None:
        """Write the first entries of the BAT to unused space, and then that offset to the header.

        The remaining entries must be unused. Raises StorageError.
        """
        await self.file.write(at, (struct.pack(f">{entries}I", *self._entries[:entries]),))
        await self.file.flush()
        old = self.layout.header.table_offset
        header = replace(self.layout.header, table_offset=at, max_table_entries=entries)
        await self.file.write(self.footer.data_offset, (header.pack()[:SECTOR],))
        await self.file.flush()
        self.layout.header = header
        kept = tuple(extent for extent in self.layout.metadata if extent[0] != old)
        self.layout.metadata = (*kept, (at, at + entries * 4))
        del self._entries[entries:]
        self.blocks.resize(entries)

    async def flush(self) -> None:
        """Flush the file. Raises StorageError."""
        changes = self._changes
        await self.file.flush()
        self._durable_changes = max(self._durable_changes, changes)

    @property
    def is_durable(self) -> bool:
        """Whether all changes are on the medium."""
        return self._durable_changes == self._changes


# Sector bitmaps: one bit for each sector of a block, the most significant bit first


def runs(bitmap: bytes | bytearray, first: int, end: int) -> Iterator[tuple[bool, int, int]]:
    """Yield (is set, first, end) for each run of equal bits among sectors [first, end).

    The bits are converted to a string of binary digits, because searching that is fast.
    """
    low = first // 8
    part = bitmap[low : -(-end // 8)]
    digits = f"{int.from_bytes(part):0{len(part) * 8}b}"
    position, stop = first - low * 8, end - low * 8
    while position < stop:
        is_set = digits[position] == "1"
        found = digits.find("0" if is_set else "1", position, stop)
        run_end = stop if found < 0 else found
        yield is_set, position + low * 8, run_end + low * 8
        position = run_end


def clear_runs(bitmap: bytes | bytearray, first: int, end: int) -> list[tuple[int, int]]:
    """Return the runs of sectors whose bits are clear."""
    return [(start, stop) for is_set, start, stop in runs(bitmap, first, end) if not is_set]


def set_run(bitmap: bytearray, first: int, end: int) -> None:
    """Set the bits of the sectors [first, end)."""
    low, high = first // 8, -(-end // 8)
    mask = ((1 << (end - first)) - 1) << (high * 8 - end)
    value = int.from_bytes(bitmap[low:high]) | mask
    bitmap[low:high] = value.to_bytes(high - low)
