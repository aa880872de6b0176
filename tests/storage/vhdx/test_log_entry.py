"""Log entries: built entries can be parsed, and damaged ones are invalid."""

import random
from uuid import UUID

import pytest

from pyiscsi_target.storage.vhdx.format import (
    LOG_SECTOR_BYTES,
    MIB,
    LogEntryHeader,
    ZeroDescriptor,
    sealed,
)
from pyiscsi_target.storage.vhdx.log_entry import (
    Update,
    build_entry,
    entry_length,
    parse_header,
    parse_updates,
)

GUID = UUID(int=7)


def entry(count, number=(5 << 32) + 9):
    source = random.Random(count)
    sectors = {at * 3 * LOG_SECTOR_BYTES: source.randbytes(LOG_SECTOR_BYTES) for at in range(count)}
    header = LogEntryHeader(entry_length(count), 4096, number, count, GUID, 2 * MIB, 3 * MIB)
    return header, sectors, build_entry(header, sectors)


@pytest.mark.parametrize("count", [0, 1, 2, 126])
def test_entry_round_trips(count):
    header, sectors, data = entry(count)
    assert len(data) == header.entry_length
    assert parse_header(data, GUID, MIB) == header
    assert parse_updates(header, data) == [Update(at, sector) for at, sector in sectors.items()]


def test_any_flipped_bit_invalidates_the_entry():
    header, _, data = entry(1)
    source = random.Random(1)
    for at in [*range(4, 8), *(source.randrange(len(data)) for _ in range(300))]:
        changed = bytearray(data)
        changed[at] ^= 1 << source.randrange(8)
        assert parse_updates(header, bytes(changed)) is None


@pytest.mark.parametrize(
    ("offset", "value"),
    [
        (0, b"logx"),
        (8, bytes(4)),  # EntryLength
        (8, b"\x01\x20\0\0"),
        (8, b"\0\0\0\x02"),
        (12, b"\x01\0\0\0"),  # Tail
        (12, b"\0\0\x10\0"),
        (16, bytes(8)),  # SequenceNumber
        (24, b"\xff\0\0\0"),  # DescriptorCount
        (32, bytes(16)),  # LogGuid
    ],
)
def test_invalid_header_is_rejected(offset, value):
    _, _, data = entry(1)
    changed = bytearray(data)
    changed[offset : offset + len(value)] = value
    assert parse_header(bytes(changed), GUID, MIB) is None


@pytest.mark.parametrize(
    ("offset", "value"),
    [
        (64, b"desk"),
        (64 + 16, b"\x01"),  # FileOffset
        (64 + 24, b"\x01"),  # SequenceNumber
        (4096, b"date"),
        (4096 + 4, b"\x01"),  # SequenceHigh
        (8192 - 4, b"\x01"),  # SequenceLow
    ],
)
def test_inconsistent_descriptor_or_data_sector_invalidates_the_entry(offset, value):
    header, _, data = entry(1)
    changed = bytearray(data)
    changed[offset : offset + len(value)] = value
    assert parse_updates(header, sealed(changed)) is None


@pytest.mark.parametrize(
    ("length", "file_offset", "number", "valid"),
    [(8192, 4096, 9, True), (8191, 4096, 9, False), (8192, 1, 9, False), (8192, 4096, 8, False)],
)
def test_zero_descriptor_must_be_aligned_and_match_the_sequence_number(
    length, file_offset, number, valid
):
    header, _, data = entry(1, number=9)
    changed = bytearray(data)
    changed[64:96] = ZeroDescriptor(length, file_offset, number).pack()
    found = parse_updates(header, sealed(changed))
    assert found == ([Update(file_offset, None, length)] if valid else None)
