"""A medium with bad sectors: a loop device whose file cannot get more space."""

import asyncio
import random

import pytest

from pyiscsi_target.storage.base import StorageError
from pyiscsi_target.storage.file.engine import flushes
from pyiscsi_target.storage.file.engine.flushes import LITTLE_BYTES
from pyiscsi_target.storage.open import open_image
from tests.support.storage.images import KIB, MIB
from tests.support.system.loop_device import loop_device
from tests.support.system.small_file_system import fill_up, small_file_system

GOOD_BYTES = 4 * MIB


@pytest.fixture
def half_bad(tmp_path):
    """A device that can only be written up to `GOOD_BYTES`, and the file with what is on it."""
    with small_file_system(tmp_path) as mounted, loop_device(mounted) as device:
        medium = mounted / "loop.img"
        with medium.open("r+b") as file:
            file.write(b"g" * GOOD_BYTES)
        fill_up(mounted)
        yield device, medium


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("little_bytes", [LITTLE_BYTES, 0])
async def test_write_error_is_reported_only_to_the_failing_write(
    half_bad, io_engine, monkeypatch, little_bytes
):
    """Acknowledged writes are on the medium, and only writes to bad sectors fail."""
    device, medium = half_bad
    disk = open_image(device, read_only=False)
    monkeypatch.setattr(flushes, "LITTLE_BYTES", 0)
    await disk.write(0, [bytes(512)])  # with much dirty data, each write syncs its own range
    await disk.write(0, [bytes(512)], durable=True)
    monkeypatch.setattr(flushes, "LITTLE_BYTES", little_bytes)
    offsets = [at * 64 * KIB for at in range(2 * GOOD_BYTES // (64 * KIB))]
    random.Random(1).shuffle(offsets)
    ends = await asyncio.gather(
        *(disk.write(at, [b"w" * 4 * KIB], durable=True) for at in offsets), return_exceptions=True
    )
    on_medium = medium.read_bytes()
    for at, end in zip(offsets, ends, strict=True):
        assert isinstance(end, StorageError) == (at >= GOOD_BYTES)
        assert (on_medium[at : at + 4 * KIB] == b"w" * 4 * KIB) == (at < GOOD_BYTES)
    with pytest.raises(StorageError, match="flushes fail until"):
        await disk.close()
