"""COMPARE AND WRITE and ORWRITE, which read and write their blocks under one range lock.

WRITE ATOMIC(16) is not supported. Linux uses it for `RWF_ATOMIC`, which means all or nothing even
after a power failure, and files and most block devices cannot guarantee that.
"""

from ...storage.blocks.buffers import slice_buffers
from .. import limits
from ..logical_unit import LogicalUnit
from ..sense import Asc, ScsiError, SenseKey, invalid_cdb_field, wrong_data_out_length
from ..task import Buffer, Outcome, Result, Task
from .read_write import (
    FUA,
    check_transfer,
    decode_extent,
    is_durable,
    lba_out_of_range,
    read_back,
    whole_blocks,
)
from .verify import first_difference

_ORWRITE_PART_BYTES = 256 * 1024  # one part takes about a millisecond


async def _write(lu: LogicalUnit, task: Task, lba: int, data: list[Buffer]) -> None:
    durable = is_durable(lu, task, task.cdb[1] & FUA)
    lu.statistics.write_bytes += sum(map(len, data))
    if durable or not lu.store.write_now(lba * lu.block_size, data):
        await lu.store.write(lba * lu.block_size, data, durable=durable)


# COMPARE AND WRITE (SBC-4 clause 5.3): NUMBER OF LOGICAL BLOCKS is byte 13


def _compare_and_write_extent(lu: LogicalUnit, cdb: bytes) -> tuple[int, int]:
    lba, blocks = int.from_bytes(cdb[2:10], "big"), cdb[13]
    if lba + blocks > lu.block_count:
        raise lba_out_of_range()
    if blocks > limits.MAXIMUM_COMPARE_AND_WRITE_LENGTH:
        raise invalid_cdb_field(13, 7)
    return lba, blocks


def compare_and_write_length(lu: LogicalUnit, cdb: bytes) -> int:
    """Return the data-out length: the blocks to compare with, followed by the blocks to write."""
    _, blocks = _compare_and_write_extent(lu, cdb)
    return 2 * blocks * lu.block_size


def compare_and_write(lu: LogicalUnit, task: Task) -> Outcome:
    """COMPARE AND WRITE: if the blocks match the first half of the data, write the second half.

    The data must therefore have exactly the length that the CDB specifies.
    """
    length = compare_and_write_length(lu, task.cdb)
    if sum(map(len, task.data_out)) != length:
        raise wrong_data_out_length(length)
    if not length:
        return Result(data_out_length=0)
    lu.monitor.writing_hosts.locked(task.nexus.initiator_name)
    return _compare_and_write(lu, task, length)


async def _compare_and_write(lu: LogicalUnit, task: Task, length: int) -> Result:
    lba, blocks = _compare_and_write_extent(lu, task.cdb)
    data = b"".join(task.data_out)
    half = length // 2
    async with lu.ranges.hold(task, lba, lba + blocks):
        found = bytes(await read_back(lu, lba, blocks))
        difference = first_difference(found, data[:half])
        if difference is not None:
            raise ScsiError(
                SenseKey.MISCOMPARE,
                Asc.MISCOMPARE_DURING_VERIFY_OPERATION,
                information=difference,  # for this command an offset in bytes, not an LBA
            )
        lu.statistics.write_commands += 1
        await _write(lu, task, lba, [memoryview(data)[half:]])
    return Result(data_out_length=length)


def orwrite(lu: LogicalUnit, task: Task) -> Outcome:
    """ORWRITE(16) (SBC-4 clause 5.12)."""
    check_transfer(lu, task.cdb, *decode_extent(task.cdb))
    return _orwrite(lu, task)


async def _orwrite(lu: LogicalUnit, task: Task) -> Result:
    lba, blocks = decode_extent(task.cdb)
    length = blocks * lu.block_size
    masks = whole_blocks(task.data_out, length, lu.block_size)
    part = _ORWRITE_PART_BYTES
    lu.statistics.write_commands += 1
    async with lu.ranges.hold(task, lba, lba + blocks):
        for offset in range(0, sum(map(len, masks)), part):
            async with lu.tasks.part(task):
                mask = b"".join(slice_buffers(masks, offset, part))
                at = lba + offset // lu.block_size
                found = await read_back(lu, at, len(mask) // lu.block_size)
                joined = int.from_bytes(found, "little") | int.from_bytes(mask, "little")
                await _write(lu, task, at, [joined.to_bytes(len(mask), "little")])
    return Result(data_out_length=length)
