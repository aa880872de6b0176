"""Compact a VHDX file.

Neither the disk's contents nor its DataWriteGuid change, so its children remain valid.
"""

from collections.abc import Callable

from ..blocks.content import first_data
from ..blocks.image import BlockImage
from ..blocks.image_file import copy_data
from .allocation import Allocator
from .bat import offset_and_state
from .format import BlockState
from .resize import compact_bat
from .tables import Tables

Progress = Callable[[int, int], None]
"""Called with (blocks done, total blocks)."""


async def compact(
    disk: BlockImage, tables: Tables, allocator: Allocator, progress: Progress
) -> None:
    """Free the blocks that contain only zeroes, and move the last blocks into the gaps.

    The disk must not be in use. No data is lost if power fails. Raises StorageError.
    """
    blocks = [block async for block in tables.blocks_with_space(0)]
    for done, block in enumerate(blocks):
        progress(done, 2 * len(blocks))
        start = block * disk.block_bytes
        end = min(start + disk.block_bytes, disk.size_bytes)
        if await first_data(disk, start, end) is None:
            await allocator.discard([block])
    await _compact_bat(disk, tables)
    blocks.sort(key=lambda block: offset_and_state(tables.blocks[block])[0], reverse=True)
    for done, block in enumerate(blocks, start=len(blocks)):
        progress(done, 2 * len(blocks))
        async with disk.changing:
            if not await _move_down(tables, block):
                break
    await _compact_bat(disk, tables)


async def _compact_bat(disk: BlockImage, tables: Tables) -> None:
    await tables.flush()  # otherwise on-disk metadata could still refer to the gaps
    async with disk.changing:
        await compact_bat(tables)


async def _move_down(tables: Tables, block: int) -> bool:
    """Move the block into the first gap before it. Return False if there is none."""
    data_offset, state = offset_and_state(tables.blocks[block])
    size = tables.bat.geometry.block_bytes
    target = await tables.space.take_below(size, data_offset)
    if target is None:
        return False
    await copy_data(tables.file, data_offset, target, size)
    await tables.file.flush()
    is_whole = state == BlockState.FULLY_PRESENT
    await tables.change({block: target if is_whole else ~(target | state)})
    tables.space.free(data_offset, size, clean=False)
    return True
