"""The work of maintenance on disks that a database has used. It is counted, not timed."""

import os

import pytest

from pyiscsi_target.storage.base import (
    QUICK_EXTENTS,
    Extent,
    ImageKind,
    Provisioning,
    StorageError,
    end_of,
)
from pyiscsi_target.storage.blocks import extent_search
from pyiscsi_target.storage.blocks.content import ExtentCursor
from pyiscsi_target.storage.create import NewImage, create_image
from pyiscsi_target.storage.file import new_file
from pyiscsi_target.storage.formats import format_of
from pyiscsi_target.storage.images import snapshots
from pyiscsi_target.storage.images.convert import ImageWriter, copy_disk, verify_copy
from pyiscsi_target.storage.open import open_image
from tests.support.storage.aged_disks import (
    PAGE,
    Chain,
    aged_chain,
    all_extents,
    back_up,
    counting,
    without_cache_hits,
)
from tests.support.storage.cold_file import evict
from tests.support.storage.images import GIB, KIB, MIB
from tests.support.storage.store import MemoryStore
from tests.support.storage.vhdx_disks import read
from tests.support.system.capabilities import ANCHORS, HOLES, needs

pytestmark = needs(HOLES)
SIZE = 4 * MIB


async def search(disk, chain):
    assert len(await all_extents(disk)) == 1


async def scan(disk, chain):
    for at in range(0, SIZE, 512 * KIB):
        assert await read(disk, at, 512 * KIB) == chain.content[at : at + 512 * KIB]


async def backup(disk, chain):
    assert await back_up(disk, chain.paths[0].parent) == chain.content


async def clone(disk, chain):
    copy = MemoryStore(SIZE)
    await copy_disk(disk, ImageWriter(copy), lambda *progress: None)
    await verify_copy(disk, copy, lambda *progress: None)
    assert copy.content == chain.content


async def work_of(operation, base, snapshots, writes):
    chain = await aged_chain(base, SIZE, snapshots, writes)
    async with without_cache_hits(chain.open()) as disk:
        with counting() as work:
            await operation(disk, chain)
    return work


@pytest.mark.slow
@pytest.mark.parametrize("operation", [search, scan, backup, clone])
async def test_work_depends_on_the_snapshots_and_hardly_on_their_writes(tmp_path, operation):
    few = await work_of(operation, tmp_path / "few.vhdx", 1, 16)
    many = await work_of(operation, tmp_path / "many.vhdx", 1, 160)
    deep = await work_of(operation, tmp_path / "deep.vhdx", 8, 16)
    assert many.thread_calls <= few.thread_calls + 2
    assert many.read_bytes <= 2 * few.read_bytes
    assert deep.thread_calls <= 8 * few.thread_calls
    assert deep.file_queries <= 8 * few.file_queries


async def test_quick_query_stops_early_where_a_backup_continues(tmp_path):
    chain = await aged_chain(tmp_path / "disk.vhdx", 4 * SIZE, 1, 400)
    chain.add_child()
    async with chain.open() as disk:
        for limit in (2, QUICK_EXTENTS):
            [extent] = await disk.extents(0, disk.size_bytes, limit)
            assert end_of(extent) < disk.size_bytes
        extent = await ExtentCursor().extent_at(disk, 0, disk.size_bytes)
        assert end_of(extent) == disk.size_bytes


async def test_walk_by_single_extents_takes_few_queries_and_skips_fragments(tmp_path, monkeypatch):
    monkeypatch.setattr(extent_search, "_QUICK_PIECES_MAX", 40)
    chain = await aged_chain(tmp_path / "disk.vhdx", 10 * MIB, 0, 0)
    for layer in range(2):
        chain.add_child()
        async with chain.open() as disk:
            for at in range(layer * PAGE, 10 * MIB, 128 * KIB):
                await chain.write(disk, at, PAGE)
    async with chain.open() as disk:
        with counting() as work:
            extents = await all_extents(disk, 1)
    assert [end_of(extent) for extent in extents] == [8 * MIB, 10 * MIB]
    assert work.file_queries <= 2  # only of the base


@needs(ANCHORS)
async def test_only_a_query_for_one_extent_reports_holes_as_data(tmp_path, monkeypatch):
    monkeypatch.setattr(extent_search, "_QUICK_PIECES_MAX", 1)
    chain = Chain(tmp_path / "disk.vhdx", 16 * MIB)
    async with chain.open() as disk:
        await chain.write(disk, 0, 4 * PAGE)
    chain.add_child()
    async with chain.open() as disk:
        await chain.write(disk, PAGE, PAGE)
        await disk.flush()
        await chain.trim(disk, PAGE, PAGE)
        assert await disk.extents(0, 16 * MIB, 1) == [Extent(0, 8 * MIB, Provisioning.MAPPED)]
        [hole] = await disk.extents(4 * PAGE, 15 * MIB, 1)
        assert hole.state is not Provisioning.MAPPED
        assert end_of(hole) < 8 * MIB
        for limit in (2, QUICK_EXTENTS, 1024):
            extents = await all_extents(disk, limit)
            data = [extent for extent in extents if extent.state is Provisioning.MAPPED]
            assert sum(extent.length_bytes for extent in data) == 3 * PAGE


async def test_snapshots_share_the_work_of_one_query(tmp_path, monkeypatch):
    monkeypatch.setattr(extent_search, "_PIECES_MAX", 60)
    chain = await aged_chain(tmp_path / "disk.vhdx", SIZE, 2, 60)
    async with chain.open() as disk:
        with counting() as work:
            [extent] = await disk.extents(0, disk.size_bytes, 1024)
    assert work.queried_ranges <= 60 // 2
    assert end_of(extent) < MIB


async def test_quick_query_reads_few_bitmaps_of_a_vhd(tmp_path):
    chain = Chain(tmp_path / "disk.vhd", 64 * MIB)
    async with chain.open() as disk:
        for at in range(0, 64 * MIB, 2 * MIB):
            await chain.write(disk, at, PAGE)
    async with chain.open() as disk:
        disk.file.anchors = False  # as on NTFS, where each block is one extent
        [extent] = await disk.extents(0, disk.size_bytes, 1)
        assert end_of(extent) < disk.size_bytes


@pytest.mark.slow
@needs(ANCHORS)
async def test_unmap_searches_the_parents_once(tmp_path):
    chain = await aged_chain(tmp_path / "disk.vhdx", 32 * MIB, 1, 100, start=20 * GIB)
    chain.add_child()
    async with chain.open() as disk:
        with counting() as work:
            await chain.trim(disk, 0, 32 * MIB)
        assert work.queried_ranges <= 110
        assert await read(disk, chain.start, 32 * MIB) == chain.content


@pytest.mark.slow
@needs(ANCHORS)
async def test_empty_snapshots_add_no_file_queries_to_a_backup(tmp_path):
    chain = await aged_chain(tmp_path / "disk.vhdx", SIZE, 0, 0, start=20 * GIB)
    async with chain.open() as disk:
        for at in range(PAGE, SIZE, 4 * PAGE):
            await chain.trim(disk, at, PAGE)
        with counting() as alone:
            await backup(disk, chain)
    for _ in range(8):
        chain.add_child()
    async with chain.open() as disk:
        with counting() as deep:
            await backup(disk, chain)
    assert deep.file_queries <= alone.file_queries + 1


@pytest.mark.slow
@needs(ANCHORS)
async def test_backup_of_a_sparse_chain_reads_only_blocks_with_data(tmp_path):
    chain = await aged_chain(tmp_path / "disk.vhdx", SIZE, 0, 0)
    async with chain.open() as disk:
        await chain.trim(disk, PAGE, SIZE - PAGE)
    chain.add_child()
    async with without_cache_hits(chain.open()) as disk:
        await chain.write(disk, 4 * PAGE, PAGE)
        with counting() as work:
            assert await back_up(disk, tmp_path) == chain.content[:MIB]
    assert work.read_bytes < 1.1 * MIB


# Fixed disks


async def almost_empty(image):
    create_image(image, NewImage(format_of(image), ImageKind.FIXED, 96 * MIB))
    async with open_image(image, read_only=False) as disk:
        await disk.write(0, [b"a" * 2 * MIB])
    evict(image)
    return image


@pytest.mark.parametrize("name", ["disk.img", "disk.vhd", "disk.vhdx"])
@needs(ANCHORS)
async def test_backup_does_not_follow_its_readahead_through_a_fixed_disk(tmp_path, name):
    image = await almost_empty(tmp_path / name)
    async with without_cache_hits(open_image(image, read_only=False)) as disk:
        evict(image)  # opening it has read ahead too
        with counting() as work:
            assert await back_up(disk, tmp_path) == b"a" * 2 * MIB
    assert work.read_bytes == 2 * MIB


@pytest.mark.slow
@needs(ANCHORS)
async def test_raw_snapshot_ignores_cached_zeroes_and_evicts_no_data(tmp_path, monkeypatch):
    image = await almost_empty(tmp_path / "disk.img")
    monkeypatch.setattr(snapshots, "COPY_LIMIT_BYTES", 16 * MIB)
    monkeypatch.setattr(snapshots, "has_reflinks", lambda directory: False)
    with image.open("r+b") as file:
        os.pwrite(file.fileno(), b"b" * MIB, 48 * MIB)  # not written back yet
    content = image.read_bytes()
    evicted, fadvise = [], os.posix_fadvise

    def recording(fd, offset, length, advice):
        evicted.append(content[offset : offset + length])
        fadvise(fd, offset, length, advice)

    monkeypatch.setattr(os, "posix_fadvise", recording)
    snapshots.require_takeable(image, "one", is_served=True)
    assert all(part and part == bytes(len(part)) for part in evicted)
    assert snapshots.take_snapshot(image, "one").path.read_bytes() == content
    monkeypatch.setattr(snapshots, "COPY_LIMIT_BYTES", MIB)
    with pytest.raises(StorageError, match="too much to copy"):
        snapshots.require_takeable(image, "two", is_served=True)


def test_count_of_a_raw_image_stops_at_the_limit(tmp_path):
    with (tmp_path / "disk.img").open("wb") as file:
        for at in range(0, 32 * MIB, 4 * MIB):
            os.pwrite(file.fileno(), b"a" * 2 * MIB, at)
    assert new_file.allocated_bytes(tmp_path / "disk.img", 3 * MIB) == 4 * MIB
