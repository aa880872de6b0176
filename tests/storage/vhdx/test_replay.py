"""Replaying logs in the file and in memory, with the same result."""

import random
from uuid import UUID

import pytest

from pyiscsi_target.storage.base import StorageError, StorageFault
from pyiscsi_target.storage.vhdx import replay as vhdx_replay
from pyiscsi_target.storage.vhdx.format import (
    LOG_SECTOR_BYTES,
    LogEntryHeader,
    ZeroDescriptor,
    sealed,
)
from pyiscsi_target.storage.vhdx.header import read_headers
from pyiscsi_target.storage.vhdx.log_entry import build_entry, entry_length
from pyiscsi_target.storage.vhdx.replay import OverlaidFile, replay
from tests.support.storage.images import KIB, MIB
from tests.support.storage.recording_file import RecordingFile
from tests.support.storage.vhdx_disks import fill, new_file, open_disk, read, write

GUID = UUID(int=7)
LOG = MIB
ENTRY_BYTES = 2 * LOG_SECTOR_BYTES


def data_entry(number, at, data, last_file_offset):
    header = LogEntryHeader(entry_length(1), 0, number, 1, GUID, 0, last_file_offset)
    return build_entry(header, {at: data})


def zero_entry(number, at, length, last_file_offset):
    header = LogEntryHeader(ENTRY_BYTES, 0, number, 1, GUID, 0, last_file_offset)
    entry = header.pack() + ZeroDescriptor(length, at, number).pack()
    return sealed(entry.ljust(ENTRY_BYTES, b"\0"))


def with_log(content, *entries):
    """Return the file as if it had not been closed cleanly, with these entries to replay."""
    file = RecordingFile(content)
    read_headers(file).update_blocking(log_guid=GUID)
    file.write_blocking(LOG, b"".join(entries))
    return file.killed()


def replayed(content, *, read_only):
    """Return the file's length after the replay, and its content after the headers and the log."""
    opened = RecordingFile(content, read_only=read_only)
    file = replay(opened, read_headers(opened))
    assert isinstance(file, OverlaidFile) == read_only
    assert not read_only or opened.killed() == content
    return file.size_bytes, file.read_blocking(2 * MIB, file.size_bytes - 2 * MIB)


async def closed_disk():
    """A closed disk with data in its first blocks."""
    file = new_file()
    disk = open_disk(file)
    await write(disk, 0, fill(1, 2 * MIB))
    await disk.close()
    return file.killed()


@pytest.mark.slow
async def test_replay_in_memory_matches_replay_in_the_file():
    content = await closed_disk()
    size, source = len(content), random.Random(3)
    sector = source.randbytes(LOG_SECTOR_BYTES)
    for entries in (
        [data_entry(1, size - 8 * KIB, sector, size)],
        [data_entry(1, size, sector, size)],  # makes the file longer
        [data_entry(1, size + MIB, sector, 0)],
        [data_entry(1, size - 8 * KIB, sector, size + 2 * MIB)],  # so does LastFileOffset
        [zero_entry(1, size - 64 * KIB, 32 * KIB, size)],  # in a payload block
        [zero_entry(1, size - 64 * KIB, 2 * MIB, size)],  # across the end
        [
            data_entry(1, size - 8 * KIB, sector, size),
            zero_entry(2, size - 64 * KIB, 64 * KIB, size),
            data_entry(3, size - 16 * KIB, sector, size),
        ],
    ):
        left = with_log(content, *entries)
        length, held = replayed(left, read_only=False)
        assert replayed(left, read_only=True) == (length, held)
        disks = [open_disk(RecordingFile(left, read_only=one)) for one in (False, True)]
        assert await read(disks[0], 0, 8 * MIB) == await read(disks[1], 0, 8 * MIB)
        for at in (0, MIB - 512, 2 * MIB - 16 * KIB - 512, 2 * MIB - 1024):
            assert await read(disks[0], at, 1024) == await read(disks[1], at, 1024)


async def test_block_beyond_the_end_of_the_file_reads_as_zeroes_after_replay(caplog):
    """The power failed before the file's new size was durable."""
    file = new_file(4 * MIB)
    disk = open_disk(file)
    await write(disk, 0, fill(1, 512))
    content = file.killed()[:-MIB]
    for read_only in (False, True):
        left = open_disk(RecordingFile(content, read_only=read_only))
        assert left.is_replayed_in_memory == read_only
        assert await read(left, 0, 4 * MIB) == bytes(4 * MIB)
        await left.close()
        assert "was truncated" in caplog.text  # the file may also have been truncated
        caplog.clear()


async def test_in_memory_replay_extends_the_file_with_zeroes():
    content = await closed_disk()
    size = len(content)
    file = RecordingFile(with_log(content, zero_entry(1, size, 4096, 0)), read_only=True)
    longer = replay(file, read_headers(file))
    assert longer.read_blocking(size, 4096) == bytes(4096)
    into = memoryview(bytearray(1024))
    assert not longer.read_now(size - 512, into)
    await longer.read(size - 512, into)
    assert into == content[-512:] + bytes(512)
    with pytest.raises(StorageError, match=f"ends at byte {size + 4096}"):
        longer.read_blocking(size + 4096 - 512, 1024)
    with pytest.raises(StorageError, match=f"ends at byte {size + 4096}"):
        await longer.read(size + 4096 - 512, into)


@pytest.mark.parametrize("limit", ["_MEMORY_BYTES_MAX", "_MEMORY_SECTORS_MAX"])
async def test_log_too_large_for_memory_needs_a_writable_replay(limit, monkeypatch):
    content = await closed_disk()
    left = with_log(content, zero_entry(1, len(content), 64 * KIB, 0))
    monkeypatch.setattr(vhdx_replay, limit, 15)
    with pytest.raises(StorageError, match="run `disk repair`") as caught:
        replayed(left, read_only=True)
    assert caught.value.fault is StorageFault.READ_ONLY
    assert replayed(left, read_only=False)[0] == len(content) + 64 * KIB
