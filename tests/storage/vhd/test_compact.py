"""Compacting a VHD removes its gaps and keeps its data, even if the power fails."""

import random
from dataclasses import replace

import pytest

from pyiscsi_target.storage.vhd.compact import MOVE_BATCH_BLOCKS
from pyiscsi_target.storage.vhd.format import parse_footer
from tests.support.storage.crash_recording_file import CrashRecordingFile, check_progress
from tests.support.storage.recording_file import RecordingFile
from tests.support.storage.vhd_files import (
    open_blocks,
    open_parent,
    read_all,
    small_child,
    small_dynamic,
    write_bytes,
)

BLOCK = 16 * 512
SIZE = 40 * BLOCK + 512


async def with_gaps(raw):
    """Return a file and its content, with every third block freed and one block zeroed."""
    file = RecordingFile(raw)
    disk = open_blocks(file)
    source = random.Random(1)
    content = bytearray(source.randbytes(SIZE))
    order = list(range(0, SIZE, BLOCK))
    source.shuffle(order)
    for at in order:
        await write_bytes(disk, at, bytes(content[at : at + BLOCK]))
    for at in range(0, SIZE, 3 * BLOCK):
        length = min(BLOCK, SIZE - at)
        await disk.deallocate(at, length)
        content[at : at + length] = bytes(length)
    await write_bytes(disk, BLOCK, bytes(BLOCK))
    content[BLOCK : 2 * BLOCK] = bytes(BLOCK)
    await disk.close()
    return file.killed(), content


async def test_compacting_shrinks_the_file_to_its_used_blocks():
    raw, content = await with_gaps(small_dynamic(SIZE, BLOCK))
    disk = open_blocks(RecordingFile(raw))
    await disk.compact(check_progress)
    await disk.close()
    short = disk.file.killed()
    used = sum(any(content[at : at + BLOCK]) for at in range(0, SIZE, BLOCK))
    assert len(short) <= used * (BLOCK + 4096) + 8192 < len(raw)
    assert disk.footer.time_stamp == open_blocks(RecordingFile(raw)).footer.time_stamp
    again = open_blocks(RecordingFile(short))
    assert await read_all(again) == content
    await again.compact(check_progress)
    await again.close()
    assert len(again.file.killed()) == len(short)


@pytest.mark.slow
async def test_power_loss_during_compaction_loses_no_data(monkeypatch):
    monkeypatch.setattr("pyiscsi_target.storage.vhd.compact.MOVE_BATCH_BLOCKS", 3)
    assert MOVE_BATCH_BLOCKS > 3
    raw, content = await with_gaps(small_dynamic(SIZE, BLOCK))
    file = CrashRecordingFile(raw, 3)
    disk = open_blocks(file)
    await disk.compact(check_progress)
    await disk.close()
    assert len(file.states) > 20
    for state in file.states:
        assert await read_all(open_blocks(RecordingFile(state))) == content


async def test_power_loss_while_zeroed_blocks_are_freed_loses_no_data():
    """Their space is reused only after no durable table entry refers to it."""
    file = RecordingFile(small_dynamic(4 * BLOCK, BLOCK))
    disk = open_blocks(file)
    for block in range(4):
        await write_bytes(disk, block * BLOCK, bytes((65 + block,)) * BLOCK)
    await write_bytes(disk, 0, bytes(BLOCK))
    content = await read_all(disk)
    await disk.close()
    watched = CrashRecordingFile(file.killed(), 3)
    disk = open_blocks(watched)
    await disk.compact(check_progress)
    await disk.close()
    assert len(watched.states) > 5
    for state in watched.states:
        assert await read_all(open_blocks(RecordingFile(state))) == content


async def test_compacting_a_child_keeps_its_content():
    parent = RecordingFile(small_dynamic(SIZE, BLOCK))
    parent_disk = open_blocks(parent)
    await write_bytes(parent_disk, 0, random.Random(2).randbytes(SIZE - 2 * BLOCK))
    await parent_disk.close()
    find = open_parent(parent.killed())
    file = RecordingFile(small_child(SIZE, BLOCK, parent_disk.footer))
    disk = open_blocks(file, find)
    for at in (5 * BLOCK, 40 * BLOCK, 2 * BLOCK + 512):
        await write_bytes(disk, at, b"c" * 512)
    await disk.deallocate(40 * BLOCK, 512)  # the parent has a hole here, so this leaves a gap
    content = await read_all(disk)
    await disk.close()
    length = len(file.killed())
    disk = open_blocks(RecordingFile(file.killed()), find)
    await disk.compact(check_progress)
    await disk.close()
    short = disk.file.killed()
    assert len(short) < length
    assert await read_all(open_blocks(RecordingFile(short), find)) == content


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("shrinks", [True, False])
async def test_compacting_a_resized_disk_moves_its_table_to_the_front(shrinks):
    raw, content = await with_gaps(small_dynamic(SIZE, BLOCK))
    disk = open_blocks(RecordingFile(raw))
    await disk.resize(100 * SIZE)
    if shrinks:
        await disk.resize(SIZE)
    else:
        content += bytes(99 * SIZE)
    await disk.close()
    raw = disk.file.killed()
    disk = open_blocks(RecordingFile(raw, read_only=True))
    assert any("the block table follows data blocks" in one.text for one in await disk.findings())
    file = CrashRecordingFile(raw, 3)
    disk = open_blocks(file)
    await disk.compact(check_progress)
    await disk.close()
    short = file.killed()
    used = sum(any(content[at : at + BLOCK]) for at in range(0, SIZE, BLOCK))
    table = 4 * len(content) // BLOCK
    assert len(short) <= used * (BLOCK + 4096) + 8192 + table
    again = open_blocks(RecordingFile(short, read_only=True))
    assert not await again.findings()
    for state in (short, *file.states):
        assert await read_all(open_blocks(RecordingFile(state)), 0, SIZE) == content[:SIZE]


async def test_xenserver_batmap_is_invalidated_by_a_write_or_compaction():
    """XenServer and XCP-ng look for it if the creator version is above 0.1."""
    raw = bytearray(small_dynamic(SIZE, BLOCK))
    footer = replace(
        parse_footer(bytes(raw[-512:])), creator_application=b"tap\0", creator_version=0x10003
    )
    raw[:512] = raw[-512:] = footer.pack()
    written, compacted = (RecordingFile(bytes(raw)) for _ in range(2))
    disk = open_blocks(written)
    await write_bytes(disk, 0, b"x" * 512)
    await disk.close()
    disk = open_blocks(compacted)
    await disk.compact(check_progress)
    await disk.close()
    for file in (written, compacted):
        for at in (0, -512):
            found = parse_footer(file.killed()[at:][:512])
            assert (found.creator_application, found.creator_version) == (b"tap\0", 0)
