"""Compacting VHDX files loses no data, even if the power fails."""

import random

import pytest

from pyiscsi_target.storage.base import ImageKind, StorageError
from tests.support.storage.crash_recording_file import CrashRecordingFile, check_progress
from tests.support.storage.images import MIB
from tests.support.storage.recording_file import RecordingFile
from tests.support.storage.vhdx_disks import new_file, open_disk, read, reopened, write

BLOCKS = 8
SIZE = BLOCKS * MIB


async def with_gaps(file, parent=None):
    """Write blocks in random order, free some, zero one; return the disk's content."""
    disk = open_disk(file, parent)
    order = list(range(BLOCKS))
    random.Random(1).shuffle(order)
    for block in order:
        await write(disk, block * MIB + 4096, bytes([block + 1]) * 65536)
    for block in (order[0], order[3], order[4]):
        await disk.deallocate(block * MIB, MIB)
    await write(disk, order[1] * MIB + 4096, bytes(65536))
    content = await read(disk, 0, SIZE)
    await disk.close()
    return content


async def test_compacting_shrinks_the_file_to_its_used_blocks():
    file = new_file(SIZE)
    content = await with_gaps(file)
    before = len(file.killed())
    file = RecordingFile(file.killed())
    disk = open_disk(file)
    identity = disk.data_write_guid
    await disk.compact(check_progress)
    await disk.close()
    short = file.killed()
    assert len(short) == before - 4 * MIB
    again = reopened(short)
    assert again.data_write_guid == identity
    assert await read(again, 0, SIZE) == content
    await again.compact(check_progress)
    await again.close()
    assert again.file.size_bytes == len(short)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["dynamic", "child"])
async def test_power_loss_during_compaction_loses_no_data(kind):
    parent_content = None
    if kind == "child":
        parent_file = new_file(SIZE)
        disk = open_disk(parent_file)
        await write(disk, 0, random.Random(2).randbytes(SIZE // 2))
        await disk.close()
        parent_content = parent_file.killed()

    def parent():
        return reopened(parent_content) if parent_content else None

    empty = new_file(SIZE, parent=parent())
    content = await with_gaps(empty, parent())
    file = CrashRecordingFile(empty.killed(), 3, 0.2)
    disk = open_disk(file, parent())
    await disk.compact(check_progress)
    await disk.close()
    assert file.size_bytes <= len(empty.killed())
    assert len(file.states) > 10
    for state in (*file.states, file.killed()):
        assert await read(reopened(state, parent()), 0, SIZE) == content


async def test_fixed_disk_cannot_be_compacted():
    disk = open_disk(new_file(SIZE, ImageKind.FIXED))
    with pytest.raises(StorageError, match="only dynamic and differencing"):
        await disk.compact(check_progress)


async def test_disk_survives_a_kill_after_compaction_and_a_write():
    """Its next log must not record the old size, or the file would seem to be truncated."""
    file = new_file(SIZE)
    content = bytearray(await with_gaps(file))
    disk = open_disk(RecordingFile(file.killed()))
    await disk.compact(check_progress)
    await write(disk, 0, b"later".ljust(512))
    content[:512] = b"later".ljust(512)
    assert isinstance(disk.file, RecordingFile)
    assert await read(reopened(disk.file.killed()), 0, SIZE) == content


@pytest.mark.slow
async def test_compacting_a_resized_disk_moves_and_shrinks_its_bat():
    file = new_file(SIZE)
    content = await with_gaps(file)
    disk = open_disk(RecordingFile(file.killed()))
    await disk.resize(300 << 30)  # 2 MiB or more of BAT
    await disk.resize(SIZE)
    await disk.close()
    assert isinstance(disk.file, RecordingFile)
    grown = disk.file.killed()
    watched = CrashRecordingFile(grown, 3, 0.1)
    disk = open_disk(watched)
    await disk.compact(check_progress)
    await disk.close()
    assert len(watched.killed()) <= len(file.killed()) - 3 * MIB < len(grown)
    assert not await reopened(watched.killed()).findings()
    assert len(watched.states) > 3
    for state in (*watched.states, watched.killed()):
        assert await read(reopened(state), 0, SIZE) == content
