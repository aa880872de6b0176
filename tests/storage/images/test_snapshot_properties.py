"""Snapshots do not change the properties of a disk that hosts see."""

import pytest

from pyiscsi_target.storage import open as opening
from pyiscsi_target.storage.base import ImageKind
from pyiscsi_target.storage.create import NewImage, create_image
from pyiscsi_target.storage.formats import format_of
from pyiscsi_target.storage.images.children import create_child
from pyiscsi_target.storage.images.snapshots import take_snapshot
from tests.support.storage import libvhdi
from tests.support.storage.snapshots import change_snapshots

MIB = 1 << 20


def new_disk(path, kind, physical_bytes=0):
    create_image(
        path,
        NewImage(format_of(path), kind, MIB, MIB * (path.suffix == ".vhdx"), 0, physical_bytes),
    )
    return path


def seen(path):
    with opening.open_image(path, read_only=True) as disk:
        return disk.capabilities.is_thin, disk.capabilities.physical_block_bytes


@pytest.fixture
def without_holes(monkeypatch):
    """As on Windows, where a fixed VHD is therefore fully provisioned."""
    monkeypatch.setattr(opening, "can_punch", lambda *_, **__: False)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "kind", "is_thin", "physical_bytes"),
    [
        ("data.vhdx", ImageKind.FIXED, False, 4096),
        ("data.vhdx", ImageKind.DYNAMIC, True, 512),
        ("data.vhd", ImageKind.FIXED, False, 4096),
        ("data.vhd", ImageKind.DYNAMIC, True, 4096),
    ],
)
def test_provisioning_and_physical_sector_size_survive_every_snapshot_operation(
    tmp_path, without_holes, name, kind, is_thin, physical_bytes
):
    """MS-VHDX 2.6.1.2: A child has a copy of the items that describe the virtual disk."""
    image = new_disk(tmp_path / name, kind, physical_bytes)
    assert seen(image) == (is_thin, physical_bytes)
    for step in ("snapshot a", "snapshot b", "restore a", "delete-snapshot b", "delete-snapshot a"):
        request, snapshot = step.split()
        change_snapshots(request, [image], snapshot)
        assert seen(image) == (is_thin, physical_bytes), step


@pytest.mark.slow
@pytest.mark.parametrize("suffix", [".vhd", ".vhdx"])
def test_thin_child_of_a_fixed_image_stays_thin(tmp_path, without_holes, suffix):
    """Such are the children of a golden image, and those that earlier releases made."""
    child = tmp_path / f"child{suffix}"
    create_child(child, new_disk(tmp_path / f"golden{suffix}", ImageKind.FIXED))
    assert seen(child)[0]
    change_snapshots("snapshot", [child], "a")
    assert seen(child)[0]


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("suffix", [".vhd", ".vhdx"])
async def test_libvhdi_reads_a_child_that_stays_thick(tmp_path, without_holes, suffix):
    image = new_disk(tmp_path / f"data{suffix}", ImageKind.FIXED)
    take_snapshot(image, "a")
    async with opening.open_image(image, read_only=False) as disk:
        await disk.write(0, (b"x" * 4096,))  # libvhdi misreads a VHDX child without a bitmap
    content = libvhdi.read_disk(image, image.with_stem("data@a")).content
    assert content == b"x" * 4096 + bytes(MIB - 4096)
