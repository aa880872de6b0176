"""Create fixed, dynamic and differencing VHDX files ([MS-VHDX] section 2).

The caller must give the file its final name only after it is complete.
"""

import sys
from array import array
from dataclasses import dataclass, replace
from uuid import UUID, uuid4

from ... import __version__
from ...util.rounding import round_up
from ...util.sizes import format_size
from ..base import ImageKind, StorageError, StorageFault
from ..blocks.chain import ParentPaths
from ..blocks.image_file import ImageFile
from .bat import Geometry
from .format import (
    ABSOLUTE_PATH,
    BAT_ENTRY_BYTES,
    BAT_REGION,
    BLOCK_BYTES_MAX,
    BLOCK_BYTES_MIN,
    DISK_BYTES_MAX,
    DISK_ID_ITEM,
    DISK_SIZE_ITEM,
    FILE_IDENTIFIER_OFFSET,
    FILE_PARAMETERS_ITEM,
    HAS_PARENT,
    HEADER_OFFSETS,
    HEADER_SECTION_BYTES,
    HEADER_VERSION,
    IS_REQUIRED,
    IS_USER,
    IS_VIRTUAL_DISK,
    LEAVE_BLOCK_ALLOCATED,
    LOG_VERSION,
    LOGICAL_SECTOR_ITEM,
    METADATA_REGION,
    METADATA_TABLE_BYTES,
    MIB,
    NO_GUID,
    PARENT_LINKAGE,
    PARENT_LOCATOR_ITEM,
    PHYSICAL_SECTOR_ITEM,
    REGION_TABLE_BYTES,
    REGION_TABLE_OFFSETS,
    RELATIVE_PATH,
    SECTOR_SIZES,
    STAYS_THICK_ITEM,
    VHDX_PARENT_LOCATOR,
    BlockState,
    FileIdentifier,
    FileParameters,
    Header,
    MetadataEntry,
    MetadataTableHeader,
    ParentLocatorEntry,
    ParentLocatorHeader,
    RegionEntry,
    RegionTableHeader,
    sealed,
)

METADATA_BYTES = MIB
_LOG_START = HEADER_SECTION_BYTES
# Small blocks are allocated more often, and a full log must be applied before it can be reused. A 1
# MiB log covers 2 GiB of new 32 MiB blocks.
_LOG_BYTES_MAX = 4 * MIB
_LOG_FOR_BLOCKS_OF_BYTES = 32 * MIB
_BAT_BATCH_ENTRIES = 1 << 17
_CHILD_BLOCKS_MAX = 1 << 21  # a BAT of 16 MiB, which is preallocated and kept in memory


DEFAULT_BLOCK_BYTES = {
    ImageKind.FIXED: 32 * MIB,
    ImageKind.DYNAMIC: 32 * MIB,
    ImageKind.DIFFERENCING: 2 * MIB,
}


def child_block_bytes(disk_bytes: int, parent_block_bytes: int) -> int:
    """Return the default block size of a child, which is never larger than its parent's.

    Each scattered write allocates a block, so blocks are small: 2 MiB, as in Hyper-V, for disks of
    up to 4 TiB.
    """
    block_bytes = DEFAULT_BLOCK_BYTES[ImageKind.DIFFERENCING]
    while block_bytes * _CHILD_BLOCKS_MAX < disk_bytes:
        block_bytes *= 2
    return min(block_bytes, parent_block_bytes)


@dataclass(frozen=True, slots=True)
class ParentLink:
    """The parent of a new child: its DataWriteGuid, and the paths to record."""

    data_write_guid: UUID
    paths: ParentPaths


@dataclass(frozen=True, slots=True)
class NewDisk:
    """The properties of a new VHDX file. A block size of 0 selects the default for its kind."""

    disk_bytes: int
    kind: ImageKind = ImageKind.DYNAMIC
    block_bytes: int = 0
    logical_sector_bytes: int = 512
    physical_sector_bytes: int = 4096
    parent: ParentLink | None = None
    disk_id: UUID | None = None  # a child inherits its parent's ID
    log_bytes: int = 0  # 0 selects a size that suits the block size
    stays_thick: bool = False  # applies only to a child; see `Capabilities.stays_thick`

    @property
    def blocks_of_bytes(self) -> int:
        """The block size."""
        return self.block_bytes or DEFAULT_BLOCK_BYTES[self.kind]

    @property
    def metadata_start(self) -> int:
        """Where the metadata region begins, after the log."""
        enough = min(_LOG_FOR_BLOCKS_OF_BYTES // self.blocks_of_bytes * MIB, _LOG_BYTES_MAX)
        return _LOG_START + (self.log_bytes or max(enough, MIB))

    @property
    def bat_start(self) -> int:
        """Where the BAT region begins."""
        return self.metadata_start + METADATA_BYTES

    @property
    def geometry(self) -> Geometry:
        """The geometry that determines the BAT layout."""
        return Geometry(
            self.disk_bytes,
            self.blocks_of_bytes,
            self.logical_sector_bytes,
            self.kind is ImageKind.DIFFERENCING,
        )

    def problem(self) -> str:
        """Return why these properties are invalid, or an empty string if they are valid."""
        size = self.blocks_of_bytes
        if not BLOCK_BYTES_MIN <= size <= BLOCK_BYTES_MAX or size & (size - 1):
            return f"the block size {size} is not a power of 2 from 1 to 256 MiB"
        for sector in (self.logical_sector_bytes, self.physical_sector_bytes):
            if sector not in SECTOR_SIZES:
                return f"the sector size {sector} is neither 512 nor 4096"
        if not 0 < self.disk_bytes <= DISK_BYTES_MAX:
            return f"the size {format_size(self.disk_bytes)} must be above 0 and at most 64 TiB"
        if self.disk_bytes % self.logical_sector_bytes:
            return f"the size {self.disk_bytes} is not a multiple of the sector size"
        if (self.kind is ImageKind.DIFFERENCING) != (self.parent is not None):
            return "a differencing disk must have a parent, and other disks must not"
        return ""


def create_vhdx(file: ImageFile, disk: NewDisk, *, preallocates: bool = True) -> None:
    """Write a new VHDX image to the empty `file`, and flush it. Blocking.

    The signature is written last. On failure, the caller must delete the file. Raises StorageError
    (INVALID if the properties are invalid). Unless it `preallocates`, the BAT is left as a hole.
    """
    problem = disk.problem()
    if problem:
        raise StorageError(StorageFault.INVALID, f"{file.name}: {problem}")
    geometry = disk.geometry
    bat_bytes = round_up(geometry.entry_count * BAT_ENTRY_BYTES, MIB)
    blocks_start = disk.bat_start + bat_bytes
    is_fixed = disk.kind is ImageKind.FIXED
    payload_bytes = geometry.block_count * geometry.block_bytes if is_fixed else 0
    file.set_size_blocking(blocks_start + payload_bytes)
    # Preallocate, so that metadata updates and writes to a fixed disk cannot run out of space.
    end = blocks_start + payload_bytes if preallocates else disk.bat_start
    file.zero_blocking(_LOG_START, end - _LOG_START)
    if is_fixed:
        _write_fixed_bat(file, disk, blocks_start)
    _write_metadata(file, disk)
    table = _region_table(disk, bat_bytes)
    for offset in REGION_TABLE_OFFSETS:
        file.write_blocking(offset, table)
    log_bytes = disk.metadata_start - _LOG_START
    header = Header(
        sequence_number=0,
        file_write_guid=uuid4(),
        data_write_guid=uuid4(),
        log_guid=NO_GUID,
        log_version=LOG_VERSION,
        version=HEADER_VERSION,
        log_length=log_bytes,
        log_offset=_LOG_START,
    )
    for number, offset in enumerate(HEADER_OFFSETS):
        file.write_blocking(offset, sealed(replace(header, sequence_number=number).pack()))
    file.flush_blocking()
    creator = f"pyiscsi-target {__version__}".encode("utf-16-le")
    file.write_blocking(FILE_IDENTIFIER_OFFSET, FileIdentifier(creator).pack())
    file.flush_blocking()


def _region_table(disk: NewDisk, bat_bytes: int) -> bytes:
    regions = (
        RegionEntry(BAT_REGION, disk.bat_start, bat_bytes),
        RegionEntry(METADATA_REGION, disk.metadata_start, METADATA_BYTES),
    )
    parts = (RegionTableHeader(len(regions)), *regions)
    return sealed(b"".join(part.pack() for part in parts).ljust(REGION_TABLE_BYTES, b"\0"))


def _write_fixed_bat(file: ImageFile, disk: NewDisk, start: int) -> None:
    """Write the BAT entries for contiguous blocks. Sector bitmap entries stay empty."""
    geometry = disk.geometry
    ratio = geometry.chunk_ratio
    step = max(1, _BAT_BATCH_ENTRIES // ratio) * ratio  # whole chunks
    for first in range(0, geometry.block_count, step):
        entries: list[int] = []
        for block in range(first, min(first + step, geometry.block_count)):
            if block % ratio == 0 and block > first:
                entries.append(0)
            entries.append(start + block * geometry.block_bytes | BlockState.FULLY_PRESENT)
        data = array("Q", entries)
        if sys.byteorder == "big":
            data.byteswap()
        at = disk.bat_start + geometry.index(first) * BAT_ENTRY_BYTES
        file.write_blocking(at, data.tobytes())


def _write_metadata(file: ImageFile, disk: NewDisk) -> None:
    flags = {
        ImageKind.FIXED: LEAVE_BLOCK_ALLOCATED,
        ImageKind.DYNAMIC: 0,
        ImageKind.DIFFERENCING: HAS_PARENT,
    }
    parameters = FileParameters(disk.blocks_of_bytes, flags[disk.kind])
    virtual = IS_VIRTUAL_DISK | IS_REQUIRED
    items = [
        (FILE_PARAMETERS_ITEM, IS_REQUIRED, parameters.pack()),
        (DISK_SIZE_ITEM, virtual, disk.disk_bytes.to_bytes(8, "little")),
        (DISK_ID_ITEM, virtual, (disk.disk_id or uuid4()).bytes_le),
        (LOGICAL_SECTOR_ITEM, virtual, disk.logical_sector_bytes.to_bytes(4, "little")),
        (PHYSICAL_SECTOR_ITEM, virtual, disk.physical_sector_bytes.to_bytes(4, "little")),
    ]
    if disk.stays_thick:
        items.append((STAYS_THICK_ITEM, IS_USER, (1).to_bytes(4, "little")))
    if disk.parent is not None:
        items.append((PARENT_LOCATOR_ITEM, IS_REQUIRED, build_locator(disk.parent)))
    table, content = [MetadataTableHeader(len(items)).pack()], b""
    for item_id, item_flags, data in items:
        offset = METADATA_TABLE_BYTES + len(content)
        table.append(MetadataEntry(item_id, offset, len(data), item_flags).pack())
        content += data
    file.write_blocking(disk.metadata_start, b"".join(table))
    file.write_blocking(disk.metadata_start + METADATA_TABLE_BYTES, content)


def build_locator(parent: ParentLink) -> bytes:
    """Build a Parent Locator item (section 2.6.2.6)."""
    values = {PARENT_LINKAGE: f"{{{parent.data_write_guid}}}"}
    if parent.paths.relative:
        values[RELATIVE_PATH] = parent.paths.relative[0]
    if parent.paths.absolute:
        values[ABSOLUTE_PATH] = parent.paths.absolute[0]
    return pack_locator(values)


def pack_locator(values: dict[str, str]) -> bytes:
    """Build a Parent Locator item with these keys and values."""
    parts = [ParentLocatorHeader(VHDX_PARENT_LOCATOR, len(values)).pack()]
    at = ParentLocatorHeader.LAYOUT.size + len(values) * ParentLocatorEntry.LAYOUT.size
    strings = b""
    for key, value in values.items():
        key_bytes, value_bytes = key.encode("utf-16-le"), value.encode("utf-16-le")
        key_offset = at + len(strings)
        value_offset = key_offset + len(key_bytes)
        entry = ParentLocatorEntry(key_offset, value_offset, len(key_bytes), len(value_bytes))
        parts.append(entry.pack())
        strings += key_bytes + value_bytes
    return b"".join(parts) + strings
