"""Which requests overwrite a disk with a backup, and how much space they are expected to take."""

from types import SimpleNamespace

import pytest

from pyiscsi_target.backup.restore.in_place import Estimate, Overwriter, Room
from pyiscsi_target.storage.base import (
    Capabilities,
    Extent,
    ImageKind,
    Provisioning,
    StorageError,
)
from pyiscsi_target.storage.create import NewImage, create_image
from pyiscsi_target.storage.formats import ImageFormat
from pyiscsi_target.storage.images.children import create_child
from pyiscsi_target.storage.open import open_image
from pyiscsi_target.storage.space import SpacePlan
from tests.support.storage.images import MIB
from tests.support.storage.store import MemoryStore
from tests.support.system.capabilities import ANCHORS, needs

PAGE = 4096
DATA = b"x" * PAGE


class RecordedSpace:
    """Stands in for a `SpacePlan`, and lists the checks in `calls`."""

    def __init__(self, spare_bytes=MIB):
        self.calls = []
        self.spare_bytes = lambda: spare_bytes

    async def take_async(self, length_bytes):
        self.calls.append(length_bytes)

    def check(self):
        self.calls.append("reserve")

    def temporary(self):
        return SimpleNamespace(check=lambda: self.calls.append("half of the free space"))


def half_mapped_store():
    store = MemoryStore(8 * PAGE)
    store.provisioning = [
        Extent(0, 4 * PAGE, Provisioning.MAPPED),
        Extent(4 * PAGE, 4 * PAGE, Provisioning.DEALLOCATED),
    ]
    return store


def overwriter(store, space=None, *, thin=True, kind="dynamic"):
    disk = SimpleNamespace(
        unit=SimpleNamespace(thin=thin, flush=store.flush), config=SimpleNamespace(kind=kind)
    )
    return Overwriter(disk, store, space and Room(space, is_allocated=False))


@pytest.mark.parametrize(("is_allocated", "need_pages"), [(False, 5), (True, 1)])
async def test_estimate_counts_holes_and_what_lies_beyond_the_end(is_allocated, need_pages):
    estimate = Estimate(half_mapped_store(), Room(RecordedSpace(), is_allocated))
    await estimate.write(0, DATA * 9)
    assert estimate.need_bytes == need_pages * PAGE


async def test_estimate_reuses_the_space_that_zeroing_frees():
    estimate = Estimate(half_mapped_store(), None)
    await estimate.zero(0, 3 * PAGE)
    await estimate.write(4 * PAGE, DATA * 4)
    assert estimate.need_bytes == PAGE


def new_vhdx(directory, kind=ImageKind.DYNAMIC):
    path = directory / "a.vhdx"
    create_image(path, NewImage(ImageFormat.VHDX, kind, 4 * MIB, block_bytes=2 * MIB))
    return path


@pytest.mark.parametrize(("kind", "need_blocks"), [(ImageKind.DYNAMIC, 1), (ImageKind.FIXED, 0)])
async def test_image_without_holes_needs_each_missing_block_once(tmp_path, kind, need_blocks):
    async with open_image(new_vhdx(tmp_path, kind), read_only=False, parent_folders=None) as image:
        image.has_holes = False
        await image.write(0, (DATA,))
        estimate = Estimate(image, Room(RecordedSpace(), is_allocated=True))
        for offset in (MIB, 2 * MIB, 3 * MIB):
            await estimate.write(offset, DATA)
    assert (estimate.need_bytes, estimate.unit_bytes) == (need_blocks * 2 * MIB, 2 * MIB)


@needs(ANCHORS)
async def test_child_needs_space_for_its_parents_data_and_its_own_holes(tmp_path):
    parent, child = new_vhdx(tmp_path), tmp_path / "child.vhdx"
    async with open_image(parent, read_only=False, parent_folders=None) as image:
        await image.write(0, (b"old." * (MIB // 4),))
    create_child(child, parent)
    async with open_image(child, read_only=False, parent_folders=None) as image:
        await image.deallocate(0, MIB // 2)
        estimate = Estimate(image, None)
        await estimate.write(0, b"x" * MIB)
        assert estimate.need_bytes == MIB

        space = RecordedSpace()
        await overwriter(image, space).zero(0, MIB)
        assert space.calls == ["reserve"]


async def test_adjacent_differences_are_written_together():
    store = MemoryStore(4 * PAGE)
    await overwriter(store).write(0, DATA * 2 + bytes(PAGE) + DATA)
    assert store.requests("write") == [(0, 2 * PAGE), (3 * PAGE, PAGE)]


@pytest.mark.parametrize(
    ("spare_bytes", "check"), [(MIB, "reserve"), (-MIB, "half of the free space")]
)
async def test_write_takes_its_growth_or_else_checks_the_space(spare_bytes, check):
    space = RecordedSpace(spare_bytes)
    writer = overwriter(half_mapped_store(), space)
    await writer.write(0, DATA)
    await writer.write(3 * PAGE, DATA * 3)
    assert space.calls == [check, 2 * PAGE]


async def test_write_that_does_not_fit_changes_nothing(tmp_path):
    store = half_mapped_store()
    space = SpacePlan(tmp_path, "a test", {tmp_path.stat().st_dev: 1 << 62})
    with pytest.raises(StorageError, match="not enough space"):
        await overwriter(store, space).write(0, DATA * 8)
    assert not store.requests("write")


@pytest.mark.parametrize(
    ("thin", "stays_thick", "kind", "operation"),
    [
        (True, False, "dynamic", "deallocate"),
        (False, True, "dynamic", "deallocate"),
        (False, False, "dynamic", "write_zeroes"),
        (True, False, "fixed", "write_zeroes"),
    ],
)
async def test_zeroing_keeps_the_space_of_a_thick_disk(thin, stays_thick, kind, operation):
    store = MemoryStore(PAGE, Capabilities(stays_thick=stays_thick))
    await overwriter(store, thin=thin, kind=kind).zero(0, PAGE)
    assert store.log == [(operation, 0, PAGE)]


async def test_thick_file_is_zeroed_only_where_it_has_data():
    store, space = half_mapped_store(), RecordedSpace()
    store.provisioning = [Extent(page * PAGE, PAGE, Provisioning.MAPPED) for page in range(8)]
    store.content[PAGE : 5 * PAGE] = DATA * 2 + bytes(PAGE) + DATA
    await overwriter(store, space, thin=False).zero(0, 8 * PAGE)
    assert store.requests("write_zeroes") == [(PAGE, 2 * PAGE), (4 * PAGE, PAGE)]
    assert space.calls == ["reserve", "reserve"]


async def test_unreadable_range_is_overwritten():
    store = MemoryStore(PAGE)
    store.failing = {"read"}
    await overwriter(store).write(0, bytes(PAGE))
    assert store.requests("write") == [(0, PAGE)]
