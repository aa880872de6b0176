"""New images of every format and kind."""

from pathlib import Path

import pytest

from pyiscsi_target.storage.base import ImageKind, StorageError, StorageFault
from pyiscsi_target.storage.create import NewImage, create_image
from pyiscsi_target.storage.formats import ImageFormat, format_of
from pyiscsi_target.storage.images.children import create_child
from pyiscsi_target.storage.open import open_image

MIB = 1 << 20
SIZE = 9 * MIB
STANDALONE = [
    NewImage(ImageFormat.RAW, ImageKind.FIXED, SIZE),
    NewImage(ImageFormat.RAW, ImageKind.DYNAMIC, SIZE),
    NewImage(ImageFormat.VHD, ImageKind.FIXED, SIZE),
    NewImage(ImageFormat.VHD, ImageKind.DYNAMIC, SIZE),
    NewImage(ImageFormat.VHD, ImageKind.DYNAMIC, SIZE, block_bytes=MIB),
    NewImage(ImageFormat.VHDX, ImageKind.FIXED, SIZE),
    NewImage(ImageFormat.VHDX, ImageKind.DYNAMIC, SIZE),
    NewImage(ImageFormat.VHDX, ImageKind.DYNAMIC, SIZE, block_bytes=4 * MIB, sector_bytes=4096),
]


def names(directory):
    return sorted(path.name for path in directory.iterdir())


def name(image):
    return f"{image.format.name.lower()} {image.kind.value} {image.block_bytes}"


@pytest.mark.slow
@pytest.mark.parametrize("image", STANDALONE, ids=name)
async def test_a_new_image_is_a_disk_of_zeroes(tmp_path, image):
    path = tmp_path / f"disk{image.format.value}"
    create_image(path, image)
    disk = open_image(path, read_only=False)
    assert disk.size_bytes == SIZE
    into = memoryview(bytearray(b"x" * SIZE))
    await disk.read(0, into)
    assert into == bytes(SIZE)
    await disk.write(SIZE - 4096, (b"y" * 4096,))
    await disk.close()
    taken = path.stat().st_blocks * 512
    assert taken >= SIZE if image.kind is ImageKind.FIXED else taken < 8 * MIB
    assert names(tmp_path) == [path.name]


@pytest.mark.parametrize(
    "image",
    [
        NewImage(ImageFormat.RAW, ImageKind.DIFFERENCING, SIZE),
        NewImage(ImageFormat.RAW, ImageKind.DYNAMIC, SIZE, block_bytes=MIB),
        NewImage(ImageFormat.RAW, ImageKind.DYNAMIC, 0),
        NewImage(ImageFormat.RAW, ImageKind.DYNAMIC, 513),
        NewImage(ImageFormat.VHD, ImageKind.FIXED, SIZE, block_bytes=MIB),
        NewImage(ImageFormat.VHD, ImageKind.DYNAMIC, SIZE, sector_bytes=4096),
        NewImage(ImageFormat.VHD, ImageKind.DYNAMIC, 5 << 40),
        NewImage(ImageFormat.VHD, ImageKind.FIXED, 17 << 40),
        NewImage(ImageFormat.VHD, ImageKind.DYNAMIC, SIZE, block_bytes=3 * MIB),
        NewImage(ImageFormat.VHD, ImageKind.DIFFERENCING, SIZE),
        NewImage(ImageFormat.VHDX, ImageKind.DIFFERENCING, SIZE),
        NewImage(ImageFormat.VHDX, ImageKind.DYNAMIC, SIZE, block_bytes=3 * MIB),
        NewImage(ImageFormat.VHDX, ImageKind.DYNAMIC, SIZE, sector_bytes=2048),
    ],
    ids=name,
)
def test_invalid_image_is_rejected_and_leaves_no_file(tmp_path, image):
    path = tmp_path / "disk"
    with pytest.raises(StorageError) as caught:
        create_image(path, image)
    assert caught.value.fault is StorageFault.INVALID
    assert str(caught.value).startswith(f"{path}: ")
    assert names(tmp_path) == []


@pytest.mark.slow
@pytest.mark.parametrize("image", STANDALONE[2:], ids=name)
async def test_chain_of_children_reads_through_all_parents(tmp_path, image):
    suffix = image.format.value
    paths = [tmp_path / f"{number}{suffix}" for number in range(3)]
    create_image(paths[0], image)
    expected = bytearray(SIZE)
    for number, path in enumerate(paths):
        if number:
            create_child(path, paths[number - 1])
        disk = open_image(path, read_only=False)
        assert disk.size_bytes == SIZE
        await disk.write(number * MIB, (bytes([number + 1]) * MIB,))
        expected[number * MIB : (number + 1) * MIB] = bytes([number + 1]) * MIB
        await disk.close()
    disk = open_image(paths[-1], read_only=True)
    found = memoryview(bytearray(SIZE))
    await disk.read(0, found)
    assert found == expected
    await disk.close()


def test_a_child_has_the_format_of_its_parent_whatever_its_name(tmp_path):
    create_image(tmp_path / "p.vhd", STANDALONE[3])
    create_child(tmp_path / "child.tmp", tmp_path / "p.vhd")
    (tmp_path / "child.tmp").rename(tmp_path / "child.vhd")
    disk = open_image(tmp_path / "child.vhd", read_only=True)
    assert disk.size_bytes == SIZE
    disk.close_blocking()


def test_raw_image_cannot_have_a_child(tmp_path):
    create_image(tmp_path / "p.img", STANDALONE[1])
    with pytest.raises(StorageError, match="cannot have a parent"):
        create_child(tmp_path / "c.img", tmp_path / "p.img")
    assert names(tmp_path) == ["p.img"]


def test_format_is_derived_from_the_extension():
    formats = {"a.VHD": "VHD", "a.avhd": "VHD", "a.vhdx": "VHDX", "a.avhdx": "VHDX", "a": "RAW"}
    assert {name: format_of(Path(name)).name for name in formats} == formats
