"""The on-disk structures of a VHDX file ([MS-VHDX] v20240423), all little-endian.

A class's fields match the items of its Struct, in order, so that one declaration serves for both
reading and writing. Field values are validated by the code that reads them.
"""

from dataclasses import dataclass, fields
from enum import IntEnum
from struct import Struct
from typing import Any, ClassVar, Self
from uuid import UUID

import crc32c

from ..base import StorageError, StorageFault

KIB = 1 << 10
MIB = 1 << 20
GIB = 1 << 30
TIB = 1 << 40

DISK_BYTES_MAX = 64 * TIB  # section 2.6.2.2
FILE_BYTES_MAX = 72 * TIB  # our limit, which fits a full disk with metadata and bounds memory use
BLOCK_BYTES_MIN, BLOCK_BYTES_MAX = MIB, 256 * MIB  # section 2.6.2.1
SECTOR_SIZES = (512, 4096)  # sections 2.6.2.4 and 2.6.2.5
NO_GUID = UUID(int=0)

CHECKSUM_OFFSET = 4  # in every structure that has a checksum


@dataclass(frozen=True, slots=True)
class Structure:
    """The base of all structures: a Struct with an optional leading signature.

    The pad bytes in the Struct are the signature, the checksum and reserved fields.
    """

    LAYOUT: ClassVar[Struct]
    SIGNATURE: ClassVar[bytes] = b""

    @classmethod
    def unpack(cls, raw: bytes | bytearray, offset: int = 0) -> Self:
        """Parse the structure at `offset` without checking its signature."""
        return cls(*map(_guid_or_same, cls.LAYOUT.unpack_from(raw, offset)))

    def pack(self) -> bytes:
        """Serialize the structure with a zero checksum."""
        items = (getattr(self, field.name) for field in fields(self))
        raw = self.LAYOUT.pack(*(getattr(item, "bytes_le", item) for item in items))
        return self.SIGNATURE + raw[len(self.SIGNATURE) :]

    @classmethod
    def is_intact(cls, raw: bytes) -> bool:
        """Whether `raw`, the full checksummed range, has the correct signature and checksum."""
        stored = int.from_bytes(raw[CHECKSUM_OFFSET : CHECKSUM_OFFSET + 4], "little")
        return raw.startswith(cls.SIGNATURE) and stored == checksum(raw)


def _guid_or_same(item: Any) -> Any:
    """Convert a 16-byte item to a GUID, and return any other item unchanged."""
    return UUID(bytes_le=item) if isinstance(item, bytes) and len(item) == 16 else item


def checksum(structure: bytes | bytearray | memoryview) -> int:
    """CRC-32C of a structure whose checksum field is taken as zero."""
    view = memoryview(structure)
    crc = crc32c.crc32c(view[:CHECKSUM_OFFSET])
    crc = crc32c.crc32c(bytes(4), crc)
    return crc32c.crc32c(view[CHECKSUM_OFFSET + 4 :], crc)


def sealed(structure: bytes | bytearray) -> bytes:
    """Return the structure with its checksum filled in."""
    found = bytearray(structure)
    found[CHECKSUM_OFFSET : CHECKSUM_OFFSET + 4] = checksum(structure).to_bytes(4, "little")
    return bytes(found)


def damaged(name: str, structure: str, offset_bytes: int, what: str) -> StorageError:
    """Return the error for an invalid structure in the file `name`."""
    message = f"{structure} at byte {offset_bytes}: {what}"
    return StorageError(StorageFault.INVALID, message, offset_bytes, subject=name)


# Section 2.2: the header section. Everything else follows it, aligned to 1 MiB.

HEADER_SECTION_BYTES = MIB
FILE_IDENTIFIER_OFFSET = 0
HEADER_OFFSETS = (64 * KIB, 128 * KIB)
REGION_TABLE_OFFSETS = (192 * KIB, 256 * KIB)
REGION_TABLE_BYTES = 64 * KIB
REGION_ENTRIES_MAX = 2047
BAT_REGION = UUID("2DC27766-F623-4200-9D64-115E9BFD4A08")
METADATA_REGION = UUID("8B7CA206-4790-4B9A-B8FE-575F050F886E")
HEADER_VERSION = 1
LOG_VERSION = 0


@dataclass(frozen=True, slots=True)
class FileIdentifier(Structure):
    """The file type identifier at the start of the file (section 2.2.1)."""

    SIGNATURE = b"vhdxfile"
    LAYOUT = Struct("<8x512s")

    creator: bytes  # UTF-16, optionally NUL-terminated


@dataclass(frozen=True, slots=True)
class Header(Structure):
    """One of the file's two headers (section 2.2.2)."""

    SIGNATURE = b"head"
    LAYOUT = Struct("<8xQ16s16s16sHHIQ4016x")

    sequence_number: int
    file_write_guid: UUID
    data_write_guid: UUID
    log_guid: UUID
    log_version: int
    version: int
    log_length: int
    log_offset: int


@dataclass(frozen=True, slots=True)
class RegionTableHeader(Structure):
    """The header of the region table (section 2.2.3)."""

    SIGNATURE = b"regi"
    LAYOUT = Struct("<8xI4x")

    entry_count: int


@dataclass(frozen=True, slots=True)
class RegionEntry(Structure):
    """An entry of the region table (section 2.2.3)."""

    LAYOUT = Struct("<16sQII")

    guid: UUID
    file_offset: int
    length: int
    required: int = 1


# Section 2.3.1: log entries

LOG_SECTOR_BYTES = 4 * KIB
LOG_DESCRIPTOR_BYTES = 32


@dataclass(frozen=True, slots=True)
class LogEntryHeader(Structure):
    """The header of a log entry (section 2.3.1.1)."""

    SIGNATURE = b"loge"
    LAYOUT = Struct("<8xIIQI4x16sQQ")

    entry_length: int
    tail: int
    sequence_number: int
    descriptor_count: int
    log_guid: UUID
    flushed_file_offset: int
    last_file_offset: int


@dataclass(frozen=True, slots=True)
class ZeroDescriptor(Structure):
    """The part of a log entry that zeroes a range of the file (section 2.3.1.2)."""

    SIGNATURE = b"zero"
    LAYOUT = Struct("<8xQQQ")

    zero_length: int
    file_offset: int
    sequence_number: int


@dataclass(frozen=True, slots=True)
class DataDescriptor(Structure):
    """The part of a log entry that writes one sector (section 2.3.1.3).

    It holds the sector's first and last bytes. The rest is in a `DataSector`.
    """

    SIGNATURE = b"desc"
    LAYOUT = Struct("<4x4s8sQQ")

    trailing_bytes: bytes
    leading_bytes: bytes
    file_offset: int
    sequence_number: int


@dataclass(frozen=True, slots=True)
class DataSector(Structure):
    """The bulk of a sector that a log entry writes (section 2.3.1.4)."""

    SIGNATURE = b"data"
    LAYOUT = Struct("<4xI4084sI")

    sequence_high: int
    data: bytes
    sequence_low: int


# Section 2.5.1: entries of the block allocation table

BAT_ENTRY_BYTES = 8
BAT_STATE_MASK = 0x7
BAT_RESERVED_MASK = 0xF_FFF8
BITMAP_BYTES = MIB  # section 2.4: one sector bitmap block
BITMAP_SECTORS = BITMAP_BYTES * 8


class BlockState(IntEnum):
    """States of payload blocks (section 2.5.1.1). Sector bitmaps have only the states 0 and 6."""

    NOT_PRESENT = 0
    UNDEFINED = 1
    ZERO = 2
    UNMAPPED = 3
    UNMAPPED_EARLY = 5  # UNMAPPED in files that predate the final format
    FULLY_PRESENT = 6
    PARTIALLY_PRESENT = 7


# Section 2.6.1: metadata table

METADATA_TABLE_BYTES = 64 * KIB
METADATA_ENTRIES_MAX = 2047
METADATA_USER_ENTRIES_MAX = 1024
METADATA_ITEM_BYTES_MAX = MIB
IS_USER, IS_VIRTUAL_DISK, IS_REQUIRED = 0x1, 0x2, 0x4


@dataclass(frozen=True, slots=True)
class MetadataTableHeader(Structure):
    """The header of the metadata table (section 2.6.1.1)."""

    SIGNATURE = b"metadata"
    LAYOUT = Struct("<10xH20x")

    entry_count: int


@dataclass(frozen=True, slots=True)
class MetadataEntry(Structure):
    """An entry of the metadata table (section 2.6.1.2)."""

    LAYOUT = Struct("<16sIII4x")

    item_id: UUID
    offset: int
    length: int
    flags: int


# Section 2.6.2: known metadata items

FILE_PARAMETERS_ITEM = UUID("CAA16737-FA36-4D43-B3B6-33F0AA44E76B")
DISK_SIZE_ITEM = UUID("2FA54224-CD1B-4876-B211-5DBED83BF4B8")
DISK_ID_ITEM = UUID("BECA12AB-B2E6-4523-93EF-C309E000C746")
LOGICAL_SECTOR_ITEM = UUID("8141BF1D-A96F-4709-BA47-F233A8FAAB5F")
PHYSICAL_SECTOR_ITEM = UUID("CDA348C7-445D-4471-9CC9-E9885251C556")
PARENT_LOCATOR_ITEM = UUID("A8D35F2D-B30B-454D-ABF7-D3D84834AB0C")
# The ID of our own user metadata item, which records `Capabilities.stays_thick`.
# LeaveBlockAllocated cannot be used for that, because some readers reject it in a child.
STAYS_THICK_ITEM = UUID("6D0C5B7A-41E3-4F58-9B26-8A1F3C7E52D4")
LEAVE_BLOCK_ALLOCATED, HAS_PARENT = 0x1, 0x2  # flags in the File Parameters


@dataclass(frozen=True, slots=True)
class FileParameters(Structure):
    """The File Parameters metadata item (section 2.6.2.1)."""

    LAYOUT = Struct("<II")

    block_size: int
    flags: int


# Section 2.6.2.6: parent locator

VHDX_PARENT_LOCATOR = UUID("B04AEFB7-D19E-4A81-B789-25B8E9445913")
PARENT_LINKAGE, PARENT_LINKAGE_2 = "parent_linkage", "parent_linkage2"
RELATIVE_PATH, VOLUME_PATH = "relative_path", "volume_path"
ABSOLUTE_PATH = "absolute_win32_path"


@dataclass(frozen=True, slots=True)
class ParentLocatorHeader(Structure):
    """The header of the Parent Locator item (section 2.6.2.6.1)."""

    LAYOUT = Struct("<16s2xH")

    locator_type: UUID
    key_value_count: int


@dataclass(frozen=True, slots=True)
class ParentLocatorEntry(Structure):
    """The location of one key and its value in the Parent Locator (section 2.6.2.6.2)."""

    LAYOUT = Struct("<IIHH")

    key_offset: int
    value_offset: int
    key_length: int
    value_length: int
