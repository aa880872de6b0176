"""The extents of random chains, and their backups, compared with their content."""

import asyncio

import pytest

from pyiscsi_target.storage.base import Provisioning, end_of
from pyiscsi_target.storage.blocks import extent_search
from pyiscsi_target.storage.copy_before_write import CopyBeforeWrite
from pyiscsi_target.storage.scratch_file import ScratchFile
from pyiscsi_target.storage.space import SpacePlan
from pyiscsi_target.storage.tracking_store import TrackingStore
from tests.support.storage.aged_disks import PAGE, Chain, aged_chain, all_extents
from tests.support.storage.images import KIB, MIB
from tests.support.storage.vhdx_disks import read
from tests.support.system.capabilities import ANCHORS, needs

CASES = [(suffix, seed) for seed in range(20) for suffix in (".vhdx", ".vhd")]


async def change(chain, disk, count):
    random = chain.random
    for _ in range(count):
        length = random.choice((512, PAGE, PAGE, PAGE, 68 * KIB, MIB, 2 * MIB))
        at = random.randrange(0, len(chain.content) - length + 1, random.choice((512, length)))
        await random.choice((chain.write, chain.write, chain.trim))(disk, at, length)


async def random_chain(base, seed):
    """Return a chain whose layers differ in size and block size. The last one is empty."""
    chain = Chain(base, 8 * MIB, seed=seed)
    for _ in range(chain.random.randint(2, 4)):
        async with chain.open() as disk:
            if chain.random.random() < 0.5:
                chain.content += bytes(2 * MIB + PAGE)
                await disk.resize(len(chain.content))
            await change(chain, disk, 15)
        chain.add_child(block_bytes=chain.random.choice((MIB, 2 * MIB, 4 * MIB)))
    return chain


@pytest.mark.slow(after=1)
@pytest.mark.exhaustive(after=6)
@pytest.mark.parametrize(("suffix", "seed"), CASES)
async def test_data_is_never_reported_as_a_hole(tmp_path, monkeypatch, suffix, seed):
    chain = await random_chain(tmp_path / f"disk{suffix}", seed)
    async with chain.open() as disk:
        await change(chain, disk, 10)
        await chain.scatter(disk, 20)  # first writes, which are not flushed
        for limit, pieces_max in ((1024, 1 << 14), (3, 1 << 14), (1, 1)):
            monkeypatch.setattr(extent_search, "_PIECES_MAX", pieces_max)
            monkeypatch.setattr(extent_search, "_QUICK_PIECES_MAX", pieces_max)
            for extent in await all_extents(disk, limit):
                if extent.state is not Provisioning.MAPPED:
                    data = chain.content[extent.offset_bytes : end_of(extent)]
                    assert data.count(0) == len(data), extent
        assert await read(disk, 0, disk.size_bytes) == chain.content


@pytest.mark.slow
@pytest.mark.parametrize("limit", [1, 1024])
@needs(ANCHORS)
async def test_trimmed_pages_are_holes_whichever_layer_has_them(tmp_path, limit):
    chain = await aged_chain(tmp_path / "disk.vhdx", 4 * MIB, 0, 0)
    for _ in range(3):
        async with chain.open() as disk:
            await chain.scatter(disk, 20)
            await disk.flush()
            for at in chain.random.sample(range(0, 4 * MIB, 64 * KIB), 8):
                await chain.trim(disk, at, 64 * KIB)
            mapped = [e for e in await all_extents(disk, limit) if e.state is Provisioning.MAPPED]
        data_bytes = len(chain.content) - chain.content.count(0)
        assert data_bytes <= sum(e.length_bytes for e in mapped) <= data_bytes + 128 * KIB
        chain.add_child()


@pytest.mark.slow
@pytest.mark.exhaustive(after=6)
@pytest.mark.parametrize(("suffix", "seed"), CASES)
async def test_backup_has_none_of_the_concurrent_writes_and_trims(tmp_path, suffix, seed):
    chain = await random_chain(tmp_path / f"disk{suffix}", seed)
    scratch = ScratchFile(SpacePlan(tmp_path, "a backup"))
    async with TrackingStore(chain.open()) as disk:
        await change(chain, disk, 10)
        expected = bytes(chain.content)
        disk.copy = CopyBeforeWrite(disk.inner, scratch)
        batches, copied = disk.copy.pieces(), bytearray()
        while not disk.copy.ended.done():
            batch, _ = await asyncio.gather(anext(batches, []), change(chain, disk, 4))
            for piece in batch:
                copied += piece.data or bytes(piece.length_bytes)
    await scratch.close()
    assert copied == expected


@pytest.mark.slow
@needs(ANCHORS)
async def test_empty_child_has_all_holes_of_a_parent_that_answers_short(tmp_path):
    chain = Chain(tmp_path / "disk.vhdx", 64 * MIB)
    async with chain.open() as disk:
        await chain.write(disk, 48 * MIB, PAGE)
        expected = await all_extents(disk)
    chain.add_child()
    async with chain.open() as disk:
        assert await all_extents(disk, 1) == expected


@pytest.mark.slow
@needs(ANCHORS)
async def test_unflushed_first_write_is_data_although_the_table_lacks_its_block(tmp_path):
    chain = Chain(tmp_path / "disk.vhdx", 8 * MIB)
    async with chain.open() as disk:
        await chain.write(disk, 0, PAGE)
    chain.add_child()
    async with chain.open() as disk:
        await chain.write(disk, MIB, PAGE)
        [extent] = await disk.extents(MIB, PAGE, 1)
        assert extent.state is Provisioning.MAPPED
