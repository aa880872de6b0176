"""EXTENDED COPY(LID1) and RECEIVE COPY RESULTS (SPC-4 clauses 6.3 and 6.21 to 6.24).

The initiator specifies disks (CSCDs: copy sources and copy destinations) and the ranges to copy
(segments). Disks are looked up only among the LUNs of the initiator's own session. Other targets
searched all of their disks, which let any initiator read and write every disk (CVE-2020-28374 and
CVE-2021-3139).

The entire parameter list is validated before anything is copied. Only a copy's status is retained.
"""

import struct
from collections.abc import Iterator, Sequence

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
from .copying import CopyFailed, Range, copy, copy_aborted, remember
from .vpd import COPY_DESCRIPTOR_TYPES, DESIGNATOR_EUI64, DESIGNATOR_NAA

# LIST IDENTIFIER, LIST ID USAGE (bits 4 and 3), and the lengths of the CSCDs, the segments and the
# inline data
HEADER = struct.Struct(">BBHxxxxII")
_NO_IDENTIFIER = 0x18  # LIST ID USAGE 11b

# Identification descriptor CSCD descriptor: type, flags, and a designator of VPD page 83h with its
# code set, kind and length
CSCD = struct.Struct(">BBxxBBxB20sxxxx")
_Cscd = tuple[int, int, int, int, int, bytes]
BY_DESIGNATOR = 0xE4
_NULL = 0x20  # the descriptor refers to no device
_KIND = 0x3F  # ASSOCIATION (0: logical unit) and DESIGNATOR TYPE

# Block device to block device segment descriptors: type, flags, length, source index, destination
# index, amount to copy, source LBA and destination LBA. The second type counts bytes, and adds the
# byte offsets within the first blocks.
SEGMENT = struct.Struct(">BBHHHIQQ")
OFFSETS = struct.Struct(">HH")
BLOCKS, BYTES = 0x02, 0x0A
_SEGMENT_LENGTHS = {BLOCKS: SEGMENT.size, BYTES: SEGMENT.size + OFFSETS.size}
_DC = 0x02  # the count is in destination blocks

# After AVAILABLE DATA: COPY MANAGER STATUS, segments processed, transfer count units and transfer
# count
_COPY_STATUS = struct.Struct(">IBHBI")
_IN_BYTES = 0
# After AVAILABLE DATA: the maximum CSCD and segment counts, the maximum list and segment lengths,
# the concurrent copies in total and per nexus, the segment granularity, and the number of
# descriptor types. The zeroes mean that inline, held and stream data are not supported.
_OPERATING_PARAMETERS = struct.Struct(">4xHHII14xHBBxx3xB")

# COPY MANAGER STATUS
IN_PROGRESS, COMPLETED, FAILED = 0, 1, 2


def parameter_list_length(lu: LogicalUnit, cdb: bytes) -> int:
    """Return the length of a copy command's data-out. Raises ScsiError."""
    length = int.from_bytes(cdb[10:14], "big")
    if length > limits.MAXIMUM_COPY_LIST_LENGTH_BYTES:
        raise parameter_list_length_error()
    return length


def extended_copy(lu: LogicalUnit, task: Task) -> Outcome:
    """EXTENDED COPY(LID1). The command may be sent to any disk that the initiator can access."""
    length = parameter_list_length(lu, task.cdb)
    if not length:
        return Result(data_out_length=0)
    data = b"".join(task.data_out)[:length]
    ranges = parse_list(task.nexus, data)
    result = CopyResult(IN_PROGRESS)
    if (data[1] & _NO_IDENTIFIER) != _NO_IDENTIFIER:
        remember(task.nexus, data[:1], result)
    return _copy(lu, task, ranges, result)


async def _copy(lu: LogicalUnit, task: Task, ranges: list[Range], result: CopyResult) -> Result:
    lu.tasks.queue(task)  # a reload or PREEMPT waits only for the current piece
    try:
        for copy_range in ranges:
            await copy(task, copy_range, result.count)
            result.segments += 1
        result.status = COMPLETED
    except CopyFailed as failed:
        if failed.lu is lu:
            raise failed.reason from None
        raise copy_aborted(Asc.THIRD_PARTY_DEVICE_FAILURE, result.segments) from None
    except TaskAborted:
        if task.aborted:
            raise
        # Only the copy's task on one of the disks was aborted, for example by a reset.
        raise copy_aborted(Asc.THIRD_PARTY_DEVICE_FAILURE, result.segments) from None
    finally:
        if result.status == IN_PROGRESS:
            result.status = FAILED
    return Result(data_out_length=int.from_bytes(task.cdb[10:14], "big"))


# The parameter list


def parse_list(nexus: Nexus, data: bytes) -> list[Range]:
    """Return the ranges that a parameter list asks to copy. Raises ScsiError."""
    if len(data) < HEADER.size:
        raise parameter_list_length_error()
    _, _, cscds_length, segments_length, inline_length = HEADER.unpack_from(data)
    start = HEADER.size + cscds_length
    end = start + segments_length
    if end + inline_length > len(data) or cscds_length % CSCD.size:
        raise parameter_list_length_error()
    if inline_length:
        raise _illegal_request(Asc.INLINE_DATA_LENGTH_EXCEEDED)
    cscds = [*CSCD.iter_unpack(data[HEADER.size : start])]
    if len(cscds) > limits.MAXIMUM_CSCD_COUNT:
        raise _illegal_request(Asc.TOO_MANY_TARGET_DESCRIPTORS)
    if any(cscd[0] != BY_DESIGNATOR for cscd in cscds):
        raise _illegal_request(Asc.UNSUPPORTED_TARGET_DESCRIPTOR_TYPE_CODE)
    segments = [*_split_segments(data[start:end])]
    if len(segments) > limits.MAXIMUM_SEGMENT_COUNT:
        raise _illegal_request(Asc.TOO_MANY_SEGMENT_DESCRIPTORS)
    return [_range_of(nexus, cscds, segment) for segment in segments]


def _illegal_request(asc: Asc) -> ScsiError:
    return ScsiError(SenseKey.ILLEGAL_REQUEST, asc)


def _split_segments(data: bytes) -> Iterator[bytes]:
    while data:
        length = _SEGMENT_LENGTHS.get(data[0])
        if length is None:
            raise _illegal_request(Asc.UNSUPPORTED_SEGMENT_DESCRIPTOR_TYPE_CODE)
        if len(data) < length:
            raise parameter_list_length_error()
        yield data[:length]
        data = data[length:]


def _range_of(nexus: Nexus, cscds: Sequence[_Cscd], segment: bytes) -> Range:
    kind, flags, _, *indexes, length, from_lba, to_lba = SEGMENT.unpack_from(segment)
    source, destination = (_find_disk(nexus, cscds, index) for index in indexes)
    from_bytes, to_bytes = from_lba * source.block_size, to_lba * destination.block_size
    if kind == BLOCKS:
        length = (length & 0xFFFF) * (destination if flags & _DC else source).block_size
    else:
        from_offset, to_offset = OFFSETS.unpack_from(segment, SEGMENT.size)
        from_bytes += from_offset
        to_bytes += to_offset
    if length > limits.MAXIMUM_SEGMENT_LENGTH_BYTES:
        raise invalid_parameter_field(SEGMENT.size)
    for lu, first_byte in ((source, from_bytes), (destination, to_bytes)):
        if length % lu.block_size or first_byte % lu.block_size:
            raise copy_aborted(Asc.INEXACT_SEGMENT)
        if first_byte + length > lu.block_count * lu.block_size:
            raise copy_aborted(Asc.COPY_TARGET_DEVICE_NOT_REACHABLE)
    return Range(source, from_bytes, destination, to_bytes, length)


def _find_disk(nexus: Nexus, cscds: Sequence[_Cscd], index: int) -> LogicalUnit:
    """Find the disk that a CSCD descriptor identifies, among the LUNs of the nexus.

    Initiators identify a disk by its NAA designator or its EUI-64.
    """
    if index < len(cscds):
        _, flags, _, kind, length, designator = cscds[index]
        wanted = kind & _KIND, designator[:length] or None
        found: set[LogicalUnit] = {
            lu
            for lu in units_of(nexus)
            if lu.settings.copy_offload
            and wanted in ((DESIGNATOR_NAA, lu.identity.naa), (DESIGNATOR_EUI64, lu.identity.eui64))
        }
        if len(found) == 1 and not flags & _NULL:
            return found.pop()
    raise copy_aborted(Asc.COPY_TARGET_DEVICE_NOT_REACHABLE)


# RECEIVE COPY RESULTS


def receive_copy_status(lu: LogicalUnit, task: Task) -> Result:
    """RECEIVE COPY STATUS(LID1): the progress of the copy with the given list identifier."""
    result: CopyResult | None = task.nexus.copies.get(task.cdb[2:3])
    if result is None:
        raise invalid_cdb_field(2, 7)
    data = _COPY_STATUS.pack(8, result.status, result.segments, _IN_BYTES, result.copied_bytes)
    return Result(data=data[: int.from_bytes(task.cdb[10:14], "big")])


def receive_copy_operating_parameters(lu: LogicalUnit, task: Task) -> Result:
    """RECEIVE COPY OPERATING PARAMETERS: the limits of EXTENDED COPY."""
    granularity = lu.block_size.bit_length() - 1
    parameters = _OPERATING_PARAMETERS.pack(
        limits.MAXIMUM_CSCD_COUNT,
        limits.MAXIMUM_SEGMENT_COUNT,
        limits.MAXIMUM_COPY_LIST_LENGTH_BYTES,
        limits.MAXIMUM_SEGMENT_LENGTH_BYTES,
        limits.CONCURRENT_COPIES,
        limits.CONCURRENT_COPIES,
        granularity,
        len(COPY_DESCRIPTOR_TYPES),
    )
    data = parameters + COPY_DESCRIPTOR_TYPES
    data = len(data).to_bytes(4, "big") + data
    return Result(data=data[: int.from_bytes(task.cdb[10:14], "big")])
