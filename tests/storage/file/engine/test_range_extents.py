"""How often the file system is asked for holes."""

import os
from itertools import count

import pytest

from pyiscsi_target.storage.base import Provisioning
from pyiscsi_target.storage.file import file_system
from pyiscsi_target.storage.file.engine import range_extents
from pyiscsi_target.storage.open import open_image
from tests.support.storage.images import KIB, MIB
from tests.support.system.capabilities import HOLES, needs

PIECE = 64 * KIB


@pytest.fixture
def image(tmp_path):
    """One MiB of data, followed by a hole of the same size."""
    path = tmp_path / "disk.img"
    path.write_bytes(b"a" * MIB)
    os.truncate(path, 2 * MIB)
    return path


@pytest.fixture
def seeks(monkeypatch):
    calls, lseek = [], os.lseek

    def recording(fd, position, whence):
        calls.append(whence)
        return lseek(fd, position, whence)

    monkeypatch.setattr(os, "lseek", recording)
    return calls


async def state_at(disk, offset):
    [extent] = await disk.extents(offset, PIECE, 8)
    return extent.state


@needs(HOLES)
async def test_a_run_of_data_is_scanned_once_for_all_its_pieces(image, seeks):
    async with open_image(image, read_only=False) as disk:
        for offset in range(0, MIB, PIECE):
            assert await state_at(disk, offset) is Provisioning.MAPPED
        assert seeks.count(os.SEEK_HOLE) == 1
        await disk.deallocate(PIECE, PIECE)
        assert await state_at(disk, PIECE) is Provisioning.DEALLOCATED


@needs(HOLES)
async def test_zfs_is_not_asked_again_soon_after_a_pool_sync(image, seeks, monkeypatch):
    monkeypatch.setattr(range_extents, "file_system_type", lambda fd: file_system.ZFS)
    monkeypatch.setattr(range_extents, "monotonic", count(1).__next__)  # each call takes 1 s
    async with open_image(image, read_only=False) as disk:
        states = [await state_at(disk, MIB) for _ in range(20)]
    assert states[:2] == [Provisioning.DEALLOCATED, Provisioning.MAPPED]
    assert 2 <= seeks.count(os.SEEK_DATA) <= 3
