"""Locate and validate the structures of a VHD file, so that other code can trust them.

The footer is at the end of the file. Dynamic and differencing disks start with a copy of it,
followed by the header, block allocation table (BAT), parent locators and blocks in any order. Any
overlap is rejected, and errors identify the structure and its offset in the file.
"""

import heapq
import sys
from array import array
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import pairwise

from ...util.rounding import div_round_up, round_up
from ..base import StorageError, StorageFault
from ..blocks.chain import ParentPaths
from .format import (
    ALIGNMENT_BYTES,
    CREATOR_APPLICATION,
    FOOTER_BYTES,
    HEADER_BYTES,
    OLD_FOOTER_BYTES,
    PATH_CODES,
    SECTOR,
    UNUSED,
    DamagedError,
    DiskType,
    Footer,
    FormatError,
    Header,
    bitmap_bytes,
    decode_paths,
    parse_footer,
    parse_header,
)

Read = Callable[[int, int], bytes]
"""(offset_bytes, length_bytes) -> exactly those bytes of the file."""

MAX_BLOCKS = 4 << 20  # 2040 GiB in blocks of 512 KiB; the table takes 16 MiB
PATH_BYTES_MAX = 64 * 1024  # twice the longest Windows path
FREE_OFFSETS_MAX = 64 << 10  # limits the free offsets that are tracked for a fragmented file
# The creators whose files have only standard structures, so that all gaps can be reused. XenServer
# stores private data between the structures and the first block.
PLAIN_CREATORS = frozenset({CREATOR_APPLICATION, b"qemu", b"qem2", b"vpc "})
SORT_BLOCKS = 512 << 10  # entries per sorted run, which bounds the memory for Python integers


@dataclass(frozen=True, slots=True)
class _Extent:
    what: str
    start_bytes: int
    end_bytes: int


@dataclass(slots=True)
class Layout:
    """The structures of a VHD file.

    If the footer at the end is damaged, `footer_offset` is None and `footer` is the copy from the
    start. `footer_missing` means that not even its cookie is present, so the file was not closed
    cleanly or is an incomplete copy.

    The following fields apply only to dynamic and differencing disks. `table` holds all BAT
    entries, which may outnumber the disk's blocks. `metadata` holds the sector-aligned start and
    end of each structure except the footer.

    `size_bytes` is the virtual size of the disk.
    """

    footer: Footer
    footer_offset: int | None
    copy_intact: bool = True
    footer_missing: bool = False
    header: Header = field(default_factory=Header)
    table: array[int] = field(default_factory=lambda: array("I"))
    parent_paths: ParentPaths = field(default_factory=ParentPaths)
    metadata: tuple[tuple[int, int], ...] = ()
    size_bytes: int = field(init=False)

    def __post_init__(self) -> None:
        self.size_bytes = self.footer.minimum_size_bytes

    def has_room_for(self, size_bytes: int) -> bool:
        """Whether the file or the table is long enough for a disk of this size."""
        if self.footer.disk_type == DiskType.FIXED:
            return self.footer_offset is not None and size_bytes <= self.footer_offset
        return size_bytes <= len(self.table) * self.header.block_size

    def file_offset_of(self, offset_bytes: int) -> int | None:
        """Map a disk offset to a file offset. Return None if its block is not allocated."""
        if self.footer.disk_type == DiskType.FIXED:
            return offset_bytes
        size = self.header.block_size
        block, within = divmod(offset_bytes, size)
        entry = self.table[block]
        return None if entry == UNUSED else entry * SECTOR + bitmap_bytes(size) + within

    def front_bytes(self) -> int:
        """Return the end of the structures that precede the blocks, excluding the table."""
        table, first = self.header.table_offset, min(self.table, default=UNUSED) * SECTOR
        return max(end for start, end in self.metadata if start != table and start < first)

    @property
    def table_follows_blocks(self) -> bool:
        """Whether any block precedes the table, as after a resize. XenServer rejects such files."""
        return min(self.table, default=UNUSED) * SECTOR < self.header.table_offset

    def last_entry(self) -> int:
        """Return the entry of the last block in the file, or 0."""
        return max(filter(UNUSED.__ne__, self.table), default=0)

    def used_end_bytes(self, last_entry: int | None = None) -> int:
        """Return the offset at which the last structure or block ends."""
        structures = max(end for _, end in self.metadata)
        last = self.last_entry() if last_entry is None else last_entry
        if not last:
            return structures
        block_size = self.header.block_size
        return max(structures, last * SECTOR + bitmap_bytes(block_size) + block_size)


def read_layout(read: Read, file_bytes: int, name: str) -> Layout:
    """Read and check all structures of the file. Raises StorageError (INVALID)."""
    return _Reader(read, file_bytes, name).layout()


def read_origin(read: Read, file_bytes: int, name: str) -> Layout:
    """Read only the footer and, for a differencing disk, the reference to its parent.

    Raises StorageError (INVALID).
    """
    return _Reader(read, file_bytes, name).origin()


class _Reader:
    def __init__(self, read: Read, file_bytes: int, name: str) -> None:
        self._read = read
        self._file_bytes = file_bytes
        self._name = name

    def origin(self) -> Layout:
        layout = self._footers()
        if layout.footer.disk_type == DiskType.DIFFERENCING:
            layout.header = self._header(layout.footer)
            layout.parent_paths = self._parent_paths(layout.header, [])
        return layout

    def layout(self) -> Layout:
        layout = self._footers()
        if layout.footer.disk_type == DiskType.FIXED:
            self._check_fixed(layout)
            return layout
        layout.copy_intact = self._has_copy(layout.footer)
        layout.header = header = self._header(layout.footer)
        layout.table = self._table(layout.footer, header)
        extents = self._metadata(layout)
        if layout.footer.disk_type == DiskType.DIFFERENCING:
            layout.parent_paths = self._parent_paths(header, extents)
        self._check_extents(extents)
        self._check_blocks(layout.table, header, extents)
        layout.metadata = tuple(
            (extent.start_bytes, round_up(extent.end_bytes, SECTOR))
            for extent in extents
            if extent.what != "footer"
        )
        return layout

    # Footers

    def _footers(self) -> Layout:
        """Read the footer at the end, or a dynamic disk's copy of it if the footer is damaged."""
        if self._file_bytes < OLD_FOOTER_BYTES:
            raise self._invalid("footer", 0, f"the file has only {self._file_bytes} bytes")
        try:
            offset, footer = self._footer_at_end()
        except DamagedError as damage:
            is_missing = damage.field_offset == 0  # even the cookie is missing
            return Layout(self._footer_copy(damage), None, footer_missing=is_missing)
        return Layout(footer, offset)

    def _has_copy(self, footer: Footer) -> bool:
        """Return whether the file starts with an intact copy of the footer.

        `origin` must not call this, because on SMB, a served image's lock prevents reading the
        copy.
        """
        try:
            return parse_footer(self._read(0, FOOTER_BYTES)) == footer
        except FormatError:
            return False

    def _footer_at_end(self) -> tuple[int, Footer]:
        damage: DamagedError | None = None
        for length in (FOOTER_BYTES, OLD_FOOTER_BYTES):
            offset = self._file_bytes - length
            if offset < 0:
                continue
            try:
                return offset, self._parsed("footer", offset, parse_footer, length)
            except DamagedError as error:
                damage = damage or error
        assert damage is not None
        raise damage

    def _footer_copy(self, damage: DamagedError) -> Footer:
        footer: Footer | None = None
        with suppress(DamagedError):
            if self._file_bytes >= FOOTER_BYTES:
                footer = self._parsed("footer copy", 0, parse_footer, FOOTER_BYTES)
        if footer is None or footer.disk_type == DiskType.FIXED:
            offset = max(0, self._file_bytes - FOOTER_BYTES)
            raise self._invalid("footer", offset, str(damage), damage.field_offset)
        return footer

    def _check_fixed(self, layout: Layout) -> None:
        assert layout.footer_offset is not None
        size_bytes = layout.footer.minimum_size_bytes
        if size_bytes > layout.footer_offset:
            message = f"current size {size_bytes} does not fit before the footer"
            raise self._invalid("footer", layout.footer_offset, message, 48)

    # Header, block allocation table and parent locators

    def _header(self, footer: Footer) -> Header:
        offset = footer.data_offset
        if offset % SECTOR or not FOOTER_BYTES <= offset <= self._file_bytes - HEADER_BYTES:
            raise self._invalid("footer copy", 0, f"data offset {offset} is invalid", 16)
        try:
            return self._parsed("dynamic disk header", offset, parse_header, HEADER_BYTES)
        except DamagedError as error:
            raise self._header_error(footer, error.field_offset, str(error)) from None

    def _table(self, footer: Footer, header: Header) -> array[int]:
        entries = header.max_table_entries
        blocks = div_round_up(footer.minimum_size_bytes, header.block_size)
        if not blocks <= entries <= MAX_BLOCKS:
            message = f"{entries} table entries, expected {blocks} to {MAX_BLOCKS}"
            raise self._header_error(footer, 28, message)
        if header.table_offset % SECTOR or header.table_offset < FOOTER_BYTES:
            raise self._header_error(footer, 16, f"invalid table offset {header.table_offset}")
        end = header.table_offset + entries * 4
        if end > self._file_bytes:
            raise self._header_error(
                footer, 16, f"the table ends at {end}, beyond the end of the file"
            )
        table = array("I", self._read(header.table_offset, entries * 4))
        if sys.byteorder == "little":
            table.byteswap()
        return table

    def _header_error(self, footer: Footer, field_offset: int, message: str) -> StorageError:
        return self._invalid("dynamic disk header", footer.data_offset, message, field_offset)

    def _metadata(self, layout: Layout) -> list[_Extent]:
        header, start = layout.header, layout.footer.data_offset
        table_end = header.table_offset + header.max_table_entries * 4
        extents = [
            _Extent("footer copy", 0, FOOTER_BYTES),
            _Extent("dynamic disk header", start, start + HEADER_BYTES),
            _Extent("block allocation table", header.table_offset, table_end),
        ]
        if layout.footer_offset is not None:
            extents.append(_Extent("footer", layout.footer_offset, self._file_bytes))
        return extents

    def _parent_paths(self, header: Header, extents: list[_Extent]) -> ParentPaths:
        """Read the paths from the parent locators, and add their file ranges to `extents`."""
        data: dict[bytes, bytes] = {}
        for locator in header.locators:
            offset, length = locator.data_offset, locator.data_length
            if not length:
                continue
            what = f"parent locator {locator.platform_code.decode('ascii', 'replace')!r}"
            is_path = locator.platform_code in PATH_CODES
            if length > PATH_BYTES_MAX or offset + length > self._file_bytes:
                if is_path:
                    raise self._invalid(what, offset, f"invalid length ({length} bytes)")
                continue
            extents.append(_Extent(what, offset, offset + length))
            if is_path:
                data.setdefault(locator.platform_code, self._read(offset, length))
        return decode_paths(data, header.parent_name)

    # Overlaps

    def _check_extents(self, extents: list[_Extent]) -> None:
        ordered = sorted(extents, key=lambda extent: extent.start_bytes)
        for before, after in pairwise(ordered):
            if after.start_bytes < before.end_bytes:
                raise self._invalid(after.what, after.start_bytes, f"overlaps the {before.what}")

    def _check_blocks(self, table: array[int], header: Header, extents: list[_Extent]) -> None:
        """Reject blocks that overlap anything or extend beyond the end of the file."""
        sectors = (header.block_size + bitmap_bytes(header.block_size)) // SECTOR
        end = 0
        for start in sorted_entries(table):
            if start < end:
                raise self._block_error(header, table, start, "overlaps another block")
            end = start + sectors
            if end * SECTOR > self._file_bytes:
                message = f"is beyond the end of the file ({self._file_bytes} bytes; truncated?)"
                raise self._block_error(header, table, start, message)
        for extent in extents:
            if extent.start_bytes < end * SECTOR and extent.end_bytes > min(table) * SECTOR:
                self._check_overlap(extent, table, sectors, header)

    def _check_overlap(
        self, extent: _Extent, table: array[int], sectors: int, header: Header
    ) -> None:
        """Reject blocks that overlap the extent."""
        # A block that starts at this sector ends just before the extent.
        first = extent.start_bytes // SECTOR - sectors
        last = div_round_up(extent.end_bytes, SECTOR)
        for start in table:
            if first < start < last and start != UNUSED:
                raise self._block_error(header, table, start, f"overlaps the {extent.what}")

    def _block_error(
        self, header: Header, table: array[int], entry: int, message: str
    ) -> StorageError:
        block = table.index(entry)
        return self._invalid(
            "block allocation table",
            header.table_offset,
            f"block {block} at byte {entry * SECTOR} {message}",
            block * 4,
        )

    # Errors

    def _parsed[T](self, what: str, offset: int, parse: Callable[[bytes], T], length: int) -> T:
        """Read and parse a structure. Raises DamagedError, or StorageError if it is unsupported."""
        try:
            return parse(self._read(offset, length))
        except DamagedError:
            raise
        except FormatError as error:
            raise self._invalid(what, offset, str(error), error.field_offset) from None

    def _invalid(self, what: str, offset: int, message: str, field_offset: int = 0) -> StorageError:
        where = offset + field_offset
        return StorageError(
            StorageFault.INVALID, f"{what} at byte {where}: {message}", where, subject=self._name
        )


def free_offsets(layout: Layout, end_bytes: int) -> list[int]:
    """Return the data offsets at which new blocks fit into the gaps before `end_bytes`."""
    bitmap, block = bitmap_bytes(layout.header.block_size), layout.header.block_size
    is_plain = layout.footer.creator_application in PLAIN_CREATORS
    begin = FOOTER_BYTES if is_plain else min(min(layout.table) * SECTOR, end_bytes)
    blocks = (
        (entry * SECTOR, entry * SECTOR + bitmap + block) for entry in sorted_entries(layout.table)
    )
    structures = sorted(extent for extent in layout.metadata if extent[1] > begin)
    offsets: list[int] = []
    position = begin
    for start, end in heapq.merge(blocks, structures, [(end_bytes, end_bytes)]):
        while len(offsets) < FREE_OFFSETS_MAX:
            data_offset = aligned_offset(position, bitmap)
            if data_offset + block > start:
                # Try an unaligned offset, because the gap may be from another tool's
                # unaligned block.
                data_offset = position + bitmap
            if data_offset + block > start:
                break
            offsets.append(data_offset)
            position = data_offset + block
        position = max(position, round_up(end, SECTOR))
    return offsets


def aligned_offset(position: int, bitmap: int) -> int:
    """Return the first aligned data offset for a block whose bitmap can start at `position`."""
    return -(-(position + bitmap) // ALIGNMENT_BYTES) * ALIGNMENT_BYTES


def sorted_entries(table: array[int]) -> Iterator[int]:
    """Yield the used entries in ascending order, using bounded memory."""
    runs: list[Iterable[int]] = []
    for first in range(0, len(table), SORT_BLOCKS):
        used = [entry for entry in table[first : first + SORT_BLOCKS] if entry != UNUSED]
        runs.append(array("I", sorted(used)))
    return heapq.merge(*runs) if len(runs) > 1 else iter(runs[0] if runs else ())
