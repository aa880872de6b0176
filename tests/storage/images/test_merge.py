"""Merging children into their parents, including power loss during the merge."""

import random
from unittest.mock import create_autospec

import pytest

from pyiscsi_target.storage.base import ImageKind, StorageError
from pyiscsi_target.storage.images import merge
from pyiscsi_target.storage.images.merge import merge_into_parent
from pyiscsi_target.storage.space import SpacePlan
from pyiscsi_target.storage.vhd.create import new_fixed
from pyiscsi_target.storage.vhd.open import open_vhd
from tests.support.storage import vhdx_disks
from tests.support.storage.crash_recording_file import CrashRecordingFile, check_progress
from tests.support.storage.images import MIB
from tests.support.storage.recording_file import RecordingFile
from tests.support.storage.vhd_files import (
    contents,
    open_blocks,
    open_parent,
    read_all,
    small_child,
    small_dynamic,
    write_bytes,
)

BLOCK = 16 * 512
SIZE = 6 * BLOCK + 512


def over(parent):
    return lambda paths: parent


async def make_chain(parent):
    """Return the parent's file, the child's file, and the child's content."""
    file = RecordingFile(parent)
    parent_disk = open_vhd(file)
    await write_bytes(parent_disk, 0, random.Random(1).randbytes(4 * BLOCK))
    await parent_disk.close()
    raw = file.killed()
    child = RecordingFile(small_child(SIZE, BLOCK, parent_disk.footer))
    disk = open_blocks(child, open_parent(raw))
    await write_bytes(disk, 512, b"c" * 1024)
    await write_bytes(disk, 3 * BLOCK - 512, b"d" * 3 * BLOCK)
    await disk.deallocate(0, 512)
    await disk.deallocate(BLOCK, BLOCK)
    content = await read_all(disk)
    await disk.close()
    return raw, child.killed(), content


@pytest.fixture(params=["fixed", "dynamic"])
def empty(request):
    is_fixed = request.param == "fixed"
    return contents(new_fixed(SIZE)) if is_fixed else small_dynamic(SIZE, BLOCK)


async def test_merged_parent_has_the_childs_content(empty):
    parent, child, content = await make_chain(empty)
    file = RecordingFile(parent)
    disk = open_blocks(RecordingFile(child), over(open_vhd(file)))
    await merge_into_parent(disk, check_progress)
    await disk.close()
    assert await read_all(open_vhd(RecordingFile(file.killed()))) == content
    with pytest.raises(StorageError, match="time stamp"):
        open_blocks(RecordingFile(child), open_parent(file.killed()))


async def test_power_loss_during_a_merge_loses_no_data(empty):
    """The child keeps its content until the parent has all of it."""
    parent, child, content = await make_chain(empty)
    file = CrashRecordingFile(parent)
    disk = open_blocks(RecordingFile(child), over(open_vhd(file)))
    await merge_into_parent(disk, check_progress)
    on_child = 0
    for state in file.states | set(file.crash_states(5)):
        try:
            again = open_blocks(RecordingFile(child), open_parent(state))
        except StorageError:
            assert await read_all(open_vhd(RecordingFile(state))) == content
        else:
            assert await read_all(again) == content
            on_child += 1
    assert on_child > 5


@pytest.mark.parametrize("size", [SIZE + 512, SIZE + 9 * BLOCK, 2 * BLOCK + 512])
async def test_power_loss_during_a_merge_that_resizes_the_parent_loses_no_data(empty, size):
    """The child's content never changes, even after the parent has taken its ID."""
    file = RecordingFile(empty)
    parent_disk = open_vhd(file)
    await write_bytes(parent_disk, 0, random.Random(1).randbytes(SIZE))
    await parent_disk.close()
    recorded = CrashRecordingFile(file.killed())
    child = RecordingFile(small_child(size, BLOCK, parent_disk.footer))
    disk = open_blocks(child, open_parent(file.killed()))
    await write_bytes(disk, 512, b"c" * 1024)
    await write_bytes(disk, size - 1024, b"d" * 512)
    content = await read_all(disk)
    await disk.close()
    disk = open_blocks(RecordingFile(child.killed()), over(open_vhd(recorded)))
    await merge_into_parent(disk, check_progress, adopts=True)
    states = recorded.states | set(recorded.crash_states(5))
    assert len(states) > 5
    for state in states:
        again = open_blocks(RecordingFile(child.killed()), open_parent(state))
        assert await read_all(again) == content
    merged = open_vhd(RecordingFile(recorded.killed()))
    assert merged.size_bytes == size
    assert await read_all(merged) == content
    open_blocks(RecordingFile(small_child(size, BLOCK, disk.footer)), over(merged))
    again = open_blocks(RecordingFile(child.killed()), over(merged))
    await write_bytes(again, 0, b"e" * 512)  # records the parent's new ID
    await again.close()
    changed = again.file.killed()
    again = open_blocks(RecordingFile(changed), open_parent(recorded.killed()))
    assert await read_all(again) == b"e" * 512 + content[512:]


async def test_disk_without_a_parent_cannot_be_merged():
    disk = open_blocks(RecordingFile(small_dynamic(SIZE, BLOCK)))
    with pytest.raises(StorageError, match="no parent"):
        await merge_into_parent(disk, check_progress)


# VHDX


async def make_vhdx_chain(kind):
    """Like `make_chain`, for VHDX."""
    file = vhdx_disks.new_file(6 * MIB, kind)
    parent_disk = vhdx_disks.open_disk(file)
    await write_bytes(parent_disk, 0, random.Random(1).randbytes(3 * MIB))
    await parent_disk.close()
    raw = file.killed()
    child = vhdx_disks.new_file(6 * MIB, parent=vhdx_disks.reopened(raw))
    disk = vhdx_disks.open_disk(child, vhdx_disks.reopened(raw))
    await write_bytes(disk, 512, b"c" * 1024)
    await write_bytes(disk, 2 * MIB - 512, b"d" * 3 * MIB)
    await disk.deallocate(MIB, 65536)
    await disk.deallocate(5 * MIB, MIB)
    content = await read_all(disk)
    await disk.close()
    return raw, child.killed(), content


@pytest.mark.slow
@pytest.mark.parametrize("kind", [ImageKind.FIXED, ImageKind.DYNAMIC])
async def test_power_loss_during_a_vhdx_merge_loses_no_data(kind):
    parent, child, content = await make_vhdx_chain(kind)
    file = CrashRecordingFile(parent, share=0.5)
    disk = vhdx_disks.reopened(child, vhdx_disks.open_disk(file))
    await merge_into_parent(disk, check_progress)
    await disk.close()
    assert len(file.states) > 5
    assert await read_all(vhdx_disks.reopened(file.killed())) == content
    with pytest.raises(StorageError, match="was changed since"):
        vhdx_disks.reopened(child, vhdx_disks.reopened(file.killed()))
    for state in file.states:
        try:
            again = vhdx_disks.reopened(child, vhdx_disks.reopened(state))
        except StorageError:
            assert await read_all(vhdx_disks.reopened(state)) == content
        else:
            assert await read_all(again) == content


@pytest.mark.slow
@pytest.mark.exhaustive(after=3)
@pytest.mark.parametrize("kind", [ImageKind.DYNAMIC, ImageKind.FIXED])
@pytest.mark.parametrize("size", [6 * MIB + 512, 2 * MIB + 512, 9 * MIB])
async def test_power_loss_during_a_vhdx_merge_with_a_resize_loses_no_data(kind, size):
    parent, _, _ = await make_vhdx_chain(kind)
    file = vhdx_disks.new_file(size, parent=vhdx_disks.reopened(parent))
    disk = vhdx_disks.open_disk(file, vhdx_disks.reopened(parent))
    await write_bytes(disk, 512, b"c" * 1024)
    await write_bytes(disk, size - 1024, b"d" * 512)
    content = await read_all(disk)
    await disk.close()
    child, recorded = file.killed(), CrashRecordingFile(parent, share=0.3)
    disk = vhdx_disks.reopened(child, vhdx_disks.open_disk(recorded))
    await merge_into_parent(disk, check_progress, adopts=True)
    for state in (*recorded.states, recorded.killed()):
        again = vhdx_disks.reopened(child, vhdx_disks.reopened(state))
        assert await read_all(again) == content
    merged = vhdx_disks.reopened(recorded.killed())
    assert merged.size_bytes == size
    assert merged.data_write_guid == disk.data_write_guid
    await write_bytes(again, 0, b"e" * 512)  # records the parent's new ID
    await again.close()
    changed = again.file.killed()
    again = vhdx_disks.reopened(changed, vhdx_disks.reopened(recorded.killed()))
    assert await read_all(again) == b"e" * 512 + content[512:]


async def make_trimmed_chain():
    """Like `make_vhdx_chain`. The child trims all of the parent's first block, and parts of two."""
    file = vhdx_disks.new_file(12 * MIB, block_bytes=4 * MIB)
    async with vhdx_disks.open_disk(file) as disk:
        await write_bytes(disk, 0, b"p" * 12 * MIB)
    raw = file.killed()
    child = vhdx_disks.new_file(12 * MIB, parent=vhdx_disks.reopened(raw))
    async with vhdx_disks.open_disk(child, vhdx_disks.reopened(raw)) as disk:
        await disk.deallocate(0, 5 * MIB)
        await disk.deallocate(6 * MIB, 6 * MIB)
        await write_bytes(disk, 9 * MIB, b"c" * MIB)
        content = await read_all(disk)
    return raw, child.killed(), content


async def test_merge_joins_only_the_childs_holes_in_bounded_batches(monkeypatch):
    monkeypatch.setattr(merge, "_BATCH_HOLE_BYTES", 4 * MIB)
    parent, child, content = await make_trimmed_chain()
    async with vhdx_disks.reopened(child, vhdx_disks.reopened(parent)) as disk:
        batches = [batch async for batch in merge.Merge(disk)._batches([(0, 12 * MIB)])]
        assert [extent.length_bytes for extent in batches[0]] == [4 * MIB]
        await merge_into_parent(disk, check_progress)
        assert await read_all(disk.parent) == content


@pytest.mark.slow
async def test_power_loss_during_a_merge_that_frees_a_block_loses_no_data():
    parent, child, content = await make_trimmed_chain()
    file = CrashRecordingFile(parent, share=0.5)
    async with vhdx_disks.reopened(child, vhdx_disks.open_disk(file)) as disk:
        await merge_into_parent(disk, check_progress, adopts=True)
    assert len(file.states) > 5
    for state in file.states:
        assert await read_all(vhdx_disks.reopened(child, vhdx_disks.reopened(state))) == content
    assert await read_all(vhdx_disks.reopened(file.killed())) == content


async def test_merge_asks_for_the_space_that_the_parent_has_not_allocated():
    file = vhdx_disks.new_file()
    async with vhdx_disks.open_disk(file) as parent:
        await write_bytes(parent, 0, b"p" * MIB)
    raw = file.killed()
    child_file = vhdx_disks.new_file(parent=vhdx_disks.reopened(raw))
    space = create_autospec(SpacePlan, instance=True)
    async with vhdx_disks.open_disk(child_file, vhdx_disks.reopened(raw)) as child:
        await write_bytes(child, 0, b"c" * 3 * MIB)
        await merge_into_parent(child, check_progress, space=space)
    space.require.assert_called_once_with(2 * MIB)
    assert sum(call.args[0] for call in space.take_async.await_args_list) == 2 * MIB
