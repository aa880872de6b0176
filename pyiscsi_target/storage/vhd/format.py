"""The on-disk structures of a VHD file: footer, header and parent locators.

They are defined in the "Virtual Hard Disk Image Format Specification" version 1.0 (Microsoft,
October 2006), cited here as VHD 1.0. Numbers are big-endian, and times are seconds since 2000 UTC.

A class's fields match the items of its Struct, in order, so that one declaration serves for both
reading and writing. The `layout` module locates and validates these structures in a file.
"""

from collections.abc import Callable, Mapping
from dataclasses import astuple, dataclass, replace
from datetime import UTC, datetime
from enum import IntEnum
from struct import Struct
from typing import ClassVar, NamedTuple, Self
from urllib.parse import unquote, urlsplit

from ...util.rounding import div_round_up
from ...util.sizes import format_size
from ..blocks.chain import ParentPaths

SECTOR = 512
FOOTER_BYTES = 512
OLD_FOOTER_BYTES = 511  # VHD 1.0, "Hard Disk Footer Format": before Virtual PC 2004
HEADER_BYTES = 1024
UNUSED = 0xFFFFFFFF  # the BAT entry of an unallocated block
NO_OFFSET = 0xFFFFFFFFFFFFFFFF
VERSION_1_0 = 0x00010000
DEFAULT_BLOCK_BYTES = 2 << 20
# The alignment of the data of new blocks, so that the disk's pages line up with the page cache.
ALIGNMENT_BYTES = 4096
DYNAMIC_READ_MAX_BYTES = 2 << 40  # the most that a block allocation table can address
FIXED_MAX_BYTES = 16 << 40
EPOCH = datetime(2000, 1, 1, tzinfo=UTC)

# New disks use the creator "win ", for which every reader takes the size from `current_size`. For
# unknown creators, QEMU takes it from the geometry.
CREATOR_APPLICATION = b"win "
# A child with this creator version has `Capabilities.stays_thick` set.
STAYS_THICK_VERSION = 0x000A7F01
XEN_CREATOR = b"tap\0"
# These creators derive the size from the geometry; see `Footer.geometry_bytes`.
GEOMETRY_CREATORS = frozenset({b"vpc ", b"vs  ", b"qemu"})


class FormatError(ValueError):
    """A structure has an unsupported value at byte `field_offset`."""

    def __init__(self, field_offset: int, message: str) -> None:
        super().__init__(message)
        self.field_offset = field_offset


class DamagedError(FormatError):
    """The cookie or the checksum is wrong, so the structure is damaged or missing."""


def checksum(structure: bytes | bytearray, field_offset: int) -> int:
    """The one's complement of the sum of all bytes except those of the checksum field itself."""
    total = sum(structure) - sum(structure[field_offset : field_offset + 4])
    return ~total & 0xFFFFFFFF


@dataclass(frozen=True, slots=True)
class _Structure:
    """The base of the footer and the header, which both have a cookie and a checksum."""

    COOKIE: ClassVar[bytes]
    CHECKSUM_OFFSET: ClassVar[int]
    LAYOUT: ClassVar[Struct]  # the pad bytes are the cookie, checksum and reserved fields

    @classmethod
    def unpack(cls, raw: bytes) -> Self:
        """Parse the structure. Raises DamagedError."""
        if not raw.startswith(cls.COOKIE):
            raise DamagedError(0, f"the cookie is not {cls.COOKIE.decode()!r}")
        at = cls.CHECKSUM_OFFSET
        found, expected = int.from_bytes(raw[at : at + 4]), checksum(raw, at)
        if found != expected:
            raise DamagedError(at, f"the checksum is {found:08x}, expected {expected:08x}")
        return cls(*cls.LAYOUT.unpack(raw))

    def pack(self) -> bytes:
        """Serialize the structure, including its cookie and checksum."""
        raw, at = bytearray(self.LAYOUT.pack(*astuple(self))), self.CHECKSUM_OFFSET
        raw[: len(self.COOKIE)] = self.COOKIE
        raw[at : at + 4] = checksum(raw, at).to_bytes(4)
        return bytes(raw)


class DiskType(IntEnum):
    """The kind of disk (VHD 1.0, "Hard Disk Footer Format": Disk Type)."""

    FIXED = 2
    DYNAMIC = 3
    DIFFERENCING = 4


class Geometry(NamedTuple):
    """Cylinders, heads and sectors per track."""

    cylinders: int
    heads: int
    sectors_per_track: int

    @property
    def size_bytes(self) -> int:
        return self.cylinders * self.heads * self.sectors_per_track * SECTOR


LARGEST_GEOMETRY = Geometry(65535, 16, 255)


def geometry_of(size_bytes: int) -> Geometry:
    """The geometry for a disk of this size (VHD 1.0, appendix "CHS Calculation")."""
    sectors = min(size_bytes, LARGEST_GEOMETRY.size_bytes) // SECTOR
    if sectors >= 65535 * 16 * 63:
        return Geometry(sectors // 255 // 16, 16, 255)
    tracks = sectors // 17
    heads = max(4, (tracks + 1023) // 1024)
    if tracks < heads * 1024 and heads <= 16:
        return Geometry(tracks // heads, heads, 17)
    tracks = sectors // 31
    if tracks < 16 * 1024:
        return Geometry(tracks // 16, 16, 31)
    return Geometry(sectors // 63 // 16, 16, 63)


@dataclass(frozen=True, slots=True)
class Footer(_Structure):
    """The footer at the end of every VHD file (VHD 1.0, "Hard Disk Footer Format")."""

    COOKIE = b"conectix"
    CHECKSUM_OFFSET = 64
    LAYOUT = Struct(">8xIIQI4sI4sQQHBBI4x16sB427x")

    features: int = 0x2  # a reserved bit that is always set
    version: int = VERSION_1_0
    data_offset: int = NO_OFFSET
    time_stamp: int = 0
    creator_application: bytes = CREATOR_APPLICATION
    creator_version: int = 0x000A0000
    creator_host: bytes = b"Wi2k"
    original_size: int = 0
    current_size: int = 0
    cylinders: int = 0
    heads: int = 0
    sectors_per_track: int = 0
    disk_type: int = DiskType.FIXED
    unique_id: bytes = bytes(16)
    saved_state: int = 0

    @property
    def geometry(self) -> Geometry:
        return Geometry(self.cylinders, self.heads, self.sectors_per_track)

    @property
    def geometry_bytes(self) -> int | None:
        """The size that some programs derive from the geometry, if it differs from `current_size`.

        Virtual PC, Virtual Server and old versions of QEMU round disks to whole cylinders.
        """
        shown = self.geometry.size_bytes
        is_rounded = (
            self.creator_application in GEOMETRY_CREATORS and self.geometry != LARGEST_GEOMETRY
        )
        return shown if is_rounded and 0 < shown < self.current_size else None

    @property
    def minimum_size_bytes(self) -> int:
        """The smaller of the disk's possible sizes; see `geometry_bytes`."""
        return self.geometry_bytes or self.current_size

    @property
    def identity(self) -> tuple[bytes, int]:
        """The unique ID and time stamp, which children use to identify their parent."""
        return self.unique_id, self.time_stamp

    def resized(self, size_bytes: int) -> Self:
        """Return the footer for a new size, in a form that all readers interpret the same way."""
        cylinders, heads, sectors_per_track = geometry_of(size_bytes)
        return replace(
            self,
            creator_application=CREATOR_APPLICATION,
            current_size=size_bytes,
            cylinders=cylinders,
            heads=heads,
            sectors_per_track=sectors_per_track,
        )

    def shown_as(self, size_bytes: int) -> Self:
        """Return the footer with an ambiguous size resolved to `size_bytes` for all readers."""
        if self.geometry_bytes is None:
            return self
        return replace(self, creator_application=CREATOR_APPLICATION, current_size=size_bytes)

    def stamped(self) -> Self:
        """Return the footer with a later time stamp, which invalidates existing children."""
        return replace(self, time_stamp=max(now_stamp(), self.time_stamp + 1) & 0xFFFFFFFF)

    def without_map(self) -> Self:
        """Return the footer with the XenServer map of fully allocated blocks disabled.

        XenServer and XCP-ng store this map after the block table if the creator version in the
        footer indicates it (0.1 used a different bit order). Other programs do not update the map.
        """
        has_map = self.creator_application == XEN_CREATOR and self.creator_version > 1
        return replace(self, creator_version=0) if has_map else self

    def identified_as(self, other: Footer) -> Self:
        """Return the footer with `other`'s identity, so that its children accept this disk."""
        return replace(self, unique_id=other.unique_id, time_stamp=other.time_stamp)


def parse_footer(raw: bytes) -> Footer:
    """Parse a footer of 512 bytes, or 511 in old files. Raises FormatError.

    The caller must check that the sizes and offsets fit the file.
    """
    footer = Footer.unpack(raw.ljust(FOOTER_BYTES, b"\0"))
    _require_version(footer.version, 12)
    if footer.disk_type not in tuple(DiskType):
        raise FormatError(60, f"disk type {footer.disk_type} is not fixed, dynamic or differencing")
    if footer.saved_state:
        raise FormatError(84, "the virtual machine is in a saved state; resume or discard it first")
    is_fixed = footer.disk_type == DiskType.FIXED
    maximum = FIXED_MAX_BYTES if is_fixed else DYNAMIC_READ_MAX_BYTES
    if problem := size_problem(footer.current_size, maximum):
        raise FormatError(48, problem)
    return footer


def size_problem(size_bytes: int, maximum_bytes: int) -> str:
    """Return why a VHD cannot have this size, or an empty string if it can."""
    if size_bytes > maximum_bytes:
        # `format_size` would round the limit of 2040 GiB up to 2 TiB.
        return f"size {format_size(size_bytes)} must be at most {maximum_bytes >> 30} GiB"
    if size_bytes <= 0 or size_bytes % SECTOR:
        return f"size {size_bytes} must be a positive multiple of {SECTOR} bytes"
    return ""


def _require_version(version: int, field_offset: int) -> None:
    if (version >> 16) != (VERSION_1_0 >> 16):  # minor versions are compatible
        raise FormatError(field_offset, f"version {version >> 16}.{version & 0xFFFF} is not 1.0")


def now_stamp() -> int:
    """Return the current time as a VHD time stamp."""
    return stamp_of(datetime.now(UTC).timestamp())


def stamp_of(unix_time_s: float) -> int:
    """Convert Unix time to a VHD time stamp. Times before 2000 become 0."""
    return min(max(0, int(unix_time_s - EPOCH.timestamp())), 0xFFFFFFFF)


# Dynamic and differencing disks


class Locator(NamedTuple):
    """VHD 1.0, "Dynamic Disk Header Format": the location of one form of the parent's path."""

    platform_code: bytes
    data_space: int
    data_length: int
    data_offset: int


_LOCATOR = Struct(">4sII4xQ")
_LOCATORS_BYTES = 8 * _LOCATOR.size


@dataclass(frozen=True, slots=True)
class Header(_Structure):
    """The header of a dynamic or differencing disk (VHD 1.0, "Dynamic Disk Header Format").

    Reserved bytes are preserved, so rewriting a header changes only the modified fields.
    """

    COOKIE = b"cxsparse"
    CHECKSUM_OFFSET = 36
    LAYOUT = Struct(f">8xQQIII4x16sI4s512s{_LOCATORS_BYTES}s256s")

    data_offset: int = NO_OFFSET
    table_offset: int = 0
    version: int = VERSION_1_0
    max_table_entries: int = 0
    block_size: int = DEFAULT_BLOCK_BYTES
    parent_unique_id: bytes = bytes(16)
    parent_time_stamp: int = 0
    reserved_1: bytes = bytes(4)
    parent_unicode_name: bytes = bytes(512)
    parent_locators: bytes = bytes(_LOCATORS_BYTES)
    reserved_2: bytes = bytes(256)

    @property
    def parent_name(self) -> str:
        return self.parent_unicode_name.decode("utf-16-be", "replace").split("\0")[0]

    @property
    def locators(self) -> list[Locator]:
        found = (Locator(*fields) for fields in _LOCATOR.iter_unpack(self.parent_locators))
        return [locator for locator in found if locator.platform_code != bytes(4)]

    @property
    def parent_identity(self) -> tuple[bytes, int]:
        """The parent's `Footer.identity` when this disk was created."""
        return self.parent_unique_id, self.parent_time_stamp

    def with_parent(self, parent: Footer) -> Self:
        """Return the header with the identity of `parent`."""
        unique_id, time_stamp = parent.identity
        return replace(self, parent_unique_id=unique_id, parent_time_stamp=time_stamp)


def parse_header(raw: bytes) -> Header:
    """Parse the 1024-byte header of a dynamic or differencing disk. Raises FormatError."""
    header = Header.unpack(raw)
    _require_version(header.version, 24)
    size = header.block_size
    if size < SECTOR or size & (size - 1):
        raise FormatError(32, f"block size {size} is not a power of two of at least {SECTOR}")
    return header


def unicode_name(name: str) -> bytes:
    """Encode the `parent_unicode_name` field, truncating a long name at a character boundary."""
    whole = name.encode("utf-16-be")[:510]
    return whole.decode("utf-16-be", "ignore").encode("utf-16-be").ljust(512, b"\0")


def locator_table(locators: list[Locator]) -> bytes:
    """Encode the `parent_locators` field."""
    return b"".join(_LOCATOR.pack(*locator) for locator in locators).ljust(_LOCATORS_BYTES, b"\0")


def bitmap_bytes(block_size: int) -> int:
    """The length of a block's sector bitmap, padded to whole sectors.

    VHD 1.0, "Block Allocation Table and Data Blocks".
    """
    bits = block_size // SECTOR
    return div_round_up(bits, 8 * SECTOR) * SECTOR


# Parent path encodings


def _utf_16(raw: bytes) -> str:
    return raw.decode("utf-16-le", "replace")


def _ansi(raw: bytes) -> str:
    return raw.decode("cp1252", "replace")


def _url(raw: bytes) -> str:
    """Return the path in a file URL, such as `file://localhost/dir/parent.vhd`.

    XenServer also writes `file://./parent.vhd`.
    """
    try:
        parts = urlsplit(raw.split(b"\0")[0].decode("utf-8", "replace"))
    except ValueError:
        return ""
    return unquote(("." if parts.netloc == "." else "") + parts.path)


RELATIVE, ABSOLUTE = b"W2ru", b"W2ku"
# Decoders by platform code, in order of preference. "Mac " is an alias, not a path.
_DECODERS: dict[bytes, Callable[[bytes], str]] = {
    RELATIVE: _utf_16,
    ABSOLUTE: _utf_16,
    b"MacX": _url,
    b"Wi2r": _ansi,
    b"Wi2k": _ansi,
}
PATH_CODES = frozenset(_DECODERS)
_RELATIVE_CODES = frozenset({RELATIVE, b"Wi2r"})


def decode_paths(data: Mapping[bytes, bytes], parent_name: str) -> ParentPaths:
    """Decode the parent's paths from the locator data (by platform code) and the header's name."""
    relative: list[str] = []
    absolute: list[str] = []
    for code, decode in _DECODERS.items():
        text = decode(data[code]).split("\0")[0] if code in data else ""
        if text:
            is_relative = code in _RELATIVE_CODES or text.startswith(".")
            (relative if is_relative else absolute).append(text)
    if parent_name:
        absolute.append(parent_name)
    return ParentPaths(tuple(relative), tuple(absolute))


def encode_paths(paths: ParentPaths) -> dict[bytes, bytes]:
    """Encode the parent's paths as locator data, by platform code."""
    texts = {RELATIVE: paths.relative[:1], ABSOLUTE: paths.absolute[:1]}
    return {code: text[0].encode("utf-16-le") for code, text in texts.items() if text}
