"""Resize a dynamic or differencing VHD.

After an expansion, the new range must read as zeroes, even if the operation is interrupted. Blocks
and bitmap bits beyond the old end are therefore cleared, and a larger parent is masked, before the
footers receive the new size.
"""

from ...util.rounding import div_round_up
from ..base import StorageError, StorageFault
from ..blocks.content import require_no_data
from ..blocks.image import BlockImage
from ..formats import VHD_DYNAMIC_MAX_BYTES
from .allocation import Allocator
from .format import size_problem
from .layout import MAX_BLOCKS
from .tables import Tables

# When a child is expanded, a larger parent's data is masked with zeroes in batches of this size.
# The blocks of a batch share their flushes.
_MASK_BATCH_BYTES = 1 << 30


def require_size(name: str, size_bytes: int, block_bytes: int) -> None:
    """Raise StorageError (INVALID) if the size is invalid for a disk with this block size."""
    problem = size_problem(size_bytes, VHD_DYNAMIC_MAX_BYTES)
    blocks = div_round_up(size_bytes, block_bytes)
    if not problem and blocks > MAX_BLOCKS:
        problem = f"a VHD can have at most {MAX_BLOCKS} blocks, not {blocks}"
    if problem:
        raise StorageError(StorageFault.INVALID, f"{name}: {problem}")


async def resize(
    disk: BlockImage, tables: Tables, allocator: Allocator, size_bytes: int, *, stamps: bool
) -> None:
    """Resize the disk and, if `stamps` is set, update its time stamp.

    Raises StorageError (INVALID if there is data beyond the new end).
    """
    await require_no_data(disk, disk.file.name, size_bytes, disk.size_bytes)
    # Data beyond the end of the disk must never become visible or keep its space allocated.
    low, blocks = min(size_bytes, disk.size_bytes), div_round_up(size_bytes, disk.block_bytes)
    behind = range(div_round_up(low, disk.block_bytes), len(disk.table))
    if size_bytes > disk.size_bytes:
        await allocator.free(behind)
    async with disk.changing:
        await _clear_tail(tables, low)
        if blocks > len(disk.table):
            await tables.move_table(blocks)
    if disk.parent is not None and min(size_bytes, disk.parent.size_bytes) > disk.size_bytes:
        await _mask_parent(disk, tables, size_bytes)
    async with disk.changing:
        footer = tables.footer.stamped() if stamps else tables.footer
        await tables.space.resize(footer.resized(size_bytes), blocks - tables.block_count())
        # The old last block's bitmap may have clear bits that are now within the disk,
        # so reload it.
        if size_bytes > low:
            tables.forget(low // disk.block_bytes)
        disk.size_bytes = tables.disk_bytes = size_bytes
    # After shrinking, free the blocks beyond the end. Until now, they masked the parent's data.
    if size_bytes == low:
        await allocator.free(behind)


async def _clear_tail(tables: Tables, size_bytes: int) -> None:
    """Zero the rest of the disk's last block."""
    block, cut = divmod(size_bytes, tables.block_bytes)
    if cut and tables.is_in_file(block):
        await tables.file.punch(tables.data_offset(block) + cut, tables.block_bytes - cut)


async def _mask_parent(disk: BlockImage, tables: Tables, size_bytes: int) -> None:
    """Mask a larger parent's data between the old and the new size with zeroes.

    `disk.size_bytes` stays as it is, because a child may be reading through this disk.
    """
    assert disk.parent is not None
    old_bytes = disk.size_bytes
    tables.forget(old_bytes // disk.block_bytes)
    tables.disk_bytes = size_bytes
    try:
        end = min(size_bytes, disk.parent.size_bytes)
        for start in range(old_bytes, end, _MASK_BATCH_BYTES):
            await disk.deallocate(start, min(_MASK_BATCH_BYTES, end - start))
        await tables.flush()
    finally:
        tables.disk_bytes = old_bytes
