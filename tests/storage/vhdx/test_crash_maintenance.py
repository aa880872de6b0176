"""A power cut at each point while a VHDX is created, repaired, resized or compacted."""

import pytest

from pyiscsi_target.storage.vhdx.create import NewDisk, create_vhdx
from pyiscsi_target.storage.vhdx.format import REGION_TABLE_OFFSETS, FileIdentifier
from pyiscsi_target.storage.vhdx.header import read_headers
from tests.support.storage.crash_recording_file import check_progress
from tests.support.storage.images import GIB, MIB
from tests.support.storage.power_cuts import surviving_power_cuts
from tests.support.storage.recording_file import HistoryFile, RecordingFile
from tests.support.storage.vhdx_disks import SECTOR, fill, new_file, open_disk, read, reopened

SIZE_BEYOND_THE_BAT = 130 * GIB  # needs 2 MiB of it


async def disk_with_blocks(count, size_bytes):
    """Return an open disk with flushed data in the first sector of that many blocks."""
    disk = open_disk(new_file(size_bytes))
    for block in range(count):
        await disk.write(block * MIB, [fill(block + 1, SECTOR)])
    await disk.flush()
    return disk


async def closed_file(disk):
    await disk.close()
    return HistoryFile(disk.file.content)


async def test_new_file_has_its_signature_only_when_it_is_complete():
    file = HistoryFile()
    create_vhdx(file, NewDisk(MIB))
    assert file.durable.startswith(FileIdentifier.SIGNATURE)
    for state in file.states_at_any_time():
        if state.startswith(FileIdentifier.SIGNATURE):
            assert await read(reopened(state), 0, SECTOR) == bytes(SECTOR)


async def test_replay_after_a_kill_survives_power_cuts():
    killed = await disk_with_blocks(1, MIB)
    file = HistoryFile(killed.file.durable, killed.file.changes)
    async with surviving_power_cuts(file, open_disk):
        open_disk(file)


async def test_replay_after_a_power_cut_survives_another_one():
    disk = await disk_with_blocks(1, MIB)
    file = HistoryFile(disk.file.durable)
    async with surviving_power_cuts(file, open_disk):
        open_disk(file)


async def test_repair_of_a_region_table_survives_power_cuts():
    damaged = new_file(MIB).content
    damaged[REGION_TABLE_OFFSETS[0]] ^= 1
    file = HistoryFile(damaged)
    async with surviving_power_cuts(file, open_disk):
        await open_disk(file).repair()


async def test_start_of_a_log_over_an_old_one_survives_power_cuts():
    used = new_file(MIB)
    header = read_headers(used).current
    used.write_blocking(header.log_offset, fill(9, header.log_length))
    file = HistoryFile(used.content)
    async with surviving_power_cuts(file, open_disk):
        await open_disk(file).write(0, [fill(1, SECTOR)], durable=True)


@pytest.mark.slow(after=2)
@pytest.mark.parametrize("size_bytes", [SECTOR, MIB, SIZE_BEYOND_THE_BAT])
async def test_resize_survives_power_cuts(size_bytes):
    disk = await disk_with_blocks(1, MIB // 2)
    # Another program may leave anything in the part of a block that is beyond the disk.
    disk.file.write_blocking(disk.table[0] + disk.size_bytes, fill(9, SECTOR))
    file = await closed_file(disk)
    async with surviving_power_cuts(file, open_disk):
        await open_disk(file).resize(size_bytes)


@pytest.mark.slow
async def test_compaction_survives_power_cuts():
    """Two blocks move into separate gaps, and then the BAT moves into the space that they left."""
    disk = await disk_with_blocks(4, 4 * MIB)
    await disk.resize(SIZE_BEYOND_THE_BAT)
    await disk.deallocate(MIB, MIB)
    file = await closed_file(disk)
    async with surviving_power_cuts(file, open_disk):
        await open_disk(file).compact(check_progress)
    assert file.size_bytes == disk.file.size_bytes - 2 * MIB


async def test_space_that_closing_returns_stays_free_after_a_power_cut():
    file = await closed_file(await disk_with_blocks(1, MIB))
    async with surviving_power_cuts(file, open_disk), open_disk(file) as disk:
        await disk.deallocate(0, MIB)
    assert await open_disk(RecordingFile(file.durable)).findings() == []
