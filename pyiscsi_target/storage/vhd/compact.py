"""Compact a dynamic or differencing VHD."""

from collections.abc import Callable, Sequence
from itertools import islice

from ...util.rounding import div_round_up, round_up
from ..blocks.content import first_data
from ..blocks.image import BlockImage
from ..blocks.image_file import copy_data
from ..blocks.table import UNKNOWN
from .allocation import Allocator
from .format import SECTOR
from .layout import free_offsets
from .tables import Tables

MOVE_BATCH_BLOCKS = 32  # each batch costs two flushes

Progress = Callable[[int, int], None]
"""Called with (blocks done, total blocks)."""


async def compact(
    disk: BlockImage, tables: Tables, allocator: Allocator, progress: Progress
) -> None:
    """Free the blocks that contain only zeroes, and move the last blocks into the gaps.

    The disk must not be in use. No data is lost if power fails. Raises StorageError.
    """
    used = tables.blocks_in_file()
    for done, block in enumerate(used):
        progress(done, 2 * len(used))
        start = block * disk.block_bytes
        end = min(start + disk.block_bytes, disk.size_bytes)
        if await allocator.is_zero_below(block) and await first_data(disk, start, end) is None:
            await allocator.free([block])
    await tables.flush()  # make the freeing durable before the space is reused
    async with disk.changing:
        await _bring_table_to_front(tables)
    moves = iter(_moves(tables))
    done = len(used)
    while batch := list(islice(moves, MOVE_BATCH_BLOCKS)):
        async with disk.changing:
            await _move(tables, batch)
        done += len(batch)
        progress(done, 2 * len(used))


async def _bring_table_to_front(tables: Tables) -> None:
    """Move the block table in front of all blocks, relocating any blocks that are in the way."""
    per_sector = SECTOR // 4
    disk_blocks = div_round_up(tables.disk_bytes, tables.block_bytes)
    blocks = max(disk_blocks, *tables.blocks_in_file(), 0) + 1
    entries = min(round_up(blocks, per_sector), len(tables.blocks))
    start = tables.layout.front_bytes()
    end = start + round_up(entries * 4, SECTOR)
    if (at := tables.layout.header.table_offset) < end:
        if entries < len(tables.blocks):  # the disk has shrunk
            await tables.put_table(at, entries)
        return
    for data_offset in tables.space.drain():
        if data_offset - tables.bitmap_bytes >= end:
            tables.space.free(data_offset)
    in_the_way = [
        block
        for block in tables.blocks_in_file()
        if tables.data_offset(block) - tables.bitmap_bytes < end
    ]
    await _move(tables, [(block, await tables.space.take()) for block in in_the_way])
    await tables.put_table(start, entries)


def _moves(tables: Tables) -> list[tuple[int, int]]:
    """Return (block, new offset) pairs that move the last blocks into the first gaps."""
    tables.space.drain()
    gaps = free_offsets(tables.layout, tables.layout.used_end_bytes())
    last = sorted(tables.blocks_in_file(), key=tables.data_offset, reverse=True)
    pairs = zip(last, gaps, strict=False)
    return [(block, gap) for block, gap in pairs if gap < tables.data_offset(block)]


async def _move(tables: Tables, moves: Sequence[tuple[int, int]]) -> None:
    for block, data_offset in moves:
        await _copy(tables, block, data_offset)
    await tables.file.flush()
    for block, data_offset in moves:
        await tables.write_entry(block, data_offset)
        if tables.blocks[block] > UNKNOWN:
            tables.blocks[block] = data_offset
    await tables.file.flush()


async def _copy(tables: Tables, block: int, data_offset: int) -> None:
    """Copy a block's bitmap and data, leaving holes in place of zeroes."""
    length = tables.bitmap_bytes + tables.block_bytes
    source, target = (
        tables.data_offset(block) - tables.bitmap_bytes,
        data_offset - tables.bitmap_bytes,
    )
    await tables.file.punch(target, length)
    await copy_data(tables.file, source, target, length)
