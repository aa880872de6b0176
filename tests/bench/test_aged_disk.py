"""The aged disks differ from their reference only in their snapshots."""

import asyncio

import pytest

from bench.aged_disk import SNAPSHOTS, age
from bench.cluster.servers import serve_images
from bench.cluster.storage import filled_images
from bench.cluster.workloads import Storage
from pyiscsi_target.storage.open import open_image
from tests.support.servers.server import ROOT
from tests.support.storage.images import KIB, MIB


async def content_of(image):
    async with open_image(image, read_only=True) as store:
        content = bytearray(store.size_bytes)
        await store.read(0, memoryview(content))
    return bytes(content)


@pytest.mark.exhaustive
def test_disks_have_the_same_content_and_different_numbers_of_snapshots(tmp_path):
    storage = Storage(8 * MIB)
    names = [f"aged{count}.vhdx" for count in SNAPSHOTS]
    with filled_images(tmp_path, storage, names) as directory:
        images = [directory / name for name in names]
        with serve_images(images, storage, tmp_path, (), ROOT) as disks:
            for disk, snapshots in zip(disks, SNAPSHOTS, strict=True):
                asyncio.run(age(disk, storage.image_bytes, snapshots))
                assert len([*directory.glob(f"{disk.image.stem}*.vhdx")]) == snapshots + 1
        (content,) = {asyncio.run(content_of(image)) for image in images}
    assert bytes(64 * KIB) in content
