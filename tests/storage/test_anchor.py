"""Anchored ranges read as zeroes and have their space allocated, in every format.

Cached pages count as data, so the tests query a range before they read it. On a full file system,
anchored ranges can be written and flushed, and no others can.
"""

import asyncio
import contextlib
import os
from dataclasses import dataclass

import pytest

from pyiscsi_target.storage.base import (
    Extent,
    ImageKind,
    Provisioning,
    StorageError,
    StorageFault,
    append,
)
from pyiscsi_target.storage.blocks.content import data_chunks
from pyiscsi_target.storage.create import NewImage, create_image
from pyiscsi_target.storage.formats import format_of
from pyiscsi_target.storage.images.children import create_child
from pyiscsi_target.storage.images.inspect import mapped_shares
from pyiscsi_target.storage.images.snapshots import take_snapshot
from pyiscsi_target.storage.open import open_image, open_store
from pyiscsi_target.storage.request import DiskRequest
from tests.support.storage.images import KIB, MIB
from tests.support.storage.vhdx_disks import read, write
from tests.support.system.small_file_system import fill_up, small_file_system

MAPPED, DEALLOCATED, ANCHORED = (
    Provisioning.MAPPED,
    Provisioning.DEALLOCATED,
    Provisioning.ANCHORED,
)
SIZE = 8 * MIB
START, LENGTH = MIB + 64 * KIB, 2 * MIB  # not aligned to a block at either end
END = START + LENGTH


@dataclass(frozen=True)
class Format:
    """A kind of disk. With `child`, it has a parent that is full of data."""

    name: str
    file: str
    kind: ImageKind = ImageKind.DYNAMIC
    child: bool = False
    discards: bool = False

    def create(self, directory):
        image = directory / self.file
        parent = directory / f"parent{image.suffix}"
        has_blocks = self.kind is ImageKind.DYNAMIC and image.suffix != ".img"
        new = NewImage(format_of(image), self.kind, SIZE, MIB if has_blocks else 0)
        create_image(parent if self.child else image, new)
        if self.child:
            asyncio.run(_fill(parent))
            create_child(image, parent)

    def open(self, directory):
        if self.discards:
            return open_store(
                self.file,
                DiskRequest(
                    size_bytes=None, read_only=False, base=directory, block_size=512, discards=True
                ),
            )
        return open_image(directory / self.file, read_only=False)


async def _fill(image):
    disk = open_image(image, read_only=False)
    await disk.write(0, [b"p" * SIZE])
    await disk.close()


FORMATS = (
    Format("raw", "disk.img"),
    Format("fixed raw", "disk.img", ImageKind.FIXED),
    Format("fixed VHD", "disk.vhd", ImageKind.FIXED),
    Format("dynamic VHD", "disk.vhd"),
    Format("differencing VHD", "disk.vhd", child=True),
    Format("fixed VHDX", "disk.vhdx", ImageKind.FIXED),
    Format("dynamic VHDX", "disk.vhdx"),
    Format("differencing VHDX", "disk.vhdx", child=True),
    Format("discard on exit", "disk.img", discards=True),
)
formats = pytest.mark.parametrize("disk_format", FORMATS, ids=lambda each: each.name)
dynamic = pytest.mark.parametrize(
    "disk_format",
    [each for each in FORMATS if each.kind is not ImageKind.FIXED],
    ids=lambda each: each.name,
)


@contextlib.asynccontextmanager
async def opened(disk_format, directory):
    store = disk_format.open(directory)
    try:
        if not store.capabilities.anchors:
            pytest.skip("needs a file system that can preallocate")
        yield store
    finally:
        await store.close()


async def states(store, start=0, end=SIZE):
    """Return all extents of the range, which must not depend on the limit per call."""
    results = []
    for limit in (1, 1000):
        found: list[Extent] = []
        position = start
        while position < end:
            for extent in await store.extents(position, end - position, limit):
                assert extent.offset_bytes == position
                append(found, extent)
                position += extent.length_bytes
        results.append(found)
    assert results[0] == results[1]
    return found


def forget_cached(file):
    """Drop the file from the page cache, because opening it has read parts of it."""
    with file.open("rb") as opened_file:
        os.posix_fadvise(opened_file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


@pytest.mark.slow(after=1)
@formats
async def test_anchored_is_zero_until_it_is_written(disk_format, tmp_path):
    await asyncio.to_thread(disk_format.create, tmp_path)
    async with opened(disk_format, tmp_path) as store:
        for offset in (START - 4096, START, END - 4096, END):
            await write(store, offset, b"d" * 4096)
        await store.anchor(START, LENGTH)
        assert await states(store, START, END) == [Extent(START, LENGTH, ANCHORED)]
        assert await read(store, START - 4096, 4096) == b"d" * 4096
        assert await read(store, START, LENGTH) == bytes(LENGTH)
        assert await read(store, END, 4096) == b"d" * 4096
        await store.anchor(START, LENGTH)  # anchoring is idempotent
        await write(store, 2 * MIB, b"n" * 64 * KIB)
        assert (await states(store, 2 * MIB, 2 * MIB + 64 * KIB))[0].state is MAPPED
        assert await read(store, 2 * MIB, 64 * KIB) == b"n" * 64 * KIB
        await store.flush()
    if disk_format.discards:
        return
    async with opened(disk_format, tmp_path) as store:
        found = await states(store, START, END)
        assert [extent.state for extent in found] == [ANCHORED, MAPPED, ANCHORED]
        assert await read(store, START, 2 * MIB - START) == bytes(2 * MIB - START)
        assert await read(store, 2 * MIB, 64 * KIB) == b"n" * 64 * KIB


@pytest.mark.slow(after=1)
@dynamic
async def test_anchored_space_can_be_deallocated(disk_format, tmp_path):
    await asyncio.to_thread(disk_format.create, tmp_path)
    async with opened(disk_format, tmp_path) as store:
        await store.anchor(START, LENGTH)
        await store.deallocate(START, LENGTH)
        assert await states(store, START, END) == [Extent(START, LENGTH, DEALLOCATED)]
        assert await read(store, START, LENGTH) == bytes(LENGTH)


@pytest.mark.parametrize(
    "disk_format",
    [each for each in FORMATS if each.kind is ImageKind.FIXED],
    ids=lambda each: each.name,
)
async def test_a_fixed_disk_is_anchored_from_the_start(disk_format, tmp_path):
    await asyncio.to_thread(disk_format.create, tmp_path)
    async with opened(disk_format, tmp_path) as store:
        forget_cached(tmp_path / disk_format.file)
        assert await states(store) == [Extent(0, SIZE, ANCHORED)]
        assert await mapped_shares(store, 2) == [1.0, 1.0]
        assert [chunk async for chunk in data_chunks(store, 0, SIZE)] == []
        await write(store, 4 * MIB, b"d" * 64 * KIB)
        assert await states(store) == [
            Extent(0, 4 * MIB, ANCHORED),
            Extent(4 * MIB, 64 * KIB, MAPPED),
            Extent(4 * MIB + 64 * KIB, 4 * MIB - 64 * KIB, ANCHORED),
        ]


@pytest.mark.parametrize("name", ["disk.vhd", "disk.vhdx"])
async def test_hole_in_an_allocated_block_is_not_anchored(name, tmp_path):
    disk_format = Format(name, name)
    await asyncio.to_thread(disk_format.create, tmp_path)
    async with opened(disk_format, tmp_path) as store:
        await write(store, 0, b"d" * 64 * KIB)
        await store.flush()
        assert await states(store, 0, MIB) == [
            Extent(0, 64 * KIB, MAPPED),
            Extent(64 * KIB, MIB - 64 * KIB, DEALLOCATED),
        ]


@pytest.mark.parametrize("name", ["disk.vhd", "disk.vhdx"])
async def test_anchored_range_of_a_parent_is_deallocated_in_its_child(name, tmp_path):
    """A write to the child would need its own space."""
    disk_format = Format(name, name)
    await asyncio.to_thread(disk_format.create, tmp_path)
    async with opened(disk_format, tmp_path) as store:
        await write(store, 0, b"d" * MIB)
        await store.anchor(MIB, 2 * MIB)
    await asyncio.to_thread(take_snapshot, tmp_path / name, "start")
    async with opened(disk_format, tmp_path) as store:
        assert await states(store) == [
            Extent(0, MIB, MAPPED),
            Extent(MIB, SIZE - MIB, DEALLOCATED),
        ]
        await write(store, MIB, b"c" * 4096)
        assert await read(store, 0, 2 * MIB) == b"d" * MIB + b"c" * 4096 + bytes(MIB - 4096)


async def test_read_only_disk_rejects_anchoring(tmp_path):
    for disk_format in (FORMATS[0], FORMATS[3], FORMATS[6]):
        await asyncio.to_thread(disk_format.create, tmp_path)
        store = open_image(tmp_path / disk_format.file, read_only=True)
        with pytest.raises(StorageError) as caught:
            await store.anchor(0, MIB)
        assert caught.value.fault is StorageFault.READ_ONLY
        await store.close()


# Full file systems


@pytest.fixture(params=["ext4", "xfs", "btrfs"])
def small(request, tmp_path):
    with small_file_system(tmp_path, request.param) as directory:
        yield directory


async def write_elsewhere(store):
    for offset in range(5 * MIB, SIZE, 64 * KIB):
        await write(store, offset, b"x" * 64 * KIB)
    await store.flush()


@pytest.mark.exhaustive(after=6)
@pytest.mark.slow
@dynamic
async def test_anchored_range_is_writable_on_a_full_file_system(disk_format, small):
    await asyncio.to_thread(disk_format.create, small)
    data = os.urandom(LENGTH)
    async with opened(disk_format, small) as store:
        await store.anchor(START, LENGTH)
        await store.flush()
        await asyncio.to_thread(fill_up, small)
        with pytest.raises(StorageError) as caught:
            await write_elsewhere(store)
        assert caught.value.fault is StorageFault.OUT_OF_SPACE
        for offset in range(0, LENGTH, 64 * KIB):
            await write(store, START + offset, data[offset : offset + 64 * KIB])
        await store.flush()
        assert await read(store, START, LENGTH) == data
    if not disk_format.discards:
        async with opened(disk_format, small) as store:
            assert await read(store, START, LENGTH) == data


@pytest.mark.exhaustive(after=6)
@pytest.mark.slow
@dynamic
async def test_anchoring_fails_on_a_full_file_system(disk_format, small):
    await asyncio.to_thread(disk_format.create, small)
    async with opened(disk_format, small) as store:
        await write(store, 0, b"d" * 4096)
        await store.flush()
        await asyncio.to_thread(fill_up, small)
        with pytest.raises(StorageError) as caught:
            await store.anchor(START, 6 * MIB)
        assert caught.value.fault is StorageFault.OUT_OF_SPACE
        assert await read(store, 0, 4096) == b"d" * 4096
