"""Offloaded Data Transfer (ODX): POPULATE TOKEN, WRITE USING TOKEN and their results (SBC-3).

A token grants nothing. It is looked up only among the LUNs of the initiator's own session, and
`copying` checks each piece as a READ of the source and a WRITE of the destination. IMMED makes no
difference: the status always comes after the copy.
"""

import struct
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from secrets import token_bytes
from time import monotonic

from .. import limits
from ..logical_unit import LogicalUnit, units_of
from ..sense import (
    Asc,
    ScsiError,
    SenseKey,
    invalid_cdb_field,
    invalid_parameter_field,
    parameter_list_length_error,
)
from ..task import CopyResult, Nexus, Outcome, Result, Task, TaskAborted
from ..tokens import TOKEN_BYTES, Token
from .copying import CopyFailed, Range, copy, copy_aborted, remember, zero
from .extended_copy import BY_DESIGNATOR, CSCD, parameter_list_length
from .read_write import lba_out_of_range
from .vpd import CODE_SET_BINARY, DESIGNATOR_NAA

# Each list starts with its length and flags, and its header ends with the length of the ranges.
POPULATE_HEADER = struct.Struct(">HBxIIxxH")  # INACTIVITY TIMEOUT, ROD TYPE
WRITE_HEADER = struct.Struct(f">HB5xQ{TOKEN_BYTES}s6xH")  # OFFSET INTO ROD, ROD TOKEN
RANGE = struct.Struct(">QI4x")  # LBA, blocks
RTV = DEL_TKN = 0x02
ZERO_TOKEN_TYPE = bytes.fromhex("FFFF0001")
_CHANGE_VULNERABLE = 0x0080_0001  # a point-in-time copy that a write may revoke
# The point-in-time ROD types that are accepted: default, change vulnerable, and any.
_ROD_TYPES = (0x0080_0000, _CHANGE_VULNERABLE, 0x0080_FFFF)
# The start of a token: its type, its length, an identifier, the source disk, the number of bytes
# that it represents, and their block size
_TOKEN_HEADER = struct.Struct(">II8s32s8xQ32xI60x")

# After AVAILABLE DATA: the service action, COPY OPERATION STATUS, TRANSFER COUNT UNITS, TRANSFER
# COUNT, and the length of the token descriptor
INFORMATION = struct.Struct(">BB9xBQ8xI")
_IN_BLOCKS = 0xF1
COMPLETED, FAILED, TRUNCATED, IN_PROGRESS = 0x01, 0x02, 0x03, 0x11

_Step = Callable[..., Awaitable[int]]  # takes `deadline_s`, and returns how many bytes it wrote


class _InvalidToken(ScsiError):
    def __init__(self, asc: Asc) -> None:
        super().__init__(SenseKey.ILLEGAL_REQUEST, asc)


def _parse_ranges(lu: LogicalUnit, data: bytes, start: int) -> list[tuple[int, int]]:
    """Return the first and the end block of each range that is not empty. Raises ScsiError."""
    length = int.from_bytes(data[start - 2 : start], "big")
    if len(data) < start + length:
        raise parameter_list_length_error()
    if not length or length % RANGE.size:
        raise invalid_parameter_field(start - 2, 7)
    if length > limits.MAXIMUM_TOKEN_RANGE_COUNT * RANGE.size:
        raise ScsiError(SenseKey.ILLEGAL_REQUEST, Asc.TOO_MANY_SEGMENT_DESCRIPTORS)
    ranges = [(lba, lba + count) for lba, count in RANGE.iter_unpack(data[start : start + length])]
    if any(end > lu.block_count for _, end in ranges):
        raise lba_out_of_range()
    return [(first, end) for first, end in ranges if first < end]


def _start(task: Task) -> CopyResult:
    """Create the result of a command, and store it under the command's list identifier.

    It starts as FAILED, and replaces any earlier result with that identifier. If this command
    fails, RECEIVE ROD TOKEN INFORMATION therefore cannot return an earlier command's token.
    """
    result = CopyResult(FAILED, service_action=task.cdb[1] & 0x1F)
    remember(task.nexus, task.cdb[6:10], result)
    return result


def populate_token(lu: LogicalUnit, task: Task) -> Outcome:
    """POPULATE TOKEN. The initiator fetches the token with RECEIVE ROD TOKEN INFORMATION."""
    if not (length := parameter_list_length(lu, task.cdb)):
        return Result(data_out_length=0)
    result, data = _start(task), b"".join(task.data_out)[:length]
    ranges = _parse_ranges(lu, data, POPULATE_HEADER.size)
    _, flags, timeout_s, rod_type, _ = POPULATE_HEADER.unpack_from(data)
    if timeout_s > limits.MAXIMUM_TOKEN_TIMEOUT_S:
        raise invalid_parameter_field(4, 7)
    if flags & RTV and rod_type not in _ROD_TYPES:
        raise invalid_parameter_field(8, 7)
    return _populate(lu, task, ranges, timeout_s or limits.DEFAULT_TOKEN_TIMEOUT_S, result)


async def _populate(
    lu: LogicalUnit, task: Task, ranges: list[tuple[int, int]], timeout_s: int, result: CopyResult
) -> Result:
    length = sum(end - first for first, end in ranges) * lu.block_size
    naa = lu.identity.naa
    source = CSCD.pack(BY_DESIGNATOR, 0, CODE_SET_BINARY, DESIGNATOR_NAA, len(naa), naa)
    fields = _CHANGE_VULNERABLE, TOKEN_BYTES - 8, token_bytes(8), source, length, lu.block_size
    token = lu.ranges.tokens.create(_TOKEN_HEADER.pack(*fields), ranges, timeout_s)
    for first, end in ranges:
        async with lu.ranges.hold(task, first, end):
            pass  # writes that were running have now ended, and later ones revoke the token
    result.status, result.token, result.copied_bytes = COMPLETED, token.value, length
    return Result(data_out_length=parameter_list_length(lu, task.cdb))


def write_using_token(lu: LogicalUnit, task: Task) -> Outcome:
    """WRITE USING TOKEN. The entire parameter list is validated before anything is written."""
    if not (length := parameter_list_length(lu, task.cdb)):
        return Result(data_out_length=0)
    result, data = _start(task), b"".join(task.data_out)[:length]
    ranges, size = _parse_ranges(lu, data, WRITE_HEADER.size), lu.block_size
    _, flags, offset, value, _ = WRITE_HEADER.unpack_from(data)
    extents = [(first * size, (end - first) * size) for first, end in ranges]
    total_bytes = sum(length for _, length in extents)
    steps: list[tuple[_Step, int]]
    if value.startswith(ZERO_TOKEN_TYPE):
        steps = [(partial(zero, task, lu, at, length), length) for at, length in extents]
        return _write(lu, task, steps, total_bytes, result)
    source, token = _find_token(task.nexus, value)
    tokens = source.ranges.tokens

    def use_token() -> None:
        if token.why_invalid is not None:
            raise _InvalidToken(token.why_invalid)
        tokens.renew(token)

    use_token()
    if source is lu and any(token.overlaps(first, end) for first, end in ranges):
        raise invalid_parameter_field(WRITE_HEADER.size, 7)  # the write would revoke its own token
    parts = [*_pair(source, token, offset * size, lu, extents)]
    if extents and not parts:
        raise invalid_parameter_field(8, 7)
    steps = [
        (partial(copy, task, part, before_read=use_token), part.length_bytes) for part in parts
    ]
    delete = partial(tokens.invalidate, [token] if flags & DEL_TKN else [], Asc.TOKEN_DELETED)
    return _write(lu, task, steps, total_bytes, result, delete)


def _find_token(nexus: Nexus, value: bytes) -> tuple[LogicalUnit, Token]:
    for lu in units_of(nexus):
        if (token := lu.ranges.tokens.find(value)) is not None:
            return lu, token
    raise _InvalidToken(Asc.TOKEN_UNKNOWN)


def _pair(
    source: LogicalUnit,
    token: Token,
    skip_bytes: int,
    destination: LogicalUnit,
    extents: list[tuple[int, int]],
) -> Iterator[Range]:
    """Yield the ranges that copy a token's data to the destination's `extents`.

    This skips the first `skip_bytes` of the data, and stops when the data or the extents run out.
    Raises ScsiError.
    """
    size, remaining = source.block_size, extents[::-1]
    for first, end in token.ranges:
        from_bytes, end_bytes = first * size + skip_bytes, end * size
        skip_bytes = max(0, from_bytes - end_bytes)
        while from_bytes < end_bytes and remaining:
            to_bytes, wanted = remaining.pop()
            length = min(wanted, end_bytes - from_bytes)
            if from_bytes % size or length % max(size, destination.block_size):
                raise ScsiError(SenseKey.ILLEGAL_REQUEST, Asc.INEXACT_SEGMENT)
            yield Range(source, from_bytes, destination, to_bytes, length)
            from_bytes += length
            if length < wanted:
                remaining.append((to_bytes + length, wanted - length))


async def _write(
    lu: LogicalUnit,
    task: Task,
    steps: list[tuple[_Step, int]],
    total_bytes: int,
    result: CopyResult,
    on_success: Callable[[], None] = lambda: None,
) -> Result:
    """Run the steps of a WRITE USING TOKEN until all are done or the time is up.

    Each step comes with the number of bytes that it should write. If the time is up, the command
    reports how much was written, and Windows sends the rest in another command.
    """
    lu.tasks.queue(task)  # a reload or PREEMPT waits only for the current piece
    deadline_s, result.status = monotonic() + limits.TOKEN_COPY_TIME_S, IN_PROGRESS
    try:
        for step, length in steps:
            written = await step(deadline_s=deadline_s)
            # Count the bytes only now, because a disk whose write cache is off is flushed at the
            # end of the step.
            result.count(written)
            if written < length or monotonic() >= deadline_s:
                break
        result.status = COMPLETED if result.copied_bytes == total_bytes else TRUNCATED
    except CopyFailed as failed:
        if failed.lu is lu or isinstance(failed.reason, _InvalidToken):
            raise failed.reason from None
        raise copy_aborted(Asc.THIRD_PARTY_DEVICE_FAILURE) from None
    except TaskAborted:
        if task.aborted:
            raise
        # Only the copy's task on one of the disks was aborted, not the command itself.
        raise copy_aborted(Asc.THIRD_PARTY_DEVICE_FAILURE) from None
    finally:
        if result.status == IN_PROGRESS:
            result.status = FAILED
    if result.status == TRUNCATED:
        blocks = result.copied_bytes // lu.block_size
        underrun = Asc.COPY_TARGET_DEVICE_DATA_UNDERRUN
        raise ScsiError(SenseKey.COPY_ABORTED, underrun, information=blocks)
    on_success()
    return Result(data_out_length=parameter_list_length(lu, task.cdb))


def receive_rod_token_information(lu: LogicalUnit, task: Task) -> Result:
    """RECEIVE ROD TOKEN INFORMATION: the result of the command with the given list identifier."""
    if (result := task.nexus.copies.get(task.cdb[2:6])) is None:
        raise invalid_cdb_field(2, 7)
    token = bytes(2) + result.token if result.token else b""
    blocks = result.copied_bytes // lu.block_size
    data = INFORMATION.pack(result.service_action, result.status, _IN_BLOCKS, blocks, len(token))
    data = (len(data) + len(token)).to_bytes(4, "big") + data + token
    return Result(data=data[: int.from_bytes(task.cdb[10:14], "big")])
