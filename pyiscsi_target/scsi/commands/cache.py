"""PRE-FETCH and SYNCHRONIZE CACHE. The cache of SBC-4 clause 4.15 is the server's page cache."""

from ..logical_unit import LogicalUnit
from ..task import Outcome, Result, Task
from .read_write import decode_extent, flush, lba_out_of_range


def _checked_extent(lu: LogicalUnit, task: Task) -> tuple[int, int]:
    """Return the command's LBA and number of blocks, or raise ScsiError if they are out of range.

    A length of zero in the CDB means up to the end of the disk (SBC-4 clauses 5.14 and 5.37).
    """
    lba, blocks = decode_extent(task.cdb)
    if lba + blocks > lu.block_count:
        raise lba_out_of_range()
    return lba, blocks or lu.block_count - lba


def prefetch(lu: LogicalUnit, task: Task) -> Outcome:
    """PRE-FETCH(10) and (16). IMMED makes no difference, because the store only passes a hint on.

    The status is GOOD, not CONDITION MET: the page cache may not have room for all blocks (SBC-4
    clause 5.14).
    """
    lba, blocks = _checked_extent(lu, task)
    return _prefetch(lu, lba, blocks)


async def _prefetch(lu: LogicalUnit, lba: int, blocks: int) -> Result:
    await lu.store.prefetch(lba * lu.block_size, blocks * lu.block_size)
    return Result()


def synchronize_cache(lu: LogicalUnit, task: Task) -> Outcome:
    """SYNCHRONIZE CACHE(10) and (16): flush all acknowledged writes.

    This flushes the whole disk, not only the blocks in the CDB, and the status is sent after the
    flush even if IMMED=1. SBC-4 clause 5.37 allows both.
    """
    _checked_extent(lu, task)
    return _synchronize(lu)


async def _synchronize(lu: LogicalUnit) -> Result:
    await flush(lu)
    return Result()
