"""UNMAP and GET LBA STATUS: logical block provisioning management (SBC-4 clause 4.7).

Deallocated and anchored blocks read as zeroes (LBPRZ=1). Anchored blocks keep their space, so
writing them cannot fail because the medium is full. Not every store supports that (ANC_SUP).
"""

import struct
from typing import cast

from construct import Int16ub, Int32ub, Int64ub, Padding, Struct

from ...storage.base import Provisioning, end_of, whole_blocks
from .. import limits
from ..disk_limits import unmap_granularity
from ..logical_unit import LogicalUnit
from ..scheduling.drive_estimate import PAGE_BYTES
from ..sense import invalid_parameter_field, parameter_list_length_error, retry_command
from ..task import Outcome, Result, Task
from .admission import check_state
from .read_write import flush, is_durable, lba_out_of_range, parts_of
from .row import CommandRow

ANCHOR = 0x01  # a bit in byte 1 of UNMAP's CDB
_ANCHOR_PART_BYTES = 1 << 27  # the command can be aborted between two parts
_UNMAP_PART_BYTES = 32 << 20  # an UNMAP reserves room under the write-back limit for this much

# SBC-4 tables 120 and 121
UNMAP_HEADER = Struct(
    "unmap_data_length" / Int16ub,
    "block_descriptor_data_length" / Int16ub,
    Padding(4),
)
UNMAP_DESCRIPTOR = Struct("lba" / Int64ub, "blocks" / Int32ub, Padding(4))

# SBC-4 tables 53 and 54
LBA_STATUS_HEADER = Struct("parameter_data_length" / Int32ub, Padding(4))
# Packs an LBA, its number of blocks and its provisioning status, up to 1024 times per response.
_pack_lba_status = struct.Struct(">QIB3x").pack
_LBA_STATUS_LENGTH = 16
_BLOCKS_MAX = 0xFFFF_FFFF
_EXTENTS_MAX = 1024  # per GET LBA STATUS, even if the allocation length has room for more


def zeroed_bytes(lu: LogicalUnit, length_bytes: int) -> int:
    """Return how many bytes the store may write to zero or unmap this many.

    A store that anchors writes only its tables. Any other may have to write the zeroes.
    """
    return 1 if lu.store.capabilities.anchors else length_bytes


def unmapped_bytes(lu: LogicalUnit, task: Task) -> int:
    """Return how many bytes the store may write for one part of an UNMAP."""
    return zeroed_bytes(lu, _UNMAP_PART_BYTES)


def unmap(lu: LogicalUnit, task: Task) -> Outcome:
    """UNMAP (SBC-4 clause 5.32). The whole list is checked before anything is unmapped."""
    length = int.from_bytes(task.cdb[7:9], "big")
    if not length:
        return Result(data_out_length=0)
    data = b"".join(task.data_out)[:length]
    extents = [(lba, blocks) for lba, blocks in _parse_unmap_list(lu, data) if blocks]
    return _unmap(lu, task, extents, length)


def _parse_unmap_list(lu: LogicalUnit, data: bytes) -> list[tuple[int, int]]:
    """Return the (LBA, blocks) pairs of an UNMAP parameter list. Raises ScsiError."""
    if len(data) < UNMAP_HEADER.sizeof():
        raise parameter_list_length_error()
    header = UNMAP_HEADER.parse(data)
    size = UNMAP_DESCRIPTOR.sizeof()
    first = UNMAP_HEADER.sizeof()
    # If the header's length ends inside a descriptor, that descriptor is ignored. If the data is
    # shorter than the header says, that is an error.
    count = header.block_descriptor_data_length // size
    if header.unmap_data_length + 2 > len(data) or first + count * size > len(data):
        raise parameter_list_length_error()
    if count > limits.MAXIMUM_UNMAP_BLOCK_DESCRIPTOR_COUNT:
        raise invalid_parameter_field(2, 7)
    extents = []
    total = 0
    for offset in range(first, first + count * size, size):
        descriptor = UNMAP_DESCRIPTOR.parse(data[offset : offset + size])
        if descriptor.lba + descriptor.blocks > lu.block_count:
            raise lba_out_of_range()
        total += descriptor.blocks
        if total > limits.MAXIMUM_UNMAP_LBA_COUNT:
            raise invalid_parameter_field(offset + 8, 7)
        extents.append((descriptor.lba, descriptor.blocks))
    return extents


async def _unmap(
    lu: LogicalUnit, task: Task, extents: list[tuple[int, int]], length: int
) -> Result:
    size, part_bytes = lu.block_size, 0
    has_filled_batch = False
    for lba, blocks in extents:
        if part_bytes >= _UNMAP_PART_BYTES or has_filled_batch:
            await _wait_for_next_part(lu, task)
            part_bytes = 0
        part_bytes += zeroed_bytes(lu, blocks * size)
        async with lu.ranges.hold(task, lba, lba + blocks):
            if task.cdb[1] & ANCHOR:
                await anchor(lu, task, lba, blocks)
            else:
                async with lu.tasks.part(task):
                    await lu.store.deallocate(lba * size, blocks * size)
        # Even a store that anchors dirties the partial pages at the ends of a range.
        has_partial_pages = (lba * size) % PAGE_BYTES != 0 or (blocks * size) % PAGE_BYTES != 0
        has_filled_batch = has_partial_pages and not lu.tasks.write_back.has_room
    if extents and is_durable(lu, task):
        await flush(lu)
    return Result(data_out_length=length)


async def _wait_for_next_part(lu: LogicalUnit, task: Task) -> None:
    """Reserve room again, as a QUEUED task if the UNMAP must wait. Raises if it may not run."""
    lu.tasks.write_back.release(task)
    if lu.tasks.write_back.try_acquire(task, _UNMAP_PART_BYTES):
        return
    lu.tasks.check_may_continue(task)  # first, because a queued task is no longer stale
    size = lu.block_size, lu.block_count
    lu.tasks.queue(task)
    await lu.tasks.wait_for_room(task, _UNMAP_PART_BYTES)
    check_state(lu, task, cast(CommandRow, task.row))
    if size != (lu.block_size, lu.block_count):
        raise retry_command()


async def anchor(lu: LogicalUnit, task: Task, lba: int, blocks: int) -> None:
    """Anchor blocks that the task has locked. Raises StorageError and TaskAborted."""
    for part in parts_of(lu, lba, blocks, _ANCHOR_PART_BYTES):
        async with lu.tasks.part(task):
            await lu.store.anchor(part.start * lu.block_size, len(part) * lu.block_size)


def get_lba_status(lu: LogicalUnit, task: Task) -> Outcome:
    """GET LBA STATUS (SBC-4 clause 5.6), beginning at the starting LBA."""
    lba = int.from_bytes(task.cdb[2:10], "big")
    if lba >= lu.block_count:
        raise lba_out_of_range()
    return _get_lba_status(lu, task, lba)


async def _get_lba_status(lu: LogicalUnit, task: Task, lba: int) -> Result:
    allocation_length = int.from_bytes(task.cdb[10:14], "big")
    room = (allocation_length - LBA_STATUS_HEADER.sizeof()) // _LBA_STATUS_LENGTH
    async with lu.tasks.query(task):
        if lba >= lu.block_count:
            raise lba_out_of_range()
        extents = await _extents(lu, lba, max(1, min(room, _EXTENTS_MAX)))
    body = b"".join(
        _pack_lba_status(first, end - first, state.value) for first, end, state in extents
    )
    header = LBA_STATUS_HEADER.build({"parameter_data_length": len(body) + 4})
    return Result(data=(header + body)[:allocation_length])


async def _extents(lu: LogicalUnit, lba: int, limit: int) -> list[tuple[int, int, Provisioning]]:
    """Return the first LBA, end LBA and state of at most `limit` extents, starting at `lba`.

    Extents are rounded to the unmap granularity, and a partly mapped granule counts as mapped,
    because Windows (ClasspDeviceGetLBAStatusWorker) stops reading at the first extent that is not a
    whole number of granules. There are two exceptions: the first extent starts at `lba`, which QEMU
    requires, and the last one ends at the disk's capacity.

    An extent that overflows the 32-bit block count is truncated and ends the list.
    """
    if not lu.thin:
        return [(lba, min(lu.block_count, lba + _BLOCKS_MAX), Provisioning.MAPPED)]
    size, granule = lu.block_size, unmap_granularity(lu)
    start_bytes, end_bytes = (lba - lba % granule) * size, lu.block_count * size
    found = await lu.store.extents(start_bytes, end_bytes - start_bytes, limit)
    extents = []
    for extent in whole_blocks(found, granule * size, end_bytes)[:limit]:
        first, end = max(lba, extent.offset_bytes // size), end_of(extent) // size
        if end - first > _BLOCKS_MAX:
            extents.append((first, (first + _BLOCKS_MAX) // granule * granule, extent.state))
            break
        extents.append((first, end, extent.state))
    return extents
