"""The SCSI commands that the checks send."""

import struct
from dataclasses import dataclass

from ..client import Result, cdbs
from ..scsi.sense import SenseKey
from ..scsi.task import Status

_LBA_10_MAXIMUM = 0xFFFF_FFFF


@dataclass(frozen=True, slots=True)
class Request:
    """A command to send, with its data-out and the number of data-in bytes to expect."""

    name: str
    cdb: bytes
    data_out: bytes = b""
    read_length: int = 0


TEST_UNIT_READY = Request("TEST UNIT READY", cdbs.test_unit_ready())
READ_CAPACITY_10 = Request("READ CAPACITY(10)", bytes([0x25, *bytes(9)]), read_length=8)
READ_CAPACITY_16 = Request("READ CAPACITY(16)", cdbs.read_capacity_16(32), read_length=32)
# An empty parameter list changes nothing (SPC-5).
MODE_SELECT_6_NOTHING = Request("empty MODE SELECT(6)", bytes([0x15, 0x10, 0, 0, 0, 0]))
# Covers the whole medium, like the command that Windows sends
SYNCHRONIZE_CACHE = Request("SYNCHRONIZE CACHE(10)", cdbs.synchronize_cache_10())


def inquiry(page: int | None = None, allocation_length: int = 255) -> Request:
    """INQUIRY for standard data, or for a vital product data page."""
    name = "INQUIRY" if page is None else f"INQUIRY of page {page:02X}h"
    return Request(name, cdbs.inquiry(allocation_length, page), read_length=allocation_length)


def report_luns(allocation_length: int = 16 << 10) -> Request:
    """REPORT LUNS without well-known logical units."""
    return Request(
        "REPORT LUNS", cdbs.report_luns(allocation_length), read_length=allocation_length
    )


def mode_sense_6(page: int, allocation_length: int = 192) -> Request:
    """MODE SENSE(6), by default with the 192-byte allocation length that Windows uses."""
    name = f"MODE SENSE(6) of page {page:02X}h"
    command = bytes([0x1A, 0, page, 0, allocation_length, 0])
    return Request(name, command, read_length=allocation_length)


def read(lba: int, block_count: int, block_size: int) -> Request:
    """READ(10), or READ(16) for a large address."""
    command = _medium_cdb(0x28, 0x88, lba, block_count)
    return Request(f"READ of LBA {lba}", command, read_length=block_count * block_size)


def write(lba: int, data: bytes, block_size: int, *, fua: bool = False) -> Request:
    """WRITE(10), or WRITE(16) for a large address. Empty `data` gives a zero-length write."""
    command = _medium_cdb(0x2A, 0x8A, lba, len(data) // block_size, cdbs.FUA if fua else 0)
    name = f"WRITE of LBA {lba}" if data else "WRITE of zero blocks"
    return Request(name + (" with FUA" if fua else ""), command, data)


def get_lba_status(lba: int) -> Request:
    """GET LBA STATUS with an allocation length for one descriptor."""
    command = struct.pack(">BBQIxx", 0x9E, 0x12, lba, 24)
    return Request("GET LBA STATUS", command, read_length=24)


def unmap(*extents: tuple[int, int]) -> Request:
    """UNMAP for (LBA, block count) ranges. An empty list is valid (SBC-4)."""
    descriptors = b"".join(struct.pack(">QI4x", lba, count) for lba, count in extents)
    data = struct.pack(">HH4x", len(descriptors) + 6, len(descriptors)) + descriptors
    name = "UNMAP" if extents else "empty UNMAP"
    return Request(name, struct.pack(">B6xHx", 0x42, len(data)), data)


def _medium_cdb(opcode_10: int, opcode_16: int, lba: int, count: int, flags: int = 0) -> bytes:
    if lba <= _LBA_10_MAXIMUM:
        return struct.pack(">BBIxHx", opcode_10, flags, lba, count)
    return struct.pack(">BBQIxx", opcode_16, flags, lba, count)


def is_illegal_request(result: Result) -> bool:
    """Whether the command ended in ILLEGAL REQUEST."""
    sense = result.sense
    return (
        result.status == Status.CHECK_CONDITION
        and sense is not None
        and sense.key == SenseKey.ILLEGAL_REQUEST
    )
