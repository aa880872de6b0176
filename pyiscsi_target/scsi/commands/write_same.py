"""WRITE SAME: write one block to a range of blocks, or deallocate them (SBC-4 clause 5.52)."""

from ...storage.blocks.buffers import all_zero
from .. import limits
from ..logical_unit import LogicalUnit
from ..sense import invalid_cdb_field, wrong_data_out_length
from ..task import Outcome, Result, Task
from .provisioning import anchor, zeroed_bytes
from .read_write import (
    decode_extent,
    flush,
    is_durable,
    lba_out_of_range,
    parts_of,
    too_many_blocks,
)

ANCHOR = 0x10
UNMAP = 0x08
NDOB = 0x01  # No Data-Out Buffer: write zeroes. WRITE SAME(10) has no such bit


def write_same_length(lu: LogicalUnit, cdb: bytes) -> int:
    """Return the data-out length: one block, or 0 if NDOB=1. Raises ScsiError for a bad CDB."""
    _extent(lu, cdb)
    return _data_length(lu, cdb)


def _data_length(lu: LogicalUnit, cdb: bytes) -> int:
    return 0 if cdb[1] & NDOB else lu.block_size


def _extent(lu: LogicalUnit, cdb: bytes) -> tuple[int, int]:
    """Return the LBA and the number of blocks to write. Raises ScsiError for a bad CDB.

    A NUMBER OF LOGICAL BLOCKS of zero means all blocks from the LBA to the end of the medium
    (WSNZ=0; SBC-4 clauses 5.52 and 6.6.4).
    """
    lba, blocks = decode_extent(cdb)
    if lba + max(blocks, 1) > lu.block_count:
        raise lba_out_of_range()
    blocks = blocks or lu.block_count - lba
    if blocks * lu.block_size > limits.MAXIMUM_WRITE_SAME_LENGTH_BYTES:
        raise too_many_blocks(cdb)
    if cdb[1] & ANCHOR and not cdb[1] & UNMAP:
        raise invalid_cdb_field(1, 4)
    return lba, blocks


def written_bytes(lu: LogicalUnit, task: Task) -> int:
    """Return how many bytes a WRITE SAME may write. Raises ScsiError."""
    _, blocks = _extent(lu, task.cdb)
    if all_zero(task.data_out):
        return zeroed_bytes(lu, blocks * lu.block_size)
    return blocks * lu.block_size


def write_same(lu: LogicalUnit, task: Task) -> Outcome:
    """WRITE SAME(10) and (16)."""
    lba, blocks = _extent(lu, task.cdb)
    length = _data_length(lu, task.cdb)
    if sum(map(len, task.data_out)) != length:
        raise wrong_data_out_length(length)
    return _write_same(lu, task, lba, blocks)


async def _write_same(lu: LogicalUnit, task: Task, lba: int, blocks: int) -> Result:
    size = lu.block_size
    lu.statistics.write_commands += 1
    lu.statistics.write_bytes += blocks * size
    pattern = b"".join(task.data_out) or bytes(size)
    async with lu.ranges.hold(task, lba, lba + blocks):
        if pattern != bytes(size):
            # Write even if UNMAP=1, because deallocated blocks would read as zeroes (LBPRZ=1).
            await _repeat(lu, task, lba, blocks, pattern)
        elif task.cdb[1] & ANCHOR:
            await anchor(lu, task, lba, blocks)
        else:
            zero = lu.store.deallocate if task.cdb[1] & UNMAP else lu.store.write_zeroes
            async with lu.tasks.part(task):
                await zero(lba * size, blocks * size)
        if is_durable(lu, task):
            await flush(lu)
    return Result(data_out_length=_data_length(lu, task.cdb))


async def _repeat(lu: LogicalUnit, task: Task, lba: int, blocks: int, pattern: bytes) -> None:
    for part in parts_of(lu, lba, blocks, limits.OPTIMAL_TRANSFER_LENGTH_BYTES):
        offset = part.start * lu.block_size
        async with lu.tasks.part(task):
            repeated = [pattern * len(part)]
            if not lu.store.write_now(offset, repeated):
                await lu.store.write(offset, repeated)
            del repeated  # free the buffer before yielding to other commands
