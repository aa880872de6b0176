"""Expanding and shrinking VHDs, including power loss during the resize."""

import json
import random

import pytest

from pyiscsi_target.storage.base import StorageError, StorageFault
from pyiscsi_target.storage.vhd.create import new_fixed
from pyiscsi_target.storage.vhd.disk import VhdDisk
from pyiscsi_target.storage.vhd.fixed import FixedVhd
from pyiscsi_target.storage.vhd.format import parse_footer
from pyiscsi_target.storage.vhd.open import open_vhd
from tests.support.storage.crash_recording_file import CrashRecordingFile
from tests.support.storage.recording_file import RecordingFile
from tests.support.storage.vhd_files import (
    contents,
    open_parent,
    read_all,
    small_child,
    small_dynamic,
    write_bytes,
)
from tests.support.system.process import run_tool

BLOCK = 16 * 512
SIZE = 5 * BLOCK + 3 * 512
DATA = random.Random(1).randbytes(SIZE)


class FailingFlushes(RecordingFile):
    """A file that fails once, after `failing` more flushes."""

    failing = -1

    def flush_blocking(self):
        self.failing -= 1
        if self.failing == -1:
            raise StorageError(StorageFault.MEDIUM, "injected")
        super().flush_blocking()


def open_raw(raw):
    return open_vhd(RecordingFile(raw))


async def filled(raw, data=DATA):
    disk = open_raw(raw)
    await write_bytes(disk, 0, data)
    await disk.close()
    return file_of(disk).killed()


def file_of(disk):
    assert isinstance(disk, FixedVhd | VhdDisk)
    assert isinstance(disk.file, RecordingFile)
    return disk.file


@pytest.fixture(params=["fixed", "dynamic"])
def empty(request):
    is_fixed = request.param == "fixed"
    return contents(new_fixed(SIZE)) if is_fixed else small_dynamic(SIZE, BLOCK)


async def test_a_disk_without_blocks_grows_beyond_its_table():
    """The table does not end on a sector boundary, but what follows it must start on one."""
    disk = open_raw(await filled(small_dynamic(SIZE, BLOCK), b""))
    await disk.close()
    assert not file_of(disk).size_bytes % 512
    disk = open_raw(file_of(disk).killed())
    await disk.resize(SIZE + 3000 * BLOCK)
    await write_bytes(disk, SIZE, b"z" * 512)
    await disk.close()
    disk = open_raw(file_of(disk).killed())
    assert await read_all(disk) == bytes(SIZE) + b"z" * 512 + bytes(3000 * BLOCK - 512)


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("more", [512, 3 * 512, BLOCK, 40 * BLOCK, 3000 * BLOCK])
async def test_a_disk_grows_with_zeroes(empty, more):
    disk = open_raw(await filled(empty))
    await disk.resize(SIZE + more)
    assert disk.size_bytes == SIZE + more
    end = disk.size_bytes - 512
    assert await read_all(disk) == DATA + bytes(more)
    await write_bytes(disk, end, b"z" * 512)
    assert await read_all(disk, end, 512) == b"z" * 512
    await disk.close()
    again = open_raw(file_of(disk).killed())
    assert again.footer.current_size == again.size_bytes == SIZE + more
    assert await read_all(again) == DATA + bytes(more - 512) + b"z" * 512


@pytest.mark.slow
async def test_disk_can_be_expanded_repeatedly(empty):
    disk = open_raw(await filled(empty))
    for step in range(1, 8):
        await disk.resize(SIZE + step * 700 * BLOCK)
        await write_bytes(disk, SIZE + (step * 700 - 1) * BLOCK, bytes([step]) * 512)
    content = await read_all(disk)
    await disk.close()
    again = open_raw(file_of(disk).killed())
    assert await read_all(again) == content
    for step in range(1, 8):
        at = SIZE + (step * 700 - 1) * BLOCK
        assert content[at : at + 512] == bytes([step]) * 512


@pytest.mark.parametrize("size", [512, BLOCK, 3 * BLOCK + 512])
async def test_a_disk_shrinks_where_its_end_is_empty(empty, size):
    disk = open_raw(await filled(empty, DATA[:size] + bytes(BLOCK)))
    await disk.resize(size)
    await disk.close()
    raw = file_of(disk).killed()
    again = open_raw(raw)
    assert await read_all(again) == DATA[:size]
    await again.resize(SIZE)
    assert await read_all(again) == DATA[:size].ljust(SIZE, b"\0")


async def test_shrinking_frees_the_space_of_removed_blocks():
    disk = open_raw(await filled(small_dynamic(SIZE, BLOCK)))
    await disk.deallocate(2 * BLOCK, SIZE - 2 * BLOCK)
    await disk.resize(2 * BLOCK)
    await disk.close()
    assert len(file_of(disk).killed()) < 3 * BLOCK + 8192


async def test_shrinking_over_data_is_rejected(empty):
    disk = open_raw(await filled(empty))
    with pytest.raises(StorageError, match="data at byte") as caught:
        await disk.resize(SIZE - 512)
    assert caught.value.fault is StorageFault.INVALID
    assert disk.size_bytes == SIZE
    assert await read_all(disk) == DATA


@pytest.mark.parametrize("size", [0, 513, 64 << 40])
async def test_invalid_size_is_rejected(empty, size):
    disk = open_raw(empty)
    why = r"at most \d+ GiB" if size > 513 else "a positive multiple of 512"
    with pytest.raises(StorageError, match=why):
        await disk.resize(size)


async def test_read_only_disk_cannot_be_resized(empty):
    disk = open_vhd(RecordingFile(empty, read_only=True))
    with pytest.raises(StorageError) as caught:
        await disk.resize(SIZE + 512)
    assert caught.value.fault is StorageFault.READ_ONLY


@pytest.mark.parametrize("size", [BLOCK, 2 * BLOCK + 512, 3 * BLOCK - 512])
@pytest.mark.parametrize("larger", [3 * BLOCK + 512, SIZE + BLOCK])
async def test_expanded_child_does_not_expose_its_parents_data(size, larger):
    """This holds after a power loss, and in ranges that the child covered before it shrank."""
    parent = await filled(contents(new_fixed(SIZE)))
    child = small_child(SIZE, BLOCK, parse_footer(parent[-512:]))
    disk = open_vhd(RecordingFile(child), find_parent=open_parent(parent))
    await write_bytes(disk, 512, b"c" * 512)
    await disk.deallocate(size, SIZE - size)
    await disk.resize(size)
    await disk.close()
    file = CrashRecordingFile(file_of(disk).killed())
    disk = open_vhd(file, find_parent=open_parent(parent))
    content = DATA[:512] + b"c" * 512 + DATA[1024:size]
    assert await read_all(disk) == content
    await disk.resize(larger)
    assert await read_all(disk) == content.ljust(larger, b"\0")
    for state in file.states | set(file.crash_states(6)):
        found = open_vhd(RecordingFile(state), find_parent=open_parent(parent))
        assert found.size_bytes in (size, larger)
        assert await read_all(found) == content.ljust(found.size_bytes, b"\0")


async def test_write_beyond_the_former_end_of_a_childs_last_block_is_kept():
    """All sectors before that end are present, so the block needed no bitmap."""
    size, parent = BLOCK + 512, await filled(small_dynamic(BLOCK, BLOCK), DATA[:BLOCK])
    child = small_child(size, BLOCK, parse_footer(parent[-512:]))
    disk = open_vhd(RecordingFile(child), find_parent=open_parent(parent))
    assert isinstance(disk, VhdDisk)
    await write_bytes(disk, BLOCK, b"a" * 512)
    file = RecordingFile(file_of(disk).killed())
    bitmap = disk.tables.data_offset(1) - 512
    file.content[bitmap : bitmap + 2] = b"\x80\0"  # as another program, or a shrink, leaves it
    disk = open_vhd(file, find_parent=open_parent(parent))
    assert await read_all(disk, BLOCK, 512) == b"a" * 512
    await disk.resize(2 * BLOCK)
    await write_bytes(disk, size, b"b" * 512)
    found = open_vhd(RecordingFile(file.killed()), find_parent=open_parent(parent))
    assert await read_all(found, BLOCK, 1024) == b"a" * 512 + b"b" * 512


async def test_expanded_child_masks_its_parent_in_a_last_block_that_needed_no_bitmap():
    size, parent = BLOCK + 512, await filled(small_dynamic(SIZE, BLOCK))
    child = small_child(size, BLOCK, parse_footer(parent[-512:]))
    disk = open_vhd(RecordingFile(child), find_parent=open_parent(parent))
    assert isinstance(disk, VhdDisk)
    await write_bytes(disk, BLOCK, b"a" * 512)
    file = RecordingFile(file_of(disk).killed())
    bitmap = disk.tables.data_offset(1) - 512
    file.content[bitmap : bitmap + 2] = b"\x80\0"  # only the sector before the end is present
    disk = open_vhd(file, find_parent=open_parent(parent))
    assert await read_all(disk, BLOCK, 512) == b"a" * 512
    await disk.resize(2 * BLOCK)
    assert await read_all(disk, BLOCK, BLOCK) == (b"a" * 512).ljust(BLOCK, b"\0")


async def test_blocks_beyond_the_end_read_as_zeroes_after_expanding():
    """Another tool may have shrunk the disk without freeing its blocks."""
    raw = bytearray(await filled(small_dynamic(SIZE, BLOCK)))
    original = open_raw(bytes(raw))
    assert isinstance(original, VhdDisk)
    await original.tables.space.resize(original.footer.resized(BLOCK + 512), 0)
    disk = open_raw(file_of(original).killed())
    assert await read_all(disk) == DATA[: BLOCK + 512]
    await disk.resize(SIZE)
    assert await read_all(disk) == DATA[: BLOCK + 512].ljust(SIZE, b"\0")


@pytest.mark.parametrize("size", [SIZE + 512, SIZE + 300 * BLOCK, 2 * BLOCK])
async def test_power_loss_during_a_resize_leaves_the_old_or_the_new_size(empty, size):
    data = DATA[: 2 * BLOCK]
    file = CrashRecordingFile(await filled(empty, data))
    disk = open_vhd(file)
    await disk.resize(size)
    file.states.update(file.crash_states(6))
    sizes = set()
    for state in file.states:
        found = open_raw(state)
        sizes.add(found.size_bytes)
        assert await read_all(found, 0, 2 * BLOCK) == data
        await write_bytes(found, found.size_bytes - 512, b"y" * 512)
    assert sizes == {SIZE, size}


@pytest.mark.parametrize("size", [SIZE + 512, SIZE + 2 * BLOCK, SIZE + 4 * BLOCK])
async def test_fixed_disk_can_be_expanded_after_an_interrupted_expansion(size):
    """No old footer appears in the new range, whatever the final size."""
    file = CrashRecordingFile(await filled(contents(new_fixed(SIZE))))
    await open_vhd(file).resize(SIZE + 2 * BLOCK)
    for state in file.states:
        found = open_raw(state)
        assert await read_all(found) == DATA.ljust(found.size_bytes, b"\0")
        if found.size_bytes < size:
            await found.resize(size)
            found = open_raw(file_of(found).killed())
            assert await read_all(found) == DATA.ljust(size, b"\0")
            assert file_of(found).size_bytes == size + 512


@pytest.mark.parametrize("kind", ["fixed", "dynamic", "child"])
@pytest.mark.parametrize("size", [2 * BLOCK, SIZE + 2 * BLOCK])
async def test_a_resize_that_fails_can_be_repeated(kind, size):
    """Every sector keeps its data, even after a power loss."""
    parent = RecordingFile(await filled(small_dynamic(SIZE, BLOCK)))
    parent_disk = open_vhd(RecordingFile(parent.killed()))
    find = open_parent(parent.killed()) if kind == "child" else None
    made = {
        "fixed": contents(new_fixed(SIZE)),
        "dynamic": small_dynamic(SIZE, BLOCK),
        "child": small_child(SIZE, BLOCK, parent_disk.footer),
    }[kind]
    content = b"a" * BLOCK + bytes(SIZE - BLOCK)
    for failing in range(20):
        file = FailingFlushes(made)
        disk = open_vhd(file, find_parent=find)
        await write_bytes(disk, 0, b"b" * SIZE)
        await write_bytes(disk, 0, content)
        await disk.flush()
        file.failing = failing
        try:
            await disk.resize(size)
        except StorageError:
            file.failing = -1
        else:
            break
        after = content[:size].ljust(size, b"\0")
        assert await read_all(disk) == (after if disk.size_bytes == size else content)
        for state in (file.killed(), *file.crash_states(3)):
            found = open_vhd(RecordingFile(state), find_parent=find)
            wanted = after if found.size_bytes == size else content
            assert await read_all(found) == wanted
        last = disk.size_bytes - 512  # the whole disk is still writable
        await write_bytes(disk, last, b"l" * 512)
        await disk.flush()
        found = open_vhd(RecordingFile(file.killed()), find_parent=find)
        assert await read_all(found, last, 512) == b"l" * 512
        await write_bytes(disk, last, bytes(512))
        await disk.resize(size)
        assert await read_all(disk) == after
        await disk.close()
    assert 1 < failing < 19


class LosingFlushes(FailingFlushes):
    """As on ext4, the failed flush loses the data but keeps the length, and later ones fail too."""

    def flush_blocking(self):
        try:
            super().flush_blocking()
        except StorageError:
            self.failing = 0
            self.changes.clear()
            size_bytes = len(self.content)
            self.content = self.durable[:size_bytes].ljust(size_bytes, b"\0")
            raise


@pytest.mark.parametrize("size", [SIZE + 512, 400 * BLOCK])
async def test_image_opens_if_only_its_new_length_survives_a_failed_flush(empty, size):
    image = await filled(empty)
    for failing in range(20):
        file = LosingFlushes(image)
        file.failing = failing
        try:
            await open_vhd(file).resize(size)
        except StorageError:
            assert await read_all(open_vhd(RecordingFile(file.killed())), 0, SIZE) == DATA
        else:
            break
    assert 1 < failing < 19


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["fixed", "dynamic"])
async def test_qemu_sees_the_new_size(tmp_path, kind):
    image = tmp_path / "d.vhd"
    run_tool(
        ["qemu-img", "create", "-q", "-f", "vpc", "-o", f"subformat={kind}", image, "20M"]
    )  # fmt: skip
    disk = open_raw(image.read_bytes())
    await write_bytes(disk, 0, DATA)
    await disk.resize(9000 << 20 if kind == "dynamic" else 50 << 20)
    await disk.close()
    image.write_bytes(file_of(disk).killed())
    shown = run_tool(["qemu-img", "info", "-f", "vpc", "--output=json", image]).stdout
    assert json.loads(shown)["virtual-size"] == disk.size_bytes
    raw = tmp_path / "start.raw"
    raw.write_bytes(DATA)
    run_tool(["qemu-io", "-f", "vpc", "-c", "read -P 0 30M 1M", image])
    start = ["qemu-img", "dd", "-f", "vpc", "-O", "raw", "bs=512", f"count={SIZE // 512}"]
    run_tool([*start, f"if={image}", f"of={tmp_path / 'out.raw'}"])
    assert (tmp_path / "out.raw").read_bytes() == DATA
