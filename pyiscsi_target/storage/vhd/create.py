"""Build the contents of a new fixed, dynamic or differencing VHD. This module does no I/O."""

from dataclasses import dataclass, replace
from uuid import uuid4

from ...util.rounding import div_round_up, round_up
from ..base import StorageError, StorageFault
from ..blocks.chain import ParentPaths
from ..formats import VHD_DYNAMIC_MAX_BYTES
from .format import (
    DEFAULT_BLOCK_BYTES,
    FIXED_MAX_BYTES,
    FOOTER_BYTES,
    HEADER_BYTES,
    NO_OFFSET,
    SECTOR,
    STAYS_THICK_VERSION,
    DiskType,
    Footer,
    Header,
    Locator,
    encode_paths,
    locator_table,
    now_stamp,
    size_problem,
    unicode_name,
)
from .layout import MAX_BLOCKS

BLOCK_BYTES_MIN = 512 << 10  # Hyper-V uses 512 KiB or 2 MiB blocks
BLOCK_BYTES_MAX = 256 << 20
_TABLE_OFFSET = FOOTER_BYTES + HEADER_BYTES


@dataclass(frozen=True, slots=True)
class NewVhd:
    """The size of a new file, and its data as (offset, bytes) pairs. The rest is zeroes."""

    file_bytes: int
    pieces: tuple[tuple[int, bytes], ...]


@dataclass(frozen=True, slots=True)
class ParentOfNew:
    """What a new differencing disk records about its parent."""

    name: str
    footer: Footer
    paths: ParentPaths
    stays_thick: bool = False


def new_fixed(size_bytes: int) -> NewVhd:
    """Build a fixed disk: the data followed by the footer. Raises StorageError (INVALID)."""
    footer = _new_footer(DiskType.FIXED, size_bytes, FIXED_MAX_BYTES)
    return NewVhd(size_bytes + FOOTER_BYTES, ((size_bytes, footer.pack()),))


def new_dynamic(
    size_bytes: int,
    block_bytes: int = DEFAULT_BLOCK_BYTES,
    *,
    parent: ParentOfNew | None = None,
) -> NewVhd:
    """Build an empty dynamic disk, or a differencing disk if `parent` is given.

    The layout is: footer copy, header, block table, parent locators, footer. Raises StorageError
    (INVALID).
    """
    disk_type = DiskType.DIFFERENCING if parent else DiskType.DYNAMIC
    footer = _new_footer(disk_type, size_bytes, VHD_DYNAMIC_MAX_BYTES)
    if parent and parent.stays_thick:
        footer = replace(footer, creator_version=STAYS_THICK_VERSION)
    entries = div_round_up(size_bytes, block_bytes)
    _require_blocks(block_bytes, entries)
    table = b"\xff" * round_up(entries * 4, SECTOR)
    pieces = [(0, footer.pack()), (_TABLE_OFFSET, table)]
    end = _TABLE_OFFSET + len(table)
    header = Header(table_offset=_TABLE_OFFSET, max_table_entries=entries, block_size=block_bytes)
    if parent:
        locators: list[Locator] = []
        for code, data in encode_paths(parent.paths).items():
            # Like Hyper-V, store this length in bytes, although VHD 1.0 specifies sectors.
            space = round_up(len(data), SECTOR)
            locators.append(Locator(code, space, len(data), end))
            pieces.append((end, data))
            end += space
        header = replace(
            header.with_parent(parent.footer),
            parent_unicode_name=unicode_name(parent.name),
            parent_locators=locator_table(locators),
        )
    pieces += [(FOOTER_BYTES, header.pack()), (end, footer.pack())]
    return NewVhd(end + FOOTER_BYTES, tuple(pieces))


def _new_footer(disk_type: DiskType, size_bytes: int, maximum_bytes: int) -> Footer:
    if problem := size_problem(size_bytes, maximum_bytes):
        raise StorageError(StorageFault.INVALID, problem)
    return Footer(
        data_offset=NO_OFFSET if disk_type is DiskType.FIXED else FOOTER_BYTES,
        time_stamp=now_stamp(),
        original_size=size_bytes,
        disk_type=disk_type,
        unique_id=uuid4().bytes,
    ).resized(size_bytes)


def _require_blocks(block_bytes: int, entries: int) -> None:
    allowed = BLOCK_BYTES_MIN <= block_bytes <= BLOCK_BYTES_MAX
    if not allowed or block_bytes & (block_bytes - 1) or entries > MAX_BLOCKS:
        raise StorageError(
            StorageFault.INVALID,
            f"the VHD block size must be a power of two from {BLOCK_BYTES_MIN} to {BLOCK_BYTES_MAX}"
            f" bytes, not {block_bytes}",
        )
