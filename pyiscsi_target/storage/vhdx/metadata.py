"""Read and validate the region table and the metadata region of a VHDX file."""

from collections.abc import Iterable
from dataclasses import dataclass
from uuid import UUID

from ..base import StorageError
from ..blocks.chain import ParentPaths
from ..blocks.image_file import ImageFile
from .format import (
    ABSOLUTE_PATH,
    BAT_REGION,
    BLOCK_BYTES_MAX,
    BLOCK_BYTES_MIN,
    DISK_BYTES_MAX,
    DISK_ID_ITEM,
    DISK_SIZE_ITEM,
    FILE_PARAMETERS_ITEM,
    HAS_PARENT,
    HEADER_SECTION_BYTES,
    IS_REQUIRED,
    IS_USER,
    LEAVE_BLOCK_ALLOCATED,
    LOGICAL_SECTOR_ITEM,
    METADATA_ENTRIES_MAX,
    METADATA_ITEM_BYTES_MAX,
    METADATA_REGION,
    METADATA_TABLE_BYTES,
    METADATA_USER_ENTRIES_MAX,
    MIB,
    PARENT_LINKAGE,
    PARENT_LINKAGE_2,
    PARENT_LOCATOR_ITEM,
    PHYSICAL_SECTOR_ITEM,
    REGION_ENTRIES_MAX,
    REGION_TABLE_BYTES,
    REGION_TABLE_OFFSETS,
    RELATIVE_PATH,
    SECTOR_SIZES,
    STAYS_THICK_ITEM,
    VHDX_PARENT_LOCATOR,
    VOLUME_PATH,
    FileParameters,
    Header,
    MetadataEntry,
    MetadataTableHeader,
    ParentLocatorEntry,
    ParentLocatorHeader,
    RegionEntry,
    RegionTableHeader,
    damaged,
)
from .header import read_headers


@dataclass(frozen=True, slots=True)
class Span:
    """A named range of the file that belongs to one structure."""

    name: str
    start: int
    length: int

    @property
    def end(self) -> int:
        """The offset after its last byte."""
        return self.start + self.length


@dataclass(frozen=True, slots=True)
class Regions:
    """The locations of everything except the blocks. `spans` lists all regions and the log."""

    bat: Span
    metadata: Span
    spans: tuple[Span, ...]
    table_offset: int  # of the region table that was used


@dataclass(frozen=True, slots=True)
class Item:
    """A metadata item (section 2.6.1.2). `offset` is relative to the start of the file."""

    item_id: UUID
    offset: int
    length: int
    flags: int


@dataclass(frozen=True, slots=True)
class Metadata:
    """The values of the known metadata items (section 2.6.2)."""

    disk_bytes: int
    block_bytes: int
    leave_block_allocated: bool
    has_parent: bool
    stays_thick: bool
    logical_sector_bytes: int
    physical_sector_bytes: int
    disk_id: UUID
    items: dict[UUID, Item]
    locator: dict[str, str]

    @property
    def parent_paths(self) -> ParentPaths:
        """The paths that the file records for its parent."""
        text = self.locator.get
        absolute = (text(VOLUME_PATH), text(ABSOLUTE_PATH))
        relative = text(RELATIVE_PATH)
        return ParentPaths((relative,) if relative else (), tuple(filter(None, absolute)))

    @property
    def parent_linkages(self) -> tuple[UUID, ...]:
        """The DataWriteGuids that the parent may have."""
        texts = (self.locator.get(key) for key in (PARENT_LINKAGE, PARENT_LINKAGE_2))
        return tuple(UUID(text) for text in texts if text is not None)

    def fits_parent(self, own_guid: UUID, parent_guid: UUID) -> bool:
        """Return whether a child accepts a parent, given their DataWriteGuids. See `vhdx.disk`."""
        return parent_guid in (*self.parent_linkages, own_guid)


def read_header_and_metadata(file: ImageFile) -> tuple[Header, Metadata]:
    """Describe an image without reading its BAT, log or parent. Raises StorageError."""
    header = read_headers(file).current
    return header, read_metadata(file, read_regions(file, header).metadata)


# Section 2.2.3: region table


def read_regions(file: ImageFile, header: Header) -> Regions:
    """Read the regions, and check that they fit the file without overlap. Raises StorageError."""
    for offset in REGION_TABLE_OFFSETS:
        data = file.read_blocking(offset, REGION_TABLE_BYTES)
        if RegionTableHeader.is_intact(data):
            return _parse_regions(file, header, offset, data)
    message = "both copies are invalid"
    raise damaged(file.name, "region table", REGION_TABLE_OFFSETS[0], message)


def damaged_region_tables(file: ImageFile) -> dict[int, bytes]:
    """Map the offset of each damaged region table to the bytes of the intact copy."""
    tables = {at: file.read_blocking(at, REGION_TABLE_BYTES) for at in REGION_TABLE_OFFSETS}
    good = next(data for data in tables.values() if RegionTableHeader.is_intact(data))
    return {at: good for at, data in tables.items() if not RegionTableHeader.is_intact(data)}


_REGIONS = {BAT_REGION: "BAT", METADATA_REGION: "metadata"}


def _parse_regions(file: ImageFile, header: Header, offset: int, data: bytes) -> Regions:
    count = RegionTableHeader.unpack(data).entry_count
    if count > REGION_ENTRIES_MAX:
        raise damaged(file.name, "region table", offset, f"EntryCount {count} is too large")
    known: dict[UUID, Span] = {}
    spans = [Span("log", header.log_offset, header.log_length)] if header.log_length else []
    for index in range(count):
        at = RegionTableHeader.LAYOUT.size + index * RegionEntry.LAYOUT.size
        entry = RegionEntry.unpack(data, at)
        span = _region_span(file, offset + at, entry)
        if entry.guid in known:
            message = f"duplicate region {entry.guid}"
            raise damaged(file.name, "region table entry", offset + at, message)
        known[entry.guid] = span
        spans.append(span)
    _require_disjoint(file, spans)
    for guid, name in _REGIONS.items():
        if guid not in known:
            raise damaged(file.name, "region table", offset, f"the {name} region is missing")
    return Regions(known[BAT_REGION], known[METADATA_REGION], tuple(spans), offset)


def _region_span(file: ImageFile, at: int, entry: RegionEntry) -> Span:
    name = _REGIONS.get(entry.guid)
    if name is None and entry.required & 1:
        message = f"region {entry.guid} is required but not supported"
        raise damaged(file.name, "region table entry", at, message)
    span = Span(f"{name or entry.guid} region", entry.file_offset, entry.length)
    if span.start % MIB or span.length % MIB or not span.length:
        message = f"FileOffset {span.start} and Length {span.length} must be multiples of 1 MiB"
        raise damaged(file.name, "region table entry", at, message)
    if span.start < HEADER_SECTION_BYTES or span.end > file.size_bytes:
        message = f"bytes {span.start} to {span.end} overlap the headers or are outside the file"
        raise damaged(file.name, "region table entry", at, message)
    return span


def _require_disjoint(file: ImageFile, spans: Iterable[Span]) -> None:
    """Raise StorageError if spans overlap."""
    end, before = 0, ""
    for span in sorted(spans, key=lambda span: span.start):
        if span.start < end:
            raise damaged(file.name, span.name, span.start, f"overlaps the {before}")
        end, before = span.end, span.name


# Section 2.6: metadata

_KNOWN = {  # name and length in bytes (0 means variable)
    FILE_PARAMETERS_ITEM: ("File Parameters", FileParameters.LAYOUT.size),
    DISK_SIZE_ITEM: ("Virtual Disk Size", 8),
    DISK_ID_ITEM: ("Virtual Disk ID", 16),
    LOGICAL_SECTOR_ITEM: ("Logical Sector Size", 4),
    PHYSICAL_SECTOR_ITEM: ("Physical Sector Size", 4),
    PARENT_LOCATOR_ITEM: ("Parent Locator", 0),
}


class _Items:
    """The items in the metadata region, by ID. Raises StorageError for a damaged item."""

    def __init__(self, file: ImageFile, region: Span) -> None:
        self._file = file
        self._region = region
        found = read_items(file, region)
        for item in found:
            if item.flags & IS_REQUIRED and (item.flags & IS_USER or item.item_id not in _KNOWN):
                message = f"{item.item_id} is required but not supported"
                raise damaged(file.name, "metadata item", item.offset, message)
        self.system = {item.item_id: item for item in found if not item.flags & IS_USER}
        self.user = {item.item_id for item in found if item.flags & IS_USER}

    def read(self, item_id: UUID) -> bytes:
        """Read a mandatory item."""
        name, length = _KNOWN[item_id]
        item = self.system.get(item_id)
        if item is None:
            message = f"the {name} item is missing"
            raise damaged(self._file.name, "metadata table", self._region.start, message)
        if length and item.length != length:
            raise self.damaged(item_id, f"has {item.length} bytes, not {length}")
        return self._file.read_blocking(item.offset, item.length)

    def read_number(self, item_id: UUID) -> int:
        return int.from_bytes(self.read(item_id), "little")

    def damaged(self, item_id: UUID, what: str) -> StorageError:
        return damaged(self._file.name, _KNOWN[item_id][0], self.system[item_id].offset, what)


def read_metadata(file: ImageFile, region: Span) -> Metadata:
    """Read and check the metadata. Raises StorageError."""
    items = _Items(file, region)
    parameters = FileParameters.unpack(items.read(FILE_PARAMETERS_ITEM))
    size = parameters.block_size
    if not BLOCK_BYTES_MIN <= size <= BLOCK_BYTES_MAX or size & (size - 1):
        message = f"BlockSize {size} is not a power of 2 from 1 to 256 MiB"
        raise items.damaged(FILE_PARAMETERS_ITEM, message)
    has_parent = bool(parameters.flags & HAS_PARENT)
    logical, physical = (
        _read_sector_size(items, item_id) for item_id in (LOGICAL_SECTOR_ITEM, PHYSICAL_SECTOR_ITEM)
    )
    disk_bytes = items.read_number(DISK_SIZE_ITEM)
    if not 0 < disk_bytes <= DISK_BYTES_MAX or disk_bytes % logical:
        message = (
            f"size {disk_bytes} must be a positive multiple of the sector size, at most 64 TiB"
        )
        raise items.damaged(DISK_SIZE_ITEM, message)
    return Metadata(
        disk_bytes=disk_bytes,
        block_bytes=size,
        leave_block_allocated=bool(parameters.flags & LEAVE_BLOCK_ALLOCATED) and not has_parent,
        has_parent=has_parent,
        stays_thick=has_parent and STAYS_THICK_ITEM in items.user,
        logical_sector_bytes=logical,
        physical_sector_bytes=physical,
        disk_id=UUID(bytes_le=items.read(DISK_ID_ITEM)),
        items=items.system,
        locator=_read_locator(items) if has_parent else {},
    )


def _read_sector_size(items: _Items, item_id: UUID) -> int:
    size = items.read_number(item_id)
    if size not in SECTOR_SIZES:
        raise items.damaged(item_id, f"sector size {size} is neither 512 nor 4096")
    return size


def read_items(file: ImageFile, region: Span) -> list[Item]:
    """Return the entries of the metadata table, in order. Raises StorageError."""
    data = file.read_blocking(region.start, METADATA_TABLE_BYTES)
    if not data.startswith(MetadataTableHeader.SIGNATURE):
        raise damaged(file.name, "metadata table", region.start, "the signature is wrong")
    count = MetadataTableHeader.unpack(data).entry_count
    if count > METADATA_ENTRIES_MAX:
        message = f"EntryCount {count} is too large"
        raise damaged(file.name, "metadata table", region.start, message)
    items = []
    for index in range(count):
        at = MetadataTableHeader.LAYOUT.size + index * MetadataEntry.LAYOUT.size
        entry = MetadataEntry.unpack(data, at)
        items.append(_checked_item(file, region, region.start + at, entry))
    if sum(bool(item.flags & IS_USER) for item in items) > METADATA_USER_ENTRIES_MAX:
        raise damaged(file.name, "metadata table", region.start, "too many user items")
    if len({(item.item_id, item.flags & IS_USER) for item in items}) < len(items):
        raise damaged(file.name, "metadata table", region.start, "duplicate ItemId")
    _require_disjoint(
        file,
        (Span(f"metadata item {item.item_id}", item.offset, item.length) for item in items),
    )
    return items


def _checked_item(file: ImageFile, region: Span, at: int, entry: MetadataEntry) -> Item:
    end = entry.offset + entry.length
    if entry.length > METADATA_ITEM_BYTES_MAX or end > region.length:
        message = f"the item at bytes {entry.offset} to {end} is too large or outside the region"
        raise damaged(file.name, "metadata table entry", at, message)
    if entry.length and entry.offset < METADATA_TABLE_BYTES:
        message = f"Offset {entry.offset} is in the metadata table itself"
        raise damaged(file.name, "metadata table entry", at, message)
    return Item(entry.item_id, region.start + entry.offset, entry.length, entry.flags)


# Section 2.6.2.6: parent locator

_LOCATOR_ENTRIES_MAX = 64  # far more than the five known keys


def _read_locator(items: _Items) -> dict[str, str]:
    data = items.read(PARENT_LOCATOR_ITEM)

    def require(condition: bool, what: str) -> None:
        if not condition:
            raise items.damaged(PARENT_LOCATOR_ITEM, what)

    first, size = ParentLocatorHeader.LAYOUT.size, ParentLocatorEntry.LAYOUT.size
    require(len(data) >= first, f"the item is too short ({len(data)} bytes) for its header")
    header = ParentLocatorHeader.unpack(data)
    require(
        header.locator_type == VHDX_PARENT_LOCATOR,
        f"LocatorType {header.locator_type} is not the VHDX locator type",
    )
    count = header.key_value_count
    require(
        count <= _LOCATOR_ENTRIES_MAX and first + count * size <= len(data),
        f"KeyValueCount {count} is too large",
    )
    found: dict[str, str] = {}
    for at in range(first, first + count * size, size):
        entry = ParentLocatorEntry.unpack(data, at)
        key_end = entry.key_offset + entry.key_length
        value_end = entry.value_offset + entry.value_length
        is_inside = max(key_end, value_end) <= len(data)
        require(is_inside, f"the entry at offset {at} points outside the item")
        try:
            key = data[entry.key_offset : key_end].decode("utf-16-le")
            value = data[entry.value_offset : value_end].decode("utf-16-le")
        except UnicodeDecodeError:
            require(False, f"the entry at offset {at} is not valid UTF-16")
        require(key not in found, f"duplicate key {key!r}")
        found[key] = value
    require(PARENT_LINKAGE in found, f"{PARENT_LINKAGE} is missing")
    for key in (PARENT_LINKAGE, PARENT_LINKAGE_2):
        require(_is_guid(found.get(key)), f"{key} {found.get(key)!r} is not a GUID")
    return found


def _is_guid(text: str | None) -> bool:
    try:
        return text is None or bool(UUID(text))
    except ValueError:
        return False


async def linkage_patch(file: ImageFile, metadata: Metadata, guid: UUID) -> dict[int, bytes]:
    """Return the bytes to write, by file offset, to change `parent_linkage` to `guid`.

    The length of the Parent Locator item does not change. Raises StorageError.
    """
    item = metadata.items[PARENT_LOCATOR_ITEM]
    data = bytearray(item.length)
    await file.read(item.offset, memoryview(data))
    recorded = metadata.locator[PARENT_LINKAGE]
    spellings = (f"{{{guid}}}", str(guid), guid.hex)
    text = next((text for text in spellings if len(text) == len(recorded)), None)
    if text is None:
        message = f"{PARENT_LINKAGE} {recorded!r} cannot be replaced in place"
        raise damaged(file.name, "Parent Locator", item.offset, message)
    at = data.index(recorded.encode("utf-16-le"))
    return {item.offset + at: text.encode("utf-16-le")}
