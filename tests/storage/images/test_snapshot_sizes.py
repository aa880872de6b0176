"""The sizes of all snapshots of an image."""

from collections import Counter

import pytest

from pyiscsi_target.storage import open as opening
from pyiscsi_target.storage.base import ImageKind
from pyiscsi_target.storage.create import NewImage, create_image
from pyiscsi_target.storage.formats import format_of
from pyiscsi_target.storage.images.snapshots import (
    list_snapshots,
    restore_snapshot,
    snapshot_sizes,
    take_snapshot,
)

MIB = 1 << 20


@pytest.fixture(params=[".vhd", ".vhdx"])
async def image(request, tmp_path):
    """An image with the snapshots a, b and c in a chain, and d on a branch from a."""
    path = tmp_path / f"data{request.param}"
    create_image(path, NewImage(format_of(path), ImageKind.DYNAMIC, 4 * MIB))
    take_snapshot(path, "a")
    take_snapshot(path, "b")
    async with opening.open_image(path, read_only=False) as disk:
        await disk.resize(8 * MIB)
    take_snapshot(path, "c")
    restore_snapshot(path, "a")
    take_snapshot(path, "d")
    return path


@pytest.mark.slow
def test_each_file_is_opened_once(image, monkeypatch):
    opened, open_locked = Counter(), opening.open_locked

    def counted(path, *arguments, **options):
        opened[path] += 1
        return open_locked(path, *arguments, **options)

    monkeypatch.setattr(opening, "open_locked", counted)
    sizes = snapshot_sizes(list_snapshots(image))
    assert sizes == {"a": 4 * MIB, "b": 4 * MIB, "c": 8 * MIB, "d": 4 * MIB}
    assert list(opened.values()) == [1, 1, 1, 1]


@pytest.mark.slow
def test_snapshot_whose_parent_is_missing_has_no_size(image):
    image.with_stem("data@b").unlink()
    assert snapshot_sizes(list_snapshots(image)).keys() == {"a", "d"}


@pytest.mark.parametrize(
    ("name", "size_bytes", "parent_block_bytes", "block_bytes"),
    [
        ("data.vhdx", 1 << 33, 0, 2 * MIB),
        ("data.vhdx", 1 << 33, MIB, MIB),
        ("data.vhdx", 1 << 44, 0, 8 * MIB),
        ("data.vhd", 1 << 33, 4 * MIB, 4 * MIB),
    ],
)
def test_a_snapshot_gives_a_vhdx_small_blocks(
    tmp_path, name, size_bytes, parent_block_bytes, block_bytes
):
    path = tmp_path / name
    create_image(path, NewImage(format_of(path), ImageKind.DYNAMIC, size_bytes, parent_block_bytes))
    take_snapshot(path, "a")
    with opening.open_image(path, read_only=True) as disk:
        assert disk.block_bytes == block_bytes
