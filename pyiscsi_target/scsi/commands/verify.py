"""VERIFY and WRITE AND VERIFY: check that blocks are readable and match the expected data."""

from .. import limits
from ..logical_unit import LogicalUnit
from ..sense import Asc, ScsiError, SenseKey, invalid_cdb_field, wrong_data_out_length
from ..task import Outcome, Result, Task
from .read_write import (
    check_transfer,
    decode_extent,
    lba_out_of_range,
    parts_of,
    read_back,
    transfer_length_bytes,
    whole_blocks,
)

# BYTCHK, bits 2 and 1 of byte 1 (SBC-4 table 128). With 0, the blocks are only read.
COMPARE_ALL = 0b01
COMPARE_ONE_BLOCK = 0b11


def _byte_check(cdb: bytes) -> int:
    byte_check = cdb[1] >> 1 & 0b11
    if byte_check == 0b10:
        raise invalid_cdb_field(1, 2)
    return byte_check


def verify_length(lu: LogicalUnit, cdb: bytes) -> int:
    """Return the data-out length of a VERIFY in bytes: nothing, all blocks, or one block."""
    lba, blocks = decode_extent(cdb)
    byte_check = _byte_check(cdb)
    if byte_check == COMPARE_ALL:
        return transfer_length_bytes(lu, cdb, lba, blocks)
    if lba + blocks > lu.block_count:
        raise lba_out_of_range()
    return lu.block_size if byte_check == COMPARE_ONE_BLOCK and blocks else 0


def verify(lu: LogicalUnit, task: Task) -> Outcome:
    """VERIFY(10), (12) and (16) (SBC-4 clauses 5.33 to 5.35)."""
    length = verify_length(lu, task.cdb)
    if length and sum(map(len, task.data_out)) < length:
        raise wrong_data_out_length(length)
    return _verify(lu, task, length)


async def _verify(lu: LogicalUnit, task: Task, length: int) -> Result:
    lba, blocks = decode_extent(task.cdb)
    expected = b"".join(task.data_out)[:length]
    # One command can cover the whole disk, and a lock for all of it would stall every write.
    for part in parts_of(lu, lba, blocks, limits.OPTIMAL_TRANSFER_LENGTH_BYTES):
        async with lu.ranges.hold(task, part.start, part.stop):
            await _compare(lu, task, part, expected)
    return Result(data_out_length=length)


async def _compare(lu: LogicalUnit, task: Task, part: range, expected: bytes) -> None:
    """Read a part of the command's blocks, and compare it with `expected`.

    `expected` is the data of all blocks, a single block that each of them must equal, or empty.
    Raises ScsiError (MISCOMPARE) with the LBA of the first differing block in the INFORMATION
    field.
    """
    size = lu.block_size
    async with lu.tasks.part(task):
        found = bytes(await read_back(lu, part.start, len(part)))
        lu.statistics.verify_bytes += len(found)
        difference = None
        if len(expected) == size:
            difference = first_difference(found, expected * len(part))
        elif expected:
            start = (part.start - decode_extent(task.cdb)[0]) * size
            difference = first_difference(found, expected[start : start + len(found)])
        del found  # free the buffer before yielding to other commands
    if difference is not None:
        lu.statistics.verify_errors += 1
        raise ScsiError(
            SenseKey.MISCOMPARE,
            Asc.MISCOMPARE_DURING_VERIFY_OPERATION,
            information=part.start + difference // size,
        )


def first_difference(found: bytes, expected: bytes) -> int | None:
    """Return the offset of the first byte that differs, or None."""
    if found == expected:
        return None
    first, end = 0, len(found)
    while end - first > 1:
        middle = (first + end) // 2
        if found[first:middle] == expected[first:middle]:
            first = middle
        else:
            end = middle
    return first


def write_and_verify(lu: LogicalUnit, task: Task) -> Outcome:
    """WRITE AND VERIFY(10), (12) and (16) (SBC-4 clauses 5.49 to 5.51); BYTCHK has one bit here."""
    check_transfer(lu, task.cdb, *decode_extent(task.cdb))
    return _write_and_verify(lu, task)


async def _write_and_verify(lu: LogicalUnit, task: Task) -> Result:
    lba, blocks = decode_extent(task.cdb)
    size = lu.block_size
    length = blocks * size
    async with lu.ranges.hold(task, lba, lba + blocks):
        data = whole_blocks(task.data_out, length, size)
        if data:
            written = b"".join(data)
            lu.statistics.write_commands += 1
            lu.statistics.write_bytes += len(written)
            # The command verifies the medium, so the data must have reached it.
            await lu.store.write(lba * size, data, durable=True)
            expected = written if _byte_check(task.cdb) == COMPARE_ALL else b""
            count = len(written) // size
            for part in parts_of(lu, lba, count, limits.OPTIMAL_TRANSFER_LENGTH_BYTES):
                await _compare(lu, task, part, expected)
    return Result(data_out_length=length)
