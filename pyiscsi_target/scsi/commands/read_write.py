"""READ and WRITE (SBC-4 clause 5), and helpers for all commands that address logical blocks.

A store offers each operation twice: `read_now` and `write_now` either complete without blocking or
decline, and `read` and `write` are coroutines. The handlers try the former first. They return a
coroutine only if the store would block or a range lock conflicts.
"""

import struct
from collections.abc import Iterator, Sequence
from time import monotonic

from ...storage.base import StorageError
from ..limits import INLINE_READ_MAX_BYTES
from ..logical_unit import LogicalUnit
from ..sense import Asc, ScsiError, SenseKey, invalid_cdb_field, wrong_data_out_length
from ..storage_failures import sense_of
from ..task import Buffer, Outcome, Result, Task, fresh_buffer

DPO = 0x10  # accepted but ignored, because the page cache has no such hint
FUA = 0x08

_decode_10 = struct.Struct(">xBIxH").unpack_from
_decode_12 = struct.Struct(">xBII").unpack_from
_decode_16 = struct.Struct(">xBQI").unpack_from

# First byte of the TRANSFER LENGTH field, by group code (the three highest bits of the CDB)
_LENGTH_OFFSET = {0: 4, 1: 7, 2: 7, 4: 10, 5: 6}


def decode_extent(cdb: bytes) -> tuple[int, int]:
    """Return the LBA and the number of blocks of a CDB with the standard layout."""
    group = cdb[0] >> 5
    if not group:
        return _decode_6(cdb)
    decode = _decode_16 if group == 4 else _decode_12 if group == 5 else _decode_10
    _, lba, blocks = decode(cdb)
    return lba, blocks


def lba_out_of_range() -> ScsiError:
    """ILLEGAL REQUEST, LOGICAL BLOCK ADDRESS OUT OF RANGE."""
    return ScsiError(SenseKey.ILLEGAL_REQUEST, Asc.LOGICAL_BLOCK_ADDRESS_OUT_OF_RANGE)


def too_many_blocks(cdb: bytes) -> ScsiError:
    """INVALID FIELD IN CDB for a length above the limits of VPD page B0h."""
    return invalid_cdb_field(_LENGTH_OFFSET[cdb[0] >> 5], 7)


def check_transfer(lu: LogicalUnit, cdb: bytes, lba: int, blocks: int) -> None:
    """Raise ScsiError if the blocks do not exist, or are too many for one transfer."""
    if lba + blocks > lu.block_count:
        raise lba_out_of_range()
    if blocks > lu.maximum_transfer_blocks:
        raise too_many_blocks(cdb)


def parts_of(lu: LogicalUnit, lba: int, blocks: int, part_bytes: int) -> Iterator[range]:
    """Split the blocks of a long command into parts, and yield the LBAs of each."""
    step = part_bytes // lu.block_size
    for first in range(lba, lba + blocks, step):
        yield range(first, min(first + step, lba + blocks))


# READ (SBC-4 clauses 5.16 to 5.19)


def read_6(lu: LogicalUnit, task: Task) -> Outcome:
    """READ(6); a TRANSFER LENGTH of zero means 256 blocks."""
    lba, blocks = _decode_6(task.cdb)
    return _read(lu, task, 0, lba, blocks)


def read_10(lu: LogicalUnit, task: Task) -> Outcome:
    """READ(10)."""
    flags, lba, blocks = _decode_10(task.cdb)
    return _read(lu, task, flags & FUA, lba, blocks)


def read_12(lu: LogicalUnit, task: Task) -> Outcome:
    """READ(12)."""
    flags, lba, blocks = _decode_12(task.cdb)
    return _read(lu, task, flags & FUA, lba, blocks)


def read_16(lu: LogicalUnit, task: Task) -> Outcome:
    """READ(16)."""
    flags, lba, blocks = _decode_16(task.cdb)
    return _read(lu, task, flags & FUA, lba, blocks)


def _decode_6(cdb: bytes) -> tuple[int, int]:
    return (cdb[1] & 0x1F) << 16 | cdb[2] << 8 | cdb[3], cdb[4] or 256


def _read(lu: LogicalUnit, task: Task, fua: int, lba: int, blocks: int) -> Outcome:
    size = lu.block_size
    length = blocks * size
    if (
        lba + blocks > lu.block_count
        or length > INLINE_READ_MAX_BYTES
        or length > task.data_in_limit
    ):
        check_transfer(lu, task.cdb, lba, blocks)
        return _read_part(lu, task, lba, blocks, fua)
    statistics = lu.statistics
    statistics.read_commands += 1
    statistics.read_bytes += length
    if not (fua or lu.ranges.conflicts(lba, lba + blocks, False)):
        if not length:
            return Result()
        into = task.allocate(length)
        if lu.store.read_now(lba * size, into):
            return Result(0, into)
    return _read_later(lu, task, lba, blocks, fua)


async def _read_part(lu: LogicalUnit, task: Task, lba: int, blocks: int, fua: int) -> Result:
    """Read only the blocks that the initiator accepts, but report the length of all of them."""
    taken = min(blocks, -(-task.data_in_limit // lu.block_size))
    lu.statistics.read_commands += 1
    lu.statistics.read_bytes += taken * lu.block_size
    result = await _read_later(lu, task, lba, taken, fua)
    return Result(data=result.data, data_in_length=blocks * lu.block_size)


async def _read_later(lu: LogicalUnit, task: Task, lba: int, blocks: int, fua: int) -> Result:
    async with lu.ranges.hold(task, lba, lba + blocks):
        into = task.borrow(blocks * lu.block_size)
        if fua:
            await flush(lu)  # a FUA read returns what is on the medium
        if into:
            await lu.store.read(lba * lu.block_size, into)
    return Result(0, into)


async def flush(lu: LogicalUnit) -> None:
    """Flush the store. A failure is reported as a write error, whatever the command is."""
    try:
        await lu.flush()
    except StorageError as error:
        raise ScsiError(*sense_of(error.fault, writing=True)) from error


async def read_back(lu: LogicalUnit, lba: int, blocks: int) -> memoryview:
    """Read blocks for a command that also writes. A failure is reported as a read error."""
    into = fresh_buffer(blocks * lu.block_size)
    try:
        if not lu.store.read_now(lba * lu.block_size, into):
            await lu.store.read(lba * lu.block_size, into)
    except StorageError as error:
        raise lu.storage_failure(error, writing=False) from error
    return into


# WRITE (SBC-4 clauses 5.45 to 5.48)


def write_6(lu: LogicalUnit, task: Task) -> Outcome:
    """WRITE(6); a TRANSFER LENGTH of zero means 256 blocks."""
    lba, blocks = _decode_6(task.cdb)
    return _write(lu, task, 0, lba, blocks)


def write_10(lu: LogicalUnit, task: Task) -> Outcome:
    """WRITE(10)."""
    flags, lba, blocks = _decode_10(task.cdb)
    return _write(lu, task, flags & FUA, lba, blocks)


def write_12(lu: LogicalUnit, task: Task) -> Outcome:
    """WRITE(12)."""
    flags, lba, blocks = _decode_12(task.cdb)
    return _write(lu, task, flags & FUA, lba, blocks)


def write_16(lu: LogicalUnit, task: Task) -> Outcome:
    """WRITE(16)."""
    flags, lba, blocks = _decode_16(task.cdb)
    return _write(lu, task, flags & FUA, lba, blocks)


def write_length_6(lu: LogicalUnit, cdb: bytes) -> int:
    """Return the data-out length of a WRITE(6)."""
    return transfer_length_bytes(lu, cdb, *_decode_6(cdb))


def write_length(lu: LogicalUnit, cdb: bytes) -> int:
    """Return the data-out length of a WRITE(10), (12) or (16), or a CDB with the same layout."""
    return transfer_length_bytes(lu, cdb, *decode_extent(cdb))


def transfer_length_bytes(lu: LogicalUnit, cdb: bytes, lba: int, blocks: int) -> int:
    """Return the length of `blocks` in bytes. Raises ScsiError if `check_transfer` rejects them."""
    check_transfer(lu, cdb, lba, blocks)
    return blocks * lu.block_size


def _write(lu: LogicalUnit, task: Task, fua: int, lba: int, blocks: int) -> Outcome:
    if lba + blocks > lu.block_count or blocks > lu.maximum_transfer_blocks:
        check_transfer(lu, task.cdb, lba, blocks)
    size = lu.block_size
    length = blocks * size
    data = task.data_out
    if (len(data[0]) if len(data) == 1 else sum(map(len, data))) != length:
        data = whole_blocks(data, length, size)
    if length:
        if task.nexus.initiator_name is not lu.monitor.writing_hosts.last:
            lu.monitor.wrote(task.nexus, lu.settings)
        lu.monitor.failover_watch.last_write_s = monotonic()
    statistics = lu.statistics
    statistics.write_commands += 1
    statistics.write_bytes += length
    must_wait = is_durable(lu, task, fua) or lu.ranges.conflicts(lba, lba + blocks, True)
    if not must_wait and (not data or lu.store.write_now(lba * size, data)):
        return Result(0, None, b"", length)
    return _write_later(lu, task, lba, blocks, fua)


async def _write_later(lu: LogicalUnit, task: Task, lba: int, blocks: int, fua: int) -> Result:
    length = blocks * lu.block_size
    async with lu.ranges.hold(task, lba, lba + blocks):
        data = whole_blocks(task.data_out, length, lu.block_size)
        if data:
            await lu.store.write(lba * lu.block_size, data, durable=is_durable(lu, task, fua))
    return Result(data_out_length=length)


def cached_bytes(lu: LogicalUnit, task: Task) -> int:
    """Return how much of a command's data-out can stay in the page cache."""
    fua = task.cdb[1] & FUA if task.row.length > 6 else 0  # in WRITE(6), that bit is in the LBA
    return 0 if is_durable(lu, task, fua) else sum(map(len, task.data_out))


def is_durable(lu: LogicalUnit, task: Task, fua: int = 0) -> bool:
    """Return whether a write must reach the medium before its response.

    It must with FUA=1 or WCE=0, if its host does not flush, and until its host has been recorded as
    a writer.
    """
    return bool(fua) or not (lu.mode.write_cache_enabled and lu.stale_hosts.may_cache(task.nexus))


def whole_blocks(data: Sequence[Buffer], length: int, block_size: int) -> list[memoryview]:
    """Return the data to write for a CDB that specifies `length` bytes.

    If less arrived, the blocks that arrived are written; if more arrived, the rest is ignored (RFC
    7143 section 11.4.5.1). Raises ScsiError if the data ends inside a block, because GOOD would
    mean that this block is written too.
    """
    left = min(length, sum(map(len, data)))
    if left % block_size:
        raise wrong_data_out_length(length)
    kept: list[memoryview] = []
    for buffer in data:
        if not left:
            break
        piece = memoryview(buffer)[:left]
        kept.append(piece)
        left -= len(piece)
    return kept
