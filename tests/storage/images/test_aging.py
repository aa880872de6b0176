"""Images reuse trimmed space even if their files cannot have holes, as on Windows."""

import asyncio
from dataclasses import replace

import pytest

from pyiscsi_target.backup.output_file import FileSystem
from pyiscsi_target.storage.base import ImageKind
from pyiscsi_target.storage.create import NewImage, create_image
from pyiscsi_target.storage.file import allocation
from pyiscsi_target.storage.formats import ImageFormat
from pyiscsi_target.storage.images.snapshot_deletion import delete_snapshot
from pyiscsi_target.storage.images.snapshots import take_snapshot
from pyiscsi_target.storage.open import open_image
from tests.support.storage.backups import Lab, read_image
from tests.support.storage.images import MIB

FILE_BYTES = 4 * MIB  # one block of the image, and two of its children
DAYS = 6


@pytest.fixture
def image(tmp_path, monkeypatch):
    monkeypatch.setattr(allocation, "fallocate", None)
    new = NewImage(ImageFormat.VHDX, ImageKind.DYNAMIC, DAYS * FILE_BYTES, block_bytes=FILE_BYTES)
    create_image(tmp_path / "data.vhdx", new)
    return tmp_path / "data.vhdx"


async def replace_file(image, day):
    """Write a file to a new place, and trim that of the previous day."""
    async with open_image(image, read_only=False) as disk:
        await disk.write(day * FILE_BYTES, [b"x" * FILE_BYTES])
        if day:
            await disk.deallocate((day - 1) * FILE_BYTES, FILE_BYTES)


def assert_has_only_the_last_file(image, sizes):
    assert max(sizes) <= sizes[0] + FILE_BYTES
    assert read_image(image) == bytes((DAYS - 1) * FILE_BYTES) + b"x" * FILE_BYTES


@pytest.mark.slow
def test_daily_snapshots_do_not_make_a_vhdx_grow(image):
    sizes = []
    for day in range(DAYS):
        take_snapshot(image, "daily")
        asyncio.run(replace_file(image, day))
        delete_snapshot(image, "daily")
        sizes.append(image.stat().st_size)
    assert_has_only_the_last_file(image, sizes)


@pytest.mark.slow
def test_daily_merges_do_not_make_a_vhdx_backup_grow(image, tmp_path, monkeypatch):
    drive = replace(FileSystem.probe(tmp_path), has_holes=False)
    monkeypatch.setattr(FileSystem, "probe", lambda directory: drive)
    lab, sizes = Lab(tmp_path, {"data": {"path": str(image)}}), []
    for day in range(DAYS):
        asyncio.run(replace_file(image, day))
        lab.back_up("--format", "vhdx", "--keep", 1)
        [backup] = lab.destination.glob("2*/*/data.vhdx")
        sizes.append(backup.stat().st_size)
    assert_has_only_the_last_file(backup, sizes)
