"""Expand a VHDX disk, or shrink it if there is no data beyond the new end.

After an expansion, the new range must read as zeroes, even if the operation is interrupted.
Everything that the new size needs is therefore prepared first, in space that the old size does not
use. A single log entry then changes the size, along with the BAT's location if it had to move.
"""

from dataclasses import replace

from ...util.rounding import div_round_up, round_up
from ...util.sizes import format_size
from ..base import StorageError, StorageFault
from ..blocks.content import require_no_data
from ..blocks.image import BlockImage
from ..blocks.image_file import copy_data
from ..blocks.layout import Source
from .allocation import Allocator
from .bat import offset_and_state
from .format import (
    BAT_ENTRY_BYTES,
    BAT_REGION,
    DISK_BYTES_MAX,
    DISK_SIZE_ITEM,
    LOG_SECTOR_BYTES,
    MIB,
    REGION_TABLE_BYTES,
    REGION_TABLE_OFFSETS,
    BlockState,
    RegionEntry,
    RegionTableHeader,
    sealed,
)
from .metadata import Span
from .tables import Tables, patched_sectors

_BATCH_BLOCKS = 4096


def require_size(name: str, size_bytes: int, sector_bytes: int) -> None:
    """Raise StorageError (INVALID) if the size is invalid for a VHDX disk."""
    if size_bytes > DISK_BYTES_MAX:
        message = f"{name}: the size must be at most 64 TiB, not {format_size(size_bytes)}"
        raise StorageError(StorageFault.INVALID, message)
    if size_bytes <= 0 or size_bytes % sector_bytes:
        message = f"{name}: size {size_bytes} must be a positive multiple of {sector_bytes}"
        raise StorageError(StorageFault.INVALID, message)


async def require_no_data_beyond(disk: BlockImage, tables: Tables, size_bytes: int) -> None:
    """Raise StorageError (INVALID) if the disk cannot shrink to this size."""
    if disk.parent is not None:  # parent data is visible wherever the child is unallocated
        await require_no_data(disk, disk.file.name, size_bytes, disk.size_bytes)
        return
    async for block in tables.blocks_with_space(size_bytes // disk.block_bytes):
        start = block * disk.block_bytes
        end = min(start + disk.block_bytes, disk.size_bytes)
        await require_no_data(disk, disk.file.name, max(start, size_bytes), end)


async def shrink(disk: BlockImage, tables: Tables, allocator: Allocator, size_bytes: int) -> None:
    """Shrink the disk, which must have no data beyond the new end. Raises StorageError."""
    await _discard_beyond(disk, tables, allocator, size_bytes)
    async with disk.changing:
        await tables.open_log()
        await tables.settle()
        await tables.log.append(await _size_sectors(tables, size_bytes))
        _set_size(disk, tables, size_bytes)
        tables.resize(size_bytes, tables.bat.region)
    await tables.flush()


async def _discard_beyond(
    disk: BlockImage, tables: Tables, allocator: Allocator, size_bytes: int
) -> None:
    """Free the blocks beyond the new end of the disk."""
    blocks: list[int] = []
    async for block in tables.blocks_with_space(div_round_up(size_bytes, disk.block_bytes)):
        blocks.append(block)
        if len(blocks) == _BATCH_BLOCKS:
            await allocator.discard(blocks)
            blocks.clear()
    if blocks:
        await allocator.discard(blocks)


async def grow(disk: BlockImage, tables: Tables, allocator: Allocator, size_bytes: int) -> None:
    """Expand the disk. A fixed disk allocates its new blocks. Raises StorageError."""
    await _copy_up_last_block(disk, tables, allocator)
    async with disk.changing:
        await tables.open_log()
        await tables.settle()
        await _clear_tail(disk, tables)
        await _add_blocks(disk, tables, size_bytes)
        _set_size(disk, tables, size_bytes)
    await tables.flush()


def _parent_is_larger(disk: BlockImage) -> bool:
    """Whether the parent extends beyond the disk's end. That data must never become visible."""
    return disk.parent is not None and disk.parent.size_bytes > disk.size_bytes


async def _copy_up_last_block(disk: BlockImage, tables: Tables, allocator: Allocator) -> None:
    """Copy the disk's partial last block into the child if the parent extends beyond it."""
    block, end = divmod(disk.size_bytes, disk.block_bytes)
    if not end or not _parent_is_larger(disk):
        return
    while (pieces := tables.pieces(block, 0, end)) is None:
        await tables.load(block)
    if any(piece.source is Source.PARENT for piece in pieces):
        await allocator.prepare(block, 0, end)


async def _clear_tail(disk: BlockImage, tables: Tables) -> None:
    """Zero the rest of the disk's last block, whose contents are undefined."""
    block, end = divmod(disk.size_bytes, disk.block_bytes)
    if not end:
        return
    while tables.pieces(block, 0, end) is None:
        await tables.load(block)
    data_offset, state = offset_and_state(tables.blocks[block])
    if data_offset:
        is_fixed = tables.metadata.leave_block_allocated
        clear = disk.file.zero if is_fixed else disk.file.punch
        await clear(data_offset + end, disk.block_bytes - end)
        await disk.file.flush()
    if _parent_is_larger(disk) and state == BlockState.PARTIALLY_PRESENT:
        await tables.change({block: data_offset})


async def _add_blocks(disk: BlockImage, tables: Tables, size_bytes: int) -> None:
    """Prepare the entries of the new blocks, then log the new size."""
    old_size_bytes, old_region, first_new = disk.size_bytes, tables.bat.region, len(tables.blocks)
    entry_count = replace(tables.bat.geometry, disk_bytes=size_bytes).entry_count
    fitting = min(entry_count, old_region.length // BAT_ENTRY_BYTES)
    await tables.clear_entries_behind(fitting)
    sectors, region = await _size_sectors(tables, size_bytes), old_region
    if entry_count > fitting:
        region = await _copy_bat(tables, entry_count)
    try:
        if region is not old_region:
            sectors |= await _region_sectors(tables, region)
        tables.resize(size_bytes, region)
        if tables.metadata.leave_block_allocated:
            await _allocate_all(tables, first_new)
        elif disk.parent is not None:
            await _mask_parent(tables, disk.parent.size_bytes, first_new)
        await tables.log.append(sectors)
    except BaseException:
        tables.resize(old_size_bytes, old_region)
        if region is not old_region:
            tables.space.free(region.start, region.length, clean=False)
        raise


def _set_size(disk: BlockImage, tables: Tables, size_bytes: int) -> None:
    tables.metadata = replace(tables.metadata, disk_bytes=size_bytes)
    disk.size_bytes = size_bytes


async def _mask_parent(tables: Tables, parent_bytes: int, first_block: int) -> None:
    """Make new blocks of a child read as zeroes where a larger parent has data."""
    parent_blocks = div_round_up(parent_bytes, tables.bat.geometry.block_bytes)
    end_block = min(len(tables.blocks), parent_blocks)
    for first in range(first_block, end_block, _BATCH_BLOCKS):
        blocks = range(first, min(first + _BATCH_BLOCKS, end_block))
        await tables.change(dict.fromkeys(blocks, ~int(BlockState.ZERO)))


async def _allocate_all(tables: Tables, first_block: int) -> None:
    """Allocate all new blocks of a fixed disk contiguously."""
    count, size = len(tables.blocks) - first_block, tables.bat.geometry.block_bytes
    if count <= 0:
        return
    data_offset = await tables.space.take(count * size)
    try:
        await tables.file.zero(data_offset, count * size)
        await tables.change({first_block + at: data_offset + at * size for at in range(count)})
    except BaseException:
        tables.space.free(data_offset, count * size, clean=True)
        raise


# Log sectors that are part of the change


async def _size_sectors(tables: Tables, size_bytes: int) -> dict[int, bytes]:
    """Return the log sectors that set the Virtual Disk Size item (section 2.6.2.2)."""
    offset = tables.metadata.items[DISK_SIZE_ITEM].offset
    return await patched_sectors(tables.file, {offset: size_bytes.to_bytes(8, "little")})


async def _copy_bat(tables: Tables, entry_count: int) -> Span:
    """Copy the BAT to a new region with room for `entry_count` entries.

    The old region is not reused until the file is reopened, because the log may still write to it.
    """
    length = round_up(entry_count * BAT_ENTRY_BYTES, MIB)
    old, used = tables.bat.region, tables.bat.geometry.entry_count * BAT_ENTRY_BYTES
    data_offset = await tables.space.take(length)
    try:
        # Preallocate, so that metadata updates cannot run out of space.
        await tables.file.zero(data_offset, length)
        await copy_data(tables.file, old.start, data_offset, used)
        await tables.file.flush()
    except BaseException:
        tables.space.free(data_offset, length, clean=False)
        raise
    return Span(old.name, data_offset, length)


async def compact_bat(tables: Tables) -> None:
    """Move the BAT into the first gap before it, and free the space that it does not need.

    Expanding the disk may have moved the BAT to the end of the file. Raises StorageError.
    """
    old, entry_count = tables.bat.region, tables.bat.geometry.entry_count
    length = round_up(entry_count * BAT_ENTRY_BYTES, MIB)
    gap = await tables.space.take_below(length, old.start)
    # Free the gap again, so that `_copy_bat` gets it as the first clean range.
    if gap is not None:
        tables.space.free(gap, length, clean=True)
    moves = gap is not None
    if not moves and length == old.length:
        return
    await tables.open_log()
    await tables.settle()
    region = await _copy_bat(tables, entry_count) if moves else Span(old.name, old.start, length)
    disk_bytes = tables.bat.geometry.disk_bytes
    try:
        sectors = await _region_sectors(tables, region)
        tables.resize(disk_bytes, region)
        await tables.log.append(sectors)
    except BaseException:
        tables.resize(disk_bytes, old)
        if moves:
            tables.space.free(region.start, region.length, clean=False)
        raise
    await tables.settle()
    await tables.log.end()  # otherwise a replay could still write to the old region
    unused = old.start if moves else region.end
    tables.space.free(unused, old.end - unused, clean=False)
    await tables.open_log()


async def _region_sectors(tables: Tables, bat: Span) -> dict[int, bytes]:
    """Return the log sectors that point both region tables (section 2.2.3) at a new BAT."""
    table = bytearray(REGION_TABLE_BYTES)
    await tables.file.read(tables.region_table_offset, memoryview(table))
    head, size = RegionTableHeader.LAYOUT.size, RegionEntry.LAYOUT.size
    for at in range(head, head + RegionTableHeader.unpack(table).entry_count * size, size):
        entry = RegionEntry.unpack(table, at)
        if entry.guid == BAT_REGION:
            moved = replace(entry, file_offset=bat.start, length=bat.length)
            table[at : at + size] = moved.pack()
    content = sealed(table)
    return {
        offset + at: content[at : at + LOG_SECTOR_BYTES]
        for offset in REGION_TABLE_OFFSETS
        for at in range(0, REGION_TABLE_BYTES, LOG_SECTOR_BYTES)
    }
