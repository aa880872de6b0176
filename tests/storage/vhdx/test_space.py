"""Free space in a VHDX file: allocation, growth and truncation."""

import asyncio
import copy

import pytest

from pyiscsi_target.storage.base import StorageError, StorageFault
from pyiscsi_target.storage.vhdx.disk import open_vhdx
from pyiscsi_target.storage.vhdx.format import MIB
from pyiscsi_target.storage.vhdx.space import GROWTH_BYTES_MAX, Space, SpaceMap
from tests.support.storage.recording_file import JitteryFile, RecordingFile
from tests.support.storage.vhdx_disks import (
    Model,
    apply_step,
    fill,
    new_file,
    open_disk,
    read,
    reopened,
    write,
)


class SizedFile(RecordingFile):
    """Records only its sizes."""

    def __init__(self):
        super().__init__()
        self.sizes: list[int] = []

    @property
    def size_bytes(self):
        return self.sizes[-1] if self.sizes else 0

    async def set_size(self, size_bytes):
        self.sizes.append(size_bytes)


def test_overlapping_claims_are_rejected():
    space = SpaceMap()
    assert space.claim(0, MIB)
    assert space.claim(4 * MIB, 2 * MIB)
    for start, length in ((3 * MIB, 2 * MIB), (5 * MIB, MIB), (0, 9 * MIB)):
        assert not space.claim(start, length)
    assert space.end_bytes == 6 * MIB
    assert list(space.gaps(8 * MIB + 512)) == [(MIB, 3 * MIB), (6 * MIB, 2 * MIB + 512)]
    space.free(4 * MIB, MIB, clean=False)
    assert space.claim(3 * MIB, 2 * MIB)


def test_only_clean_space_is_allocated():
    space = SpaceMap()
    space.claim(0, 2 * MIB)
    space.claim(8 * MIB, MIB)
    assert space.take_clean(MIB, 9 * MIB) is None
    space.free(2 * MIB, 2 * MIB, clean=True)
    space.free(5 * MIB, 3 * MIB, clean=True)
    assert space.take_clean(3 * MIB, 9 * MIB) == 5 * MIB
    assert space.take_clean(MIB, 9 * MIB) == 2 * MIB
    assert space.take_clean(2 * MIB, 9 * MIB) is None
    assert not space.claim(5 * MIB, MIB)


def test_freed_space_is_allocated_before_higher_space():
    space = SpaceMap()
    space.free(0, 8 * MIB, clean=True)
    assert [space.take_clean(2 * MIB, 8 * MIB) for _ in range(3)] == [0, 2 * MIB, 4 * MIB]
    space.free(0, 2 * MIB, clean=True)
    assert space.take_clean(2 * MIB, 8 * MIB) == 0


async def test_file_growth_doubles_up_to_a_limit():
    file = SizedFile()
    space = Space(file, SpaceMap(), punches=True)
    offsets = [await space.take(MIB) for _ in range(1025)]
    assert offsets == [number * MIB for number in range(1025)]
    grown = [after - before for before, after in zip([0, *file.sizes], file.sizes, strict=False)]
    assert [size // MIB for size in grown] == [1, 1, 2, 4, 8, 16, 32, 64, 128, 256, 256, 256, 256]
    await space.take(2 * GROWTH_BYTES_MAX)
    assert file.size_bytes == 1280 * MIB + 2 * GROWTH_BYTES_MAX


async def test_the_file_grows_by_one_block_if_there_is_no_space_for_more():
    file = RecordingFile()
    file.space_bytes = 3 * MIB
    space = Space(file, SpaceMap(), punches=True)
    assert [await space.take(MIB) for _ in range(3)] == [0, MIB, 2 * MIB]
    assert file.size_bytes == 3 * MIB


async def test_punched_space_can_be_used_after_a_flush():
    file = RecordingFile()
    space = Space(file, SpaceMap(), punches=True)
    first = await space.take(MIB)
    await space.take(MIB)
    await space.release([first], MIB)
    assert await space.take_below(MIB, MIB) is None
    await space.flush()
    assert await space.take_below(MIB, MIB) == first


@pytest.mark.slow
async def test_closing_truncates_the_unused_space():
    file = new_file(64 * MIB)
    disk = open_disk(file)
    for block in range(21):
        await write(disk, block * MIB, fill(block + 1, 512))
    grown_bytes = file.size_bytes
    killed = reopened(file.killed())
    assert killed.size_bytes == 64 * MIB
    assert await read(killed, 20 * MIB, 512) == fill(21, 512)
    await disk.close()
    assert grown_bytes - file.size_bytes == 11 * MIB  # 32 blocks less 21
    assert [finding.text for finding in await reopened(file.killed()).findings()] == []


async def test_concurrent_allocations_share_a_log_entry():
    file = JitteryFile(new_file(64 * MIB).killed(), seed=1)  # so that they wait for one another
    disk = open_disk(file)
    await disk.write(0, [fill(1, 512)])
    before = len(file.changes)
    await asyncio.gather(*(disk.write(block * MIB, [fill(2, 512)]) for block in range(1, 33)))
    metadata = [
        change
        for change in file.changes[before:]
        if change.data is not None and change.data.startswith(b"loge")
    ]
    assert len(metadata) <= 2  # the first may begin alone
    for block in range(1, 33):
        assert await read(disk, block * MIB, 512) == fill(2, 512)


async def test_space_that_cannot_be_punched_is_punched_again_before_it_is_reused():
    file = RecordingFile()
    space = Space(file, SpaceMap(), punches=True)
    offsets = [await space.take(MIB) for _ in range(3)]
    file.write_blocking(0, fill(1, 3 * MIB))
    file.fail = StorageError(StorageFault.MEDIUM, "EIO")
    with pytest.raises(StorageError, match="EIO"):
        await space.release(offsets, MIB)
    await space.flush()
    assert space.unused_bytes == MIB
    assert [await space.take(MIB) for _ in range(3)] == [*offsets[1:], 3 * MIB]
    assert await space.take(MIB) == offsets[0]
    assert not any(file.durable)


@pytest.mark.slow
@pytest.mark.parametrize("is_reopened", [False, True])
async def test_reused_space_exposes_no_old_data_after_a_power_cut_without_holes(is_reopened):
    file, model, moments = new_file(4 * MIB), Model(bytearray(4 * MIB)), []
    disk = open_vhdx(file, punches=False)
    await apply_step(disk, model, "write", 0, fill(1, 2 * MIB))
    await apply_step(disk, model, "deallocate", 0, bytes(MIB))
    await disk.flush()
    model.flush()
    if is_reopened:
        await disk.close()
        file = RecordingFile(file.killed())
        disk = open_vhdx(file, punches=False)

    async def recording_flush():
        moments.append(copy.deepcopy((file.durable, file.changes)))
        await flush()

    assert fill(1, 2 * MIB) in file.content  # the trim has left the old data in the file
    flush, file.flush, size_bytes = file.flush, recording_flush, file.size_bytes
    await apply_step(disk, model, "write", 3 * MIB, fill(2, 512))
    await disk.flush()
    assert file.size_bytes == size_bytes
    moments.append((file.durable, file.changes))
    for seed, (durable, changes) in enumerate(moments):
        crashed = RecordingFile()
        crashed.durable, crashed.changes = durable, changes
        for state in crashed.random_states(8, seed):
            assert model.wrong_after_power_loss(await read(reopened(state), 0, 4 * MIB)) == []
