"""ODX commands, each as its CDB and its data-out."""

import struct

from pyiscsi_target.scsi.commands.token_copy import (
    INFORMATION,
    POPULATE_HEADER,
    RANGE,
    WRITE_HEADER,
    ZERO_TOKEN_TYPE,
)

Ranges = list[tuple[int, int]]  # LBA and blocks
ZERO_TOKEN = (ZERO_TOKEN_TYPE + bytes.fromhex("0000 01F8")).ljust(512, b"\0")


def _command(action: int, identifier: int, header: struct.Struct, ranges: Ranges, *fields: object):
    listed = b"".join(RANGE.pack(*one) for one in ranges)
    data = header.pack(header.size + len(listed) - 2, *fields, len(listed)) + listed
    return struct.pack(">BB4xIIxx", 0x83, action, identifier, len(data)), [data]


def populate_token(ranges: Ranges, identifier: int = 1, *, timeout_s: int = 0, rod_type: int = 0):
    flags = 0x02 if rod_type else 0
    return _command(0x10, identifier, POPULATE_HEADER, ranges, flags, timeout_s, rod_type)


def write_using_token(
    token: bytes, ranges: Ranges, identifier: int = 2, *, offset: int = 0, flags: int = 0
):
    return _command(0x11, identifier, WRITE_HEADER, ranges, flags, offset, token)


def receive_information(identifier: int = 1) -> bytes:
    return struct.pack(">BBI4xIxx", 0x84, 0x07, identifier, 1024)


def parse_information(data: bytes) -> tuple[int, int, bytes]:
    """Return the status, the transfer count and the token."""
    assert int.from_bytes(data[:4]) == len(data) - 4
    _, status, _, blocks, _ = INFORMATION.unpack_from(data, 4)
    return status, blocks, data[38:]
