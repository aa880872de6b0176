import os
import subprocess
from dataclasses import replace

import pytest

from pyiscsi_target.storage.base import StorageError, StorageFault
from pyiscsi_target.storage.file import allocation
from pyiscsi_target.storage.file.allocation import (
    discard_granularity_bytes,
    logical_block_bytes,
    physical_block_bytes,
)
from tests.support.system.loop_device import loop_device

MIB = 1 << 20


@pytest.fixture(params=[512, 4096])
def device(request, tmp_path):
    """A 16 MiB loop device with this logical block size."""
    with loop_device(tmp_path, request.param) as device:
        yield str(device)


async def test_device_can_be_written_and_reopened(device, opener):
    store = opener(device, None)
    assert store.size_bytes == 16 * MIB
    await store.write(512, [b"a" * 512, b"b" * 1024])
    await store.write(16 * MIB - 512, [b"z" * 512], durable=True)
    into = memoryview(bytearray(2048))
    await store.read(512, into)
    assert into == b"a" * 512 + b"b" * 1024 + bytes(512)
    await store.flush()
    await store.close()
    again = opener(device, None, read_only=True)
    await again.read(16 * MIB - 512, into[:512])
    assert into[:512] == b"z" * 512
    await again.close()


@pytest.mark.parametrize("operation", ["deallocate", "write_zeroes"])
async def test_zeroing_changes_exactly_its_range(device, opener, operation):
    store = opener(device, 16 * MIB)
    await store.write(0, [b"x" * MIB])
    await getattr(store, operation)(512, MIB - 1024)
    into = memoryview(bytearray(MIB))
    await store.read(0, into)
    assert into == b"x" * 512 + bytes(MIB - 1024) + b"x" * 512
    await store.close()


async def test_deallocated_space_reaches_the_medium(device, opener, tmp_path):
    store = opener(device, None)
    if not store.capabilities.deallocate_granularity_bytes:
        pytest.skip("needs a loop device with discard")
    await store.write(0, [b"x" * 8 * MIB], durable=True)
    full = (tmp_path / "loop.img").stat().st_blocks
    await store.deallocate(0, 16 * MIB)
    assert (tmp_path / "loop.img").stat().st_blocks < full / 4
    await store.close()


def block_sizes(device):
    """Return the logical and physical block size that `blockdev` reports."""
    command = ["blockdev", "--getss", "--getpbsz", device]
    found = subprocess.run(command, capture_output=True, text=True, check=True)
    logical, physical = map(int, found.stdout.split())
    return logical, physical


async def test_block_sizes_match_blockdev(device, opener):
    logical, physical = block_sizes(device)
    store = opener(device, None)
    assert store.capabilities.logical_block_bytes == logical
    assert store.capabilities.physical_block_bytes == max(physical, 512)
    await store.close()


async def test_a_device_is_busy_under_every_name(device, opener, tmp_path):
    store = opener(device, None)
    alias = tmp_path / "alias"
    os.mknod(alias, 0o600 | 0o060000, os.stat(device).st_rdev)
    for name in (device, str(alias)):
        with pytest.raises(StorageError, match=name) as caught:
            opener(name, None)
        assert caught.value.fault is StorageFault.BUSY
    await store.close()
    await opener(str(alias), None).close()


async def test_readers_share_a_device(device, opener):
    writable = opener(device, None)
    await writable.close()
    stores = [opener(device, None, read_only=True) for _ in range(2)]
    assert stores[0].capabilities == replace(writable.capabilities, read_only=True)
    with pytest.raises(StorageError):
        opener(device, None)
    for store in stores:
        await store.close()


def test_device_with_another_size_is_rejected(device, opener):
    with pytest.raises(StorageError, match=f"{device}: has {16 * MIB} bytes") as caught:
        opener(device, 32 * MIB)
    assert caught.value.fault is StorageFault.INVALID


def test_failed_queries_fall_back_to_defaults(tmp_path, monkeypatch):
    fd = os.open(tmp_path, os.O_RDONLY)  # not a block device
    monkeypatch.setattr(allocation, "SYSFS", tmp_path)
    assert logical_block_bytes(fd) == 512
    assert physical_block_bytes(fd) == 512
    assert discard_granularity_bytes(fd) == 0
    monkeypatch.setattr(allocation, "fcntl", None)
    assert logical_block_bytes(fd) == 512
    os.close(fd)


@pytest.mark.parametrize("partition", [False, True])
@pytest.mark.parametrize(
    ("discards", "zeroes", "zeroing_mode", "granularity"),
    [
        (1 << 30, 1 << 30, None, 65536),
        (1 << 30, 1 << 30, "writesame_16_unmap", 65536),
        (0, 1 << 30, None, 0),
        (1 << 30, 0, None, 0),
        (1 << 30, 1 << 30, "writesame", 0),
    ],
    ids=["NVMe", "SCSI", "no discards", "SATA", "SCSI that writes zeroes"],
)
def test_only_a_device_that_frees_zeroes_is_thin(
    tmp_path, monkeypatch, partition, discards, zeroes, zeroing_mode, granularity
):
    """On others, an UNMAP would write zeroes over the whole range."""
    monkeypatch.setattr(allocation, "SYSFS", tmp_path)
    fd = os.open("/dev/null", os.O_RDONLY)
    device = tmp_path / "1:3"
    device.mkdir()
    disk = tmp_path if partition else device
    (disk / "queue").mkdir()
    (disk / "queue" / "discard_max_bytes").write_text(f"{discards}\n")
    (disk / "queue" / "write_zeroes_max_bytes").write_text(f"{zeroes}\n")
    (disk / "queue" / "discard_granularity").write_text("65536\n")
    if zeroing_mode:
        scsi_disk = disk / "device" / "scsi_disk" / "0:0:0:0"
        scsi_disk.mkdir(parents=True)
        (scsi_disk / "zeroing_mode").write_text(f"{zeroing_mode}\n")
    assert discard_granularity_bytes(fd) == granularity
    os.close(fd)
