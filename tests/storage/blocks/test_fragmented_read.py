"""Reads whose sectors are scattered over several layers."""

import asyncio

import pytest

from pyiscsi_target.storage.base import StorageError, StorageFault
from pyiscsi_target.storage.images.merge import Merge, open_pair
from pyiscsi_target.storage.open import open_image
from tests.support.storage.aged_disks import PAGE, aged_chain, without_cache_hits
from tests.support.storage.images import MIB
from tests.support.storage.vhdx_disks import read


@pytest.mark.slow
@pytest.mark.parametrize("depth", [0, 1])
async def test_trim_keeps_the_space_of_a_block_until_its_fragments_are_read(tmp_path, depth):
    """A merge trims a parent, so this holds for every layer."""
    chain = await aged_chain(tmp_path / "disk.vhdx", 4 * MIB, 1, 30)
    chain.add_child()
    async with without_cache_hits(open_pair(chain.paths[2], chain.paths[1])) as child:
        layer = child.parent
        is_reading, is_freeing, may_read = asyncio.Event(), asyncio.Event(), asyncio.Event()
        read_each, wait = layer.file.read_each, layer.in_use.wait

        async def held(reads):
            is_reading.set()
            await may_read.wait()
            await read_each(reads)

        async def freeing(blocks):
            is_freeing.set()
            await wait(blocks)

        layer.file.read_each, layer.in_use.wait = held, freeing
        reading = asyncio.create_task(read((layer, child)[depth], 0, 2 * MIB))
        await is_reading.wait()
        trimming = asyncio.create_task(layer.deallocate(0, 2 * MIB))
        await is_freeing.wait()
        was_in_use = 0 in layer.in_use
        may_read.set()
        data, _ = await asyncio.gather(reading, trimming)
    assert was_in_use
    assert data == chain.content[: 2 * MIB]


@pytest.mark.slow
@pytest.mark.parametrize("suffix", [".vhdx", ".vhd"])
async def test_reads_return_the_same_data_throughout_a_merge(tmp_path, suffix):
    chain = await aged_chain(tmp_path / f"disk{suffix}", 6 * MIB, 2, 30)
    async with chain.open() as disk:
        await chain.trim(disk, MIB, 3 * MIB)
    chain.add_child()
    child = open_pair(chain.paths[2], chain.paths[1])
    async with open_image(chain.paths[3], read_only=False, parent=child) as disk:
        await chain.scatter(without_cache_hits(disk), 10)
        merge = Merge(child)
        await merge.begin()
        merging = asyncio.create_task(merge.copy_all(lambda: asyncio.sleep(0)))
        while not merging.done():
            assert await read(disk, 0, 6 * MIB) == chain.content
        await merging
        assert await read(disk, 0, 6 * MIB) == chain.content


async def test_bad_sector_of_a_parent_fails_a_read_only_until_it_is_overwritten(tmp_path):
    chain = await aged_chain(tmp_path / "disk.vhdx", 2 * MIB, 1, 0)
    async with without_cache_hits(chain.open()) as disk:
        read_parent = disk.parent.read

        async def failing(offset_bytes, into):
            if offset_bytes <= MIB < offset_bytes + len(into):
                raise StorageError(StorageFault.MEDIUM, "bad sector")
            await read_parent(offset_bytes, into)

        disk.parent.read = failing
        await chain.write(disk, PAGE, PAGE)
        with pytest.raises(StorageError, match="bad sector"):
            await read(disk, 0, 2 * MIB)
        await chain.write(disk, MIB, PAGE)
        assert await read(disk, 0, 2 * MIB) == chain.content
