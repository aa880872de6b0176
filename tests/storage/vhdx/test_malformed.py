"""Damaged VHDX files are rejected with a clear error, or work without returning wrong data.

Every field of every structure is mutated and given a correct checksum, so that the value checks are
reached.
"""

import asyncio
import contextlib
import random
import struct
import tracemalloc
from itertools import product
from uuid import UUID

import pytest

from pyiscsi_target.storage.base import ImageKind, StorageError, StorageFault
from pyiscsi_target.storage.vhdx.create import NewDisk, create_vhdx
from pyiscsi_target.storage.vhdx.format import (
    BAT_REGION,
    CHECKSUM_OFFSET,
    DISK_SIZE_ITEM,
    HEADER_OFFSETS,
    IS_USER,
    LOG_SECTOR_BYTES,
    METADATA_REGION,
    REGION_TABLE_BYTES,
    REGION_TABLE_OFFSETS,
    Header,
    LogEntryHeader,
    sealed,
)
from pyiscsi_target.storage.vhdx.header import read_headers
from tests.support.storage.images import KIB, MIB
from tests.support.storage.recording_file import RecordingFile
from tests.support.storage.vhdx_disks import new_file, open_disk, read, reopened, write

HEADER_BYTES = Header.LAYOUT.size
LOG, METADATA, BAT, BLOCKS = MIB, 2 * MIB, 3 * MIB, 4 * MIB
SIZE = 4 * MIB
CONTENT = bytes((7,)) * 512
MEMORY_MAX = 64 * MIB
SPACE = 48 * MIB


def put(content, offset, data):
    changed = bytearray(content)
    changed[offset : offset + len(data)] = data
    return bytes(changed)


def put_sealed(content, start, length, offset, data):
    """Change a structure that has a checksum."""
    structure = bytearray(content[start : start + length])
    structure[offset : offset + len(data)] = data
    return put(content, start, sealed(structure))


async def _written(*, close):
    file = new_file(SIZE)
    disk = open_disk(file)
    for at in (0, 2):
        await write(disk, at * MIB, CONTENT)
    await disk.flush()
    if close:
        await disk.close()
    return file.killed()


@pytest.fixture(scope="module")
def clean():
    """A closed disk with blocks 0 and 2."""
    return asyncio.run(_written(close=True))


@pytest.fixture(scope="module")
def dirty():
    """The same, with a log to replay."""
    return asyncio.run(_written(close=False))


def assert_rejected(content, match, at=None):
    """Check that opening fails with an error that has the structure and its offset."""
    with pytest.raises(StorageError, match=match) as caught:
        reopened(content)
    assert caught.value.fault is StorageFault.INVALID
    assert str(caught.value).startswith("recorded: ")
    if at is not None:
        assert caught.value.offset_bytes == at
        assert f"at byte {at}" in str(caught.value)


VALUES_32 = (0, 7, MIB, 0xFFFF_FFFF)
VALUES_64 = (1 << 46, (1 << 64) - MIB)


def values():
    yield from (struct.pack("<I", value) for value in VALUES_32)
    yield from (struct.pack("<Q", value) for value in VALUES_64)


EXPECTED_FAULTS = (StorageFault.INVALID, StorageFault.SHORT, StorageFault.OUT_OF_SPACE)


async def survives(content):
    """Return whether the file opens. Any failure, then or later, must be a StorageError."""
    file = RecordingFile(content)
    file.space_bytes = SPACE
    try:
        disk = open_disk(file)
    except StorageError as error:
        if error.fault not in EXPECTED_FAULTS:
            raise
        return False
    size = min(disk.size_bytes, 2 * SIZE)
    with contextlib.suppress(StorageError):
        await read(disk, 0, size)
        await disk.write(size - 4096, [bytes((1,)) * 4096])
        await disk.deallocate(0, size)
        await disk.extents(0, disk.size_bytes, 8)
        await disk.close()
    return True


# Every field


def header_fields(clean, dirty):
    for at, data in product(range(8, 84, 4), values()):
        one = put_sealed(clean, HEADER_OFFSETS[0], HEADER_BYTES, at, data)
        yield put_sealed(one, HEADER_OFFSETS[1], HEADER_BYTES, at, data)


def region_table_fields(clean, dirty):
    for at, data in product(range(8, 16 + 2 * 32, 4), values()):
        content = clean
        for table in REGION_TABLE_OFFSETS:
            content = put_sealed(content, table, REGION_TABLE_BYTES, at, data)
        yield content


def metadata_fields(clean, dirty):
    fields = (*range(0, 32 + 5 * 32, 4), *range(64 * KIB, 64 * KIB + 40, 4))
    for at, data in product(fields, values()):
        yield put(clean, METADATA + at, data)


def bat_fields(clean, dirty):
    for at, data in product(range(0, 40, 4), values()):
        yield put(clean, BAT + at, data)
    for state, file_offset in product(range(8), (0, 1, 4, 5, 6, 7, 1 << 30, (1 << 44) - 1)):
        yield put(clean, BAT + 8, struct.pack("<Q", file_offset << 20 | state))


def log_fields(clean, dirty):
    """The checksum of the entries stays correct."""
    starts = [at for at in range(LOG, LOG + MIB, 4 * KIB) if dirty[at : at + 4] == b"loge"]
    assert len(starts) > 2
    for start in (starts[0], starts[-1]):
        (length,) = struct.unpack_from("<I", dirty, start + 8)
        for at, data in product(range(8, 128, 4), values()):
            yield put_sealed(dirty, start, length, at, data)


def random_offsets(clean, dirty):
    source = random.Random(5)
    ranges = [(0, 4096), *((at, 128) for at in HEADER_OFFSETS), (LOG, 64 * KIB), (BAT, 64)]
    ranges += [(METADATA, 256), (METADATA + 64 * KIB, 64)]
    ranges += [(at, 96) for at in REGION_TABLE_OFFSETS]
    for _ in range(300):
        content = source.choice((clean, dirty))
        for _ in range(source.randrange(1, 4)):
            start, length = source.choice(ranges)
            content = put(content, start + source.randrange(length), source.randbytes(4))
        yield content


@pytest.mark.exhaustive(after=2)
@pytest.mark.parametrize(
    "fields",
    [bat_fields, region_table_fields, header_fields, metadata_fields, log_fields, random_offsets],
)
async def test_mutated_field_gives_a_storage_error_or_a_working_disk(clean, dirty, fields):
    """No value causes excessive memory use."""
    counts = [0, 0]
    for content in fields(clean, dirty):
        tracemalloc.start()
        base = tracemalloc.get_traced_memory()[0]
        counts[await survives(content)] += 1
        peak = tracemalloc.get_traced_memory()[1] - base
        tracemalloc.stop()
        assert peak < MEMORY_MAX + 4 * SPACE  # includes the in-memory file and its changes
    assert all(counts)


async def test_truncated_file_is_rejected(clean, dirty):
    for length in (0, 8, 64 * KIB, MIB - 1, MIB, 2 * MIB, 3 * MIB, 4 * MIB, len(clean) - MIB):
        assert_rejected(clean[:length], "recorded")
        if length <= 3 * MIB:  # otherwise its log restores the length
            assert_rejected(dirty[:length], "recorded")


# Error messages


def test_wrong_file_type_identifier_is_rejected(clean):
    assert_rejected(put(clean, 0, b"conectix"), "file type identifier at byte 0", 0)


def test_one_good_header_is_enough(clean):
    for offset in HEADER_OFFSETS:
        reopened(put(clean, offset + 100, b"x"))
    content = put(put(clean, HEADER_OFFSETS[0], b"x"), HEADER_OFFSETS[1], b"x")
    assert_rejected(content, "header at byte 65536: both", HEADER_OFFSETS[0])


def test_headers_with_the_same_sequence_number_must_be_equal(clean):
    content = clean
    for offset in HEADER_OFFSETS:
        content = put_sealed(content, offset, HEADER_BYTES, 8, struct.pack("<Q", 5))
    reopened(content)  # they are identical
    assert_rejected(
        put_sealed(content, HEADER_OFFSETS[0], HEADER_BYTES, 16, b"x" * 16), "same Sequence"
    )


def test_unknown_version_is_rejected(clean):
    content = clean
    for offset in HEADER_OFFSETS:
        content = put_sealed(content, offset, HEADER_BYTES, 66, struct.pack("<H", 2))
    assert_rejected(content, "Version 2 is not 1")


def test_one_good_region_table_is_enough(clean):
    for offset in REGION_TABLE_OFFSETS:
        reopened(put(clean, offset + CHECKSUM_OFFSET, b"xxxx"))
    content = clean
    for offset in REGION_TABLE_OFFSETS:
        content = put(content, offset + CHECKSUM_OFFSET, b"xxxx")
    assert_rejected(content, "region table at byte 196608: both", REGION_TABLE_OFFSETS[0])


def region(content, index, entry):
    for offset in REGION_TABLE_OFFSETS:
        table = bytearray(content[offset : offset + REGION_TABLE_BYTES])
        struct.pack_into("<I", table, 8, max(index + 1, 2))
        table[16 + index * 32 : 48 + index * 32] = entry
        content = put(content, offset, sealed(table))
    return content


@pytest.mark.parametrize(
    ("guid", "file_offset", "length", "required", "match"),
    [
        (bytes(16), 5 * MIB, MIB, 1, "is required but not supported"),
        (BAT_REGION.bytes_le, 5 * MIB, MIB, 1, "duplicate region"),
        (bytes(16), MIB, MIB, 0, "overlaps the"),
        (bytes(16), BLOCKS, MIB, 0, "overlap something else"),
        (bytes(16), 5 * MIB + 512, MIB, 0, "multiples of 1 MiB"),
        (bytes(16), 500 * MIB, MIB, 0, "outside the file"),
    ],
)
def test_invalid_additional_region_is_rejected(clean, guid, file_offset, length, required, match):
    assert_rejected(
        region(clean, 2, guid + struct.pack("<QII", file_offset, length, required)), match
    )


def test_unknown_optional_region_is_accepted(clean):
    content = clean + bytes(MIB)
    entry = bytes(range(16)) + struct.pack("<QII", len(clean), MIB, 0)
    reopened(region(content, 2, entry))


def test_missing_metadata_region_is_rejected(clean):
    entry = bytes(range(16)) + struct.pack("<QII", METADATA, MIB, 0)
    index = 0 if clean[REGION_TABLE_OFFSETS[0] + 16 :].startswith(METADATA_REGION.bytes_le) else 1
    assert_rejected(region(clean, index, entry), "the metadata region is missing")


def metadata_entry(content, flags, offset=80 * KIB, length=8):
    """Add a sixth metadata item."""
    entry = bytes(range(16)) + struct.pack("<IIII", offset, length, flags, 0)
    content = put(content, METADATA + 10, struct.pack("<H", 6))
    return put(content, METADATA + 32 + 5 * 32, entry)


async def test_unknown_metadata_item_must_be_optional_and_within_bounds(clean):
    reopened(metadata_entry(clean, 0))
    assert_rejected(metadata_entry(clean, 4), "is required but not supported")
    assert_rejected(metadata_entry(clean, 5), "is required")
    assert_rejected(metadata_entry(clean, 0, offset=64 * KIB), "overlaps the")
    assert_rejected(metadata_entry(clean, 0, offset=100), "in the metadata table itself")
    assert_rejected(metadata_entry(clean, 0, offset=MIB), "outside the region")


async def test_resize_ignores_a_user_item_with_the_id_of_the_disk_size(clean):
    entries = clean[METADATA + 32 : METADATA + 32 + 5 * 32]
    user_item = DISK_SIZE_ITEM.bytes_le + struct.pack("<IIII", 80 * KIB, 8, IS_USER, 0)
    content = put(clean, METADATA + 10, struct.pack("<H", 6))
    disk = reopened(put(content, METADATA + 32, user_item + entries))
    await disk.resize(2 * SIZE)
    await disk.close()
    assert isinstance(disk.file, RecordingFile)
    assert reopened(disk.file.killed()).size_bytes == 2 * SIZE


def bat_entry(content, block, file_offset, state):
    return put(content, BAT + block * 8, struct.pack("<Q", file_offset | state))


@pytest.mark.parametrize(
    ("file_offset", "state", "match"),
    [
        (BLOCKS, 6, r"BAT entry 1 \(payload block 1\) at byte 3145736: .* overlap"),
        (BAT, 6, "overlap"),
        (0, 6, "the file"),
        (400 * MIB, 6, "the file"),
        (BLOCKS + 512, 6, "reserved bits"),
        (5 * MIB, 7, "PARTIALLY_PRESENT in a disk without parent"),
        (5 * MIB, 4, "there is no state 4"),
    ],
)
def test_invalid_bat_entry_is_rejected(clean, file_offset, state, match):
    assert_rejected(bat_entry(clean, 1, file_offset, state), match)


@pytest.mark.parametrize("state", [0, 1, 2, 3, 5])
async def test_absent_blocks_read_as_zeroes(clean, state):
    """Such a block may have a file offset, which it keeps on a write unless it is in use."""
    for file_offset in (0, BLOCKS, len(clean), 1 << 50):
        file = RecordingFile(bat_entry(clean + bytes((9,)) * MIB, 1, file_offset, state))
        disk = open_disk(file)
        assert await read(disk, 0, 3 * MIB) == (
            CONTENT + bytes(2 * MIB - 512) + CONTENT + bytes(MIB - 512)
        )
        await write(disk, MIB + 512, CONTENT)
        await disk.close()
        disk = reopened(file.killed())
        assert await read(disk, MIB, 2048) == bytes(512) + CONTENT + bytes(1024)


def test_sector_bitmap_without_a_parent_is_rejected():
    content = new_file(5000 * MIB).killed() + bytes(MIB)
    assert_rejected(bat_entry(content, 4096, len(content) - MIB, 6), r"\(sector bitmap 0\)")
    assert_rejected(bat_entry(content, 4096, len(content) - MIB, 3), "no state 3 of sector bitmaps")


async def test_partial_block_without_its_bitmap_is_rejected(clean):
    parent = reopened(clean)
    content = new_file(SIZE, parent=parent).killed() + bytes(MIB)
    with pytest.raises(StorageError, match=r"BAT entry 4096 \(sector bitmap 0\)"):
        reopened(bat_entry(content, 0, len(content) - MIB, 7), parent)


# The log


async def test_empty_log_is_accepted(dirty):
    disk = reopened(put(dirty, LOG, bytes(MIB)))
    assert disk.size_bytes == SIZE


def test_log_without_a_complete_sequence_is_rejected(dirty):
    content = dirty
    for at in range(LOG, LOG + MIB, 4 * KIB):
        if content[at : at + 4] == b"loge":
            content = put(content, at + 60, b"torn")
    assert_rejected(content, "log at byte 1048576: no complete sequence", LOG)


def test_log_that_writes_to_a_forbidden_range_is_rejected(dirty):
    entries = [at for at in range(LOG, LOG + MIB, 4 * KIB) if dirty[at : at + 4] == b"loge"]
    start = max(at for at in entries if any(dirty[at + 24 : at + 28]))  # it has descriptors
    (length,) = struct.unpack_from("<I", dirty, start + 8)
    for file_offset, match in (
        (0, "into the headers"),
        (HEADER_OFFSETS[0], "into the headers"),
        (LOG + 4096, "into the log"),
        (1 << 60, "beyond the maximum file size"),
    ):
        content = put_sealed(dirty, start, length, 64 + 16, struct.pack("<Q", file_offset))
        assert_rejected(content, match, LOG)


@pytest.mark.parametrize("kind", [ImageKind.FIXED, ImageKind.DYNAMIC])
async def test_stale_entries_of_an_earlier_log_are_ignored(kind):
    """The log of the second session overwrites that of the first."""
    file = new_file(SIZE, kind)
    for session in range(2):
        disk = open_disk(file)
        for at in range(3 - session):
            await write(disk, at * MIB, bytes((session + 1,)) * 512)
        await disk.flush()
        file = RecordingFile(file.killed())
    disk = open_disk(file)
    for at, expected in ((0, 2), (1, 2), (2, 1)):
        assert await read(disk, at * MIB, 512) == bytes((expected,)) * 512


@pytest.mark.slow
def test_overlapping_log_entries_are_rejected():
    """Each sector claims to begin an entry as long as the log."""
    size, file, guid = 16 * MIB, RecordingFile(), UUID(int=7)
    create_vhdx(file, NewDisk(8 * MIB, log_bytes=size))
    read_headers(file).update_blocking(log_guid=guid)
    sector = LogEntryHeader(size, 0, 1, 0, guid, 0, 0).pack().ljust(LOG_SECTOR_BYTES, b"\0")
    file.write_blocking(MIB, sector * (size // LOG_SECTOR_BYTES))
    assert_rejected(file.killed(), "its entries overlap one another")
