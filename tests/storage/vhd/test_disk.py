"""VHDs of every kind: interoperability with QEMU and libvhdi, parents, space and footers."""

import asyncio
import os
import random
import signal
import sys
from dataclasses import replace
from uuid import UUID

import pytest

from pyiscsi_target.storage.base import StorageError, StorageFault
from pyiscsi_target.storage.blocks.chain import Chain, ParentPaths, paths_between
from pyiscsi_target.storage.blocks.table import UNKNOWN
from pyiscsi_target.storage.file.engine import FileIo
from pyiscsi_target.storage.vhd.allocation import COPIED_BYTES
from pyiscsi_target.storage.vhd.create import ParentOfNew, new_dynamic, new_fixed
from pyiscsi_target.storage.vhd.format import parse_footer
from pyiscsi_target.storage.vhd.open import open_vhd
from tests.support.storage.libvhdi import read_disk
from tests.support.storage.recording_file import RecordingFile
from tests.support.storage.vhd_files import (
    contents,
    open_blocks,
    put,
    read_all,
    small_dynamic,
    write_bytes,
)
from tests.support.system.capabilities import HOLES, needs
from tests.support.system.process import run_tool

MIB = 1 << 20
SIZE = 9 * MIB + 7 * 512


def open_path(path, *, read_only=False, chain=None):
    """Open the disk in the file, with its parents."""
    chain = chain or Chain(path)
    flags = os.O_RDONLY if read_only else os.O_RDWR
    file = FileIo(os.open(path, flags), str(path), read_only=read_only)

    def find(paths):
        parent = chain.to_parent(paths)
        return open_path(parent.path, read_only=True, chain=parent)

    try:
        return open_vhd(file, find_parent=find)
    except StorageError:
        file.close_blocking()
        raise


def footer_of(path):
    with path.open("rb") as file:
        file.seek(-512, os.SEEK_END)
        return parse_footer(file.read())


def make_child(path, parent, size_bytes=None):
    footer = footer_of(parent)
    record = ParentOfNew(parent.name, footer, paths_between(path, parent))
    return put(path, new_dynamic(size_bytes or footer.current_size, parent=record))


async def write_randomly(path, seed, writes=30):
    """Write at random offsets, and return the disk's content."""
    source = random.Random(seed)
    disk = open_path(path)
    for _ in range(writes):
        offset = source.randrange(disk.size_bytes // 512) * 512
        length = min(source.choice((512, 4096, 70000 // 512 * 512)), disk.size_bytes - offset)
        await write_bytes(disk, offset, source.randbytes(length))
    await disk.deallocate(2 * MIB, 4 * MIB)
    content = await read_all(disk)
    await disk.close()
    return content


# QEMU


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "force", "size"),
    [("dynamic", "on", SIZE), ("dynamic", "off", 40 * MIB), ("fixed", "off", SIZE)],
)
async def test_disks_by_qemu_are_read_and_written(tmp_path, kind, force, size):
    image, raw = tmp_path / "disk.vhd", tmp_path / "disk.raw"
    options = f"subformat={kind},force_size={force}"
    run_tool(["qemu-img", "create", "-q", "-f", "vpc", "-o", options, image, str(size)])
    patterns = ["write -P 1 0 64k", "write -P 2 3M 3M", "write -P 3 9000k 512"]
    run_tool(["qemu-io", "-f", "vpc", *(a for p in patterns for a in ("-c", p)), image])
    run_tool(["qemu-img", "convert", "-f", "vpc", "-O", "raw", image, raw])
    disk = open_path(image)
    expected = bytearray(raw.read_bytes())
    assert disk.size_bytes == len(expected)
    assert await read_all(disk) == expected
    for offset, data in ((512, b"a" * 512), (1 * MIB, b"b" * 3 * MIB), (8 * MIB, b"c" * 5120)):
        await write_bytes(disk, offset, data)
        expected[offset : offset + len(data)] = data
    await disk.close()
    raw.write_bytes(expected)
    run_tool(["qemu-img", "compare", "-f", "vpc", "-F", "raw", image, raw])


@pytest.mark.slow
@pytest.mark.parametrize("new", [new_fixed, new_dynamic], ids=["fixed", "dynamic"])
async def test_our_disks_are_read_and_written_by_qemu(tmp_path, new):
    image, raw = put(tmp_path / "disk.vhd", new(SIZE)), tmp_path / "disk.raw"
    expected = bytearray(await write_randomly(image, 1))
    raw.write_bytes(expected)
    run_tool(["qemu-img", "compare", "-f", "vpc", "-F", "raw", image, raw])
    run_tool(["qemu-io", "-f", "vpc", "-c", "write -P 9 2500k 5M", image])
    expected[2500 << 10 : (2500 << 10) + 5 * MIB] = b"\x09" * 5 * MIB
    disk = open_path(image, read_only=True)
    assert await read_all(disk) == expected
    await disk.close()


@pytest.mark.slow
async def test_blocks_of_another_size_are_read_by_qemu(tmp_path):
    image, raw = put(tmp_path / "d.vhd", new_dynamic(40 * MIB, 16 * MIB)), tmp_path / "disk.raw"
    raw.write_bytes(await write_randomly(image, 2))
    run_tool(["qemu-img", "compare", "-f", "vpc", "-F", "raw", image, raw])


# libvhdi


@pytest.mark.slow
async def test_libvhdi_reads_the_same_data_from_our_chains(tmp_path):
    (tmp_path / "base").mkdir()
    grand = put(tmp_path / "base" / "grand.vhd", new_fixed(SIZE))
    await write_randomly(grand, 1)
    parent = make_child(tmp_path / "parent.vhd", grand)
    in_parent = await write_randomly(parent, 2, 5)
    child = make_child(tmp_path / "child.vhd", parent)
    in_child = await write_randomly(child, 3, 5)
    assert read_disk(parent, grand).content == in_parent
    seen = read_disk(child, parent, grand)
    assert seen.content == in_child
    assert seen.parent_name == "parent.vhd"
    assert seen.parent_id == str(UUID(bytes=footer_of(parent).unique_id))
    disk = open_path(child)
    assert await read_all(disk) == in_child
    await disk.close()


@needs(HOLES)
async def test_child_allocates_only_the_written_part_of_a_block(tmp_path):
    parent = put(tmp_path / "p.vhd", new_fixed(64 * MIB))
    with parent.open("r+b") as file:
        file.write(b"\x55" * (8 * MIB))
    child = make_child(tmp_path / "c.vhd", parent)
    disk = open_path(child)
    await write_bytes(disk, 3 * MIB, b"x" * 512)
    await disk.close()
    assert child.stat().st_blocks * 512 <= COPIED_BYTES + 32768
    assert child.stat().st_size < 3 * MIB


# Parents


async def test_write_to_a_partial_block_of_a_reopened_child_keeps_the_parents_data(tmp_path):
    """No read has loaded the block's bitmap before the write."""
    expected = bytearray(b"p" * 4 * COPIED_BYTES)
    parent = put(tmp_path / "parent.vhd", new_dynamic(SIZE))
    async with open_path(parent) as disk:
        await write_bytes(disk, 0, expected)
    child = make_child(tmp_path / "child.vhd", parent)
    for offset in (0, 2 * COPIED_BYTES):
        async with open_path(child) as disk:
            await write_bytes(disk, offset, b"c" * 512)
        expected[offset : offset + 512] = b"c" * 512
    async with open_path(child) as disk:
        assert await read_all(disk, 0, len(expected)) == expected


async def test_modified_parent_is_rejected(tmp_path):
    parent = put(tmp_path / "p.vhd", new_dynamic(SIZE))
    os.utime(parent, (1e9, 1e9))
    child = make_child(tmp_path / "c.vhd", parent)
    await write_randomly(parent, 1)
    os.utime(parent, (1e9, 1e9))
    with pytest.raises(StorageError, match=r"p\.vhd was modified after this child .*time stamp"):
        open_path(child)


async def test_a_parent_that_was_only_opened_has_not_changed(tmp_path):
    parent = put(tmp_path / "p.vhd", new_dynamic(SIZE))
    child = make_child(tmp_path / "c.vhd", parent)
    await open_path(parent).close()
    await open_path(child).close()


async def test_file_modification_time_is_accepted_as_the_parent_time_stamp(tmp_path):
    """Some tools record it in place of the footer's."""
    parent = put(tmp_path / "p.vhd", new_fixed(SIZE))
    footer = footer_of(parent)
    stamp = footer.time_stamp + 1000
    record = ParentOfNew("p.vhd", replace(footer, time_stamp=stamp), ParentPaths(("p.vhd",)))
    child = put(tmp_path / "c.vhd", new_dynamic(SIZE, parent=record))
    with pytest.raises(StorageError, match="time stamp"):
        open_path(child)
    os.utime(parent, (stamp + 946684800, stamp + 946684800))
    await open_path(child).close()
    # A modified parent gets a later stamp, possibly within the resolution of the file's time.
    changed = replace(footer, time_stamp=stamp + 1)
    parent.write_bytes(parent.read_bytes()[:-512] + changed.pack())
    os.utime(parent, (stamp + 946684801, stamp + 946684801))
    with pytest.raises(StorageError, match="was modified after this child"):
        open_path(child)


def test_different_disk_with_the_parents_name_is_rejected(tmp_path):
    parent = put(tmp_path / "p.vhd", new_fixed(SIZE))
    child = make_child(tmp_path / "c.vhd", parent)
    put(parent, new_fixed(SIZE))
    with pytest.raises(StorageError, match="a different disk: its unique ID") as caught:
        open_path(child)
    assert caught.value.fault is StorageFault.INVALID


def test_a_missing_parent_is_named(tmp_path):
    parent = put(tmp_path / "p.vhd", new_fixed(SIZE))
    child = make_child(tmp_path / "c.vhd", parent)
    parent.unlink()
    with pytest.raises(StorageError, match=r"c\.vhd: its parent 'p\.vhd' is missing") as caught:
        open_path(child)
    assert caught.value.fault is StorageFault.MISSING


async def test_a_child_may_be_larger_than_its_parent(tmp_path):
    parent = put(tmp_path / "p.vhd", new_fixed(512 * 3))
    with parent.open("r+b") as file:
        file.write(b"\x55" * 1536)
    child = make_child(tmp_path / "c.vhd", parent, SIZE)
    disk = open_path(child)
    assert await read_all(disk) == b"\x55" * 1536 + bytes(SIZE - 1536)
    await write_bytes(disk, 1024, b"y" * 1024)
    assert (await read_all(disk))[:2560] == b"\x55" * 1024 + b"y" * 1024 + bytes(512)
    await disk.close()


# Space

BLOCK = 16 * 512
SMALL = 5 * BLOCK + 3 * 512


async def test_freed_block_is_reused():
    file = RecordingFile(small_dynamic(SMALL, BLOCK))
    disk = open_blocks(file)
    for _ in range(20):
        await write_bytes(disk, BLOCK, b"x" * BLOCK)
        await disk.deallocate(BLOCK, BLOCK)
    await disk.close()
    assert len(file.killed()) < 3 * BLOCK


async def test_gaps_are_reused_after_reopening_without_stale_data():
    file = RecordingFile(small_dynamic(SMALL, BLOCK))
    disk = open_blocks(file)
    for block in range(4):
        await write_bytes(disk, block * BLOCK, b"old" + b"x" * (BLOCK - 3))
    await disk.flush()
    end = len(file.killed())
    table_offset = 1536
    raw = bytearray(file.killed())
    raw[table_offset + 4 : table_offset + 12] = b"\xff" * 8  # blocks 1 and 2 are freed, not zeroed
    file = RecordingFile(bytes(raw))
    disk = open_blocks(file)
    await write_bytes(disk, 2 * BLOCK, b"n" * 512)
    await write_bytes(disk, 1 * BLOCK, b"n" * 512)
    assert await read_all(disk, BLOCK, 2 * BLOCK) == (b"n" * 512 + bytes(BLOCK - 512)) * 2
    await disk.close()
    assert len(file.killed()) <= end


async def test_full_file_system_fails_only_the_write():
    file = RecordingFile(small_dynamic(SMALL, BLOCK))
    file.space_bytes = BLOCK
    disk = open_blocks(file)
    with pytest.raises(StorageError) as caught:
        await disk.write(0, (b"x" * 512,))
    assert caught.value.fault is StorageFault.OUT_OF_SPACE
    assert await read_all(disk) == bytes(SMALL)
    file.space_bytes = None
    await write_bytes(disk, 0, b"x" * 512)
    await disk.close()
    disk = open_blocks(RecordingFile(file.killed()))
    assert await read_all(disk, 0, 1024) == b"x" * 512 + bytes(512)


async def test_last_free_space_is_used_for_one_block():
    """Space is normally allocated for many blocks at a time."""
    file = RecordingFile(small_dynamic(SMALL, BLOCK))
    file.space_bytes = 2 * BLOCK + 4096
    disk = open_blocks(file)
    await write_bytes(disk, 0, b"x" * 512)
    with pytest.raises(StorageError) as caught:
        await disk.write(BLOCK, (b"x" * 512,))
    assert caught.value.fault is StorageFault.OUT_OF_SPACE
    assert await read_all(disk, 0, 512) == b"x" * 512
    await disk.close()
    disk = open_blocks(RecordingFile(file.killed()))
    assert await read_all(disk, 0, 512) == b"x" * 512


async def test_file_can_be_closed_on_a_full_file_system():
    """Truncating the unused space needs room for a new footer, which may be unavailable."""
    file = RecordingFile(small_dynamic(SMALL, BLOCK))
    disk = open_blocks(file)
    await write_bytes(disk, 0, b"x" * 512)
    await disk.flush()
    size, file.space_bytes = file.size_bytes, 0
    await disk.close()
    assert file.size_bytes == size
    disk = open_blocks(RecordingFile(file.killed()))
    assert await read_all(disk, 0, 1024) == b"x" * 512 + bytes(512)


async def test_failed_flush_allocates_no_block():
    file = RecordingFile(small_dynamic(SMALL, BLOCK))
    disk = open_blocks(file)
    await write_bytes(disk, 0, b"x" * 512)
    await disk.deallocate(0, BLOCK)
    file.fail = StorageError(StorageFault.MEDIUM, "injected")
    before = await read_all(disk)
    disk.tables.space._ready.clear()  # forces the file to grow
    with pytest.raises(StorageError, match="injected"):
        await disk.write(BLOCK, (b"y" * 512,))
    assert await read_all(disk) == before
    await write_bytes(disk, BLOCK, b"y" * 512)
    assert await read_all(disk, BLOCK, 512) == b"y" * 512


async def test_closing_truncates_the_preallocated_space(tmp_path):
    image = put(tmp_path / "d.vhd", new_dynamic(1 << 30))
    disk = open_path(image)
    await write_bytes(disk, 0, b"x" * 512)
    assert image.stat().st_size > 4 * MIB
    await disk.close()
    assert image.stat().st_size < 2 * MIB + 12288
    assert footer_of(image).disk_type == 3


async def test_reading_leaves_the_file_unchanged(tmp_path):
    image = put(tmp_path / "d.vhd", new_dynamic(SIZE))
    before = image.read_bytes()
    disk = open_path(image)
    await read_all(disk)
    await disk.close()
    assert image.read_bytes() == before
    disk = open_path(image)
    await disk.write(MIB, (bytes(512),))  # changes the time stamp, but allocates no block
    await disk.close()
    assert image.stat().st_size == len(before)
    assert footer_of(image).unique_id == parse_footer(before[-512:]).unique_id
    disk = open_path(image, read_only=True)
    with pytest.raises(StorageError) as caught:
        await disk.write(0, (b"x" * 512,))
    assert caught.value.fault is StorageFault.READ_ONLY
    await disk.close()


async def test_many_writes_into_new_blocks_share_their_flushes():
    file = RecordingFile(small_dynamic(SMALL, BLOCK))
    disk = open_blocks(file)
    before = file.flushes
    await asyncio.gather(*(write_bytes(disk, at, b"x" * 512) for at in range(0, SMALL, BLOCK)))
    assert file.flushes - before <= 3  # two for the time stamp, one for the allocation


async def test_a_bitmap_is_loaded_once():
    file = RecordingFile(small_dynamic(SMALL, BLOCK))
    disk = open_blocks(file)
    await write_bytes(disk, 0, b"x" * 512)
    await disk.close()
    disk = open_blocks(RecordingFile(file.killed()))
    assert disk.table[0] == UNKNOWN
    into = memoryview(bytearray(512))
    assert not disk.read_now(0, into)
    await disk.read(0, into)
    assert disk.table[0] > 0
    assert disk.read_now(0, into)


# Footers


def damaged_tail(raw):
    return raw[:-512] + bytes(512)


@pytest.mark.parametrize("kept", ["copy", "footer"])
async def test_one_footer_is_enough_and_the_other_is_repaired(kept):
    raw = small_dynamic(SMALL, BLOCK)
    torn = damaged_tail(raw) if kept == "copy" else bytes(512) + raw[512:]
    file = RecordingFile(torn, read_only=True)
    assert open_blocks(file).size_bytes == SMALL
    assert file.killed() == torn
    file = RecordingFile(torn)
    assert open_blocks(file).size_bytes == SMALL
    assert file.killed() == raw


def test_truncated_footer_is_rewritten_after_the_blocks():
    raw = small_dynamic(SMALL, BLOCK)
    file = RecordingFile(raw[:-100])
    open_blocks(file)
    assert file.killed() == raw[:-512] + raw[-512:-100].ljust(512, b"\0") + raw[-512:]


async def test_an_old_footer_of_511_bytes_is_enough():
    raw = small_dynamic(SMALL, BLOCK)
    file = RecordingFile(raw[:-1])
    disk = open_blocks(file)
    await write_bytes(disk, 0, b"x" * 512)
    await disk.close()
    disk = open_blocks(RecordingFile(file.killed()))
    assert await read_all(disk, 0, 512) == b"x" * 512
    fixed = contents(new_fixed(SMALL))[:-1]
    assert open_vhd(RecordingFile(fixed)).size_bytes == SMALL


def test_fixed_disk_without_its_footer_is_rejected():
    raw = damaged_tail(contents(new_fixed(SMALL)))
    with pytest.raises(StorageError, match=f"footer at byte {SMALL}: the cookie"):
        open_vhd(RecordingFile(raw))


def test_guest_data_in_the_first_sector_is_not_taken_for_a_footer():
    raw = contents(new_fixed(SMALL))
    fake = replace(parse_footer(raw[-512:]), current_size=512).pack()
    with pytest.raises(StorageError, match="cookie"):
        open_vhd(RecordingFile(fake + damaged_tail(raw)[512:]))


# kill -9

WRITER = """
import asyncio, os, sys
from pathlib import Path
from tests.storage.vhd.test_disk import open_path, write_bytes

async def main(path):
    disk = open_path(Path(path))
    number = 0
    while True:
        number += 1
        sector = number * 7919 % (disk.size_bytes // 512)
        await write_bytes(disk, sector * 512, number.to_bytes(8) * 64)
        os.write(1, number.to_bytes(8))  # acknowledged

asyncio.run(main(sys.argv[1]))
"""


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("kind", ["dynamic", "child"])
async def test_acknowledged_writes_survive_kill_9(tmp_path, kind):
    image = put(tmp_path / "d.vhd", new_dynamic(64 * MIB))
    if kind == "child":
        await write_randomly(image, 5)
        image = make_child(tmp_path / "c.vhd", image)
    before = open_path(image, read_only=True)
    expected = bytearray(await read_all(before))
    await before.close()
    writer = await asyncio.create_subprocess_exec(
        sys.executable, "-c", WRITER, str(image), stdout=asyncio.subprocess.PIPE
    )
    assert writer.stdout is not None
    acknowledged = await writer.stdout.readexactly(8 * 400)
    writer.send_signal(signal.SIGKILL)
    acknowledged += await writer.stdout.read()
    await writer.wait()
    last = len(acknowledged) // 8
    for number in range(1, last + 1):
        sector = number * 7919 % (len(expected) // 512)
        expected[sector * 512 : (sector + 1) * 512] = number.to_bytes(8) * 64
    disk = open_path(image)
    found = bytearray(await read_all(disk))
    await disk.close()
    unsure = (last + 1) * 7919 % (len(expected) // 512) * 512  # written, not acknowledged
    found[unsure : unsure + 512] = expected[unsure : unsure + 512]
    assert found == expected
