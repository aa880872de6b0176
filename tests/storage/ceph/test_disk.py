"""An image in Ceph as a backing store."""

import asyncio
import random

import pytest

from pyiscsi_target.storage.base import (
    QUICK_EXTENTS,
    Provisioning,
    StorageError,
    StorageFault,
    end_of,
)
from pyiscsi_target.storage.ceph.disk import CephDisk
from pyiscsi_target.storage.ceph.image import Image, Login, create_image
from pyiscsi_target.storage.ceph.image_name import ImageName
from tests.support.storage.images import GIB, MIB
from tests.support.storage.store_copies import copy

NAME = ImageName.parse("rbd/store")
SIZE = 32 * MIB
OBJECT = 4 * MIB


@pytest.fixture
async def disk(ceph):
    login = Login(ceph.conf)
    create_image(NAME, login, SIZE, None)
    image = Image(NAME, login, read_only=False)
    image.lock()
    async with CephDisk(image, read_only=False) as disk:
        yield disk
    ceph.rbd("rm", "--no-progress", "store")


async def read(disk, start, length):
    content = bytearray(b"?" * length)
    await disk.read(start, memoryview(content))
    return content


async def test_random_operations_match_a_bytearray(disk):
    model, choose = bytearray(SIZE), random.Random(7)
    for _ in range(150):
        start = choose.randrange(0, SIZE, 512)
        length = min(choose.choice([512, 4096, 65536, OBJECT + 512]), SIZE - start)
        match choose.choice(["write", "parts", "copy", "deallocate", "zeroes"]):
            case "write":
                data = choose.randbytes(length)
                view = memoryview(data) if choose.random() < 0.5 else memoryview(bytearray(data))
                await disk.write(start, [view])
            case "parts":
                data = choose.randbytes(length)
                await disk.write(start, [data[:100], memoryview(data)[100:]])
            case "copy":
                source = start - length if start >= length else start
                data = bytes(model[source : source + length])
                if source != start:
                    await copy(disk, source, disk, start, length)
            case "deallocate":
                data = bytes(length)
                await disk.deallocate(start, length)
            case _:
                data = bytes(length)
                await disk.write_zeroes(start, length)
        model[start : start + length] = data
    assert await read(disk, 0, SIZE) == model


async def test_concurrent_operations_keep_their_data(disk):
    blocks = [bytes([number]) * 4096 for number in range(200)]
    await asyncio.gather(*(disk.write(4096 * i, [block]) for i, block in enumerate(blocks)))
    read_back = await asyncio.gather(*(read(disk, 4096 * i, 4096) for i in range(200)))
    assert read_back == blocks


async def test_cancelled_write_completes_before_its_buffer_is_released(disk):
    data = bytearray(b"x" * OBJECT)
    task = asyncio.create_task(disk.write(0, [data]))
    await asyncio.sleep(0)  # let the write start
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    data[:] = bytes(OBJECT)
    assert await read(disk, 0, OBJECT) == b"x" * OBJECT


async def test_extents_report_allocated_objects(disk):
    for start in (OBJECT, 2 * OBJECT, 6 * OBJECT + 4096):
        await disk.write(start, [bytes(range(256)) * 16])
    mapped, free = Provisioning.MAPPED, Provisioning.DEALLOCATED
    found = await disk.extents(0, SIZE, 100)
    assert [(one.offset_bytes // OBJECT, one.state) for one in found] == [
        *((0, free), (1, mapped), (3, free), (6, mapped), (7, free))
    ]
    assert end_of(found[-1]) == SIZE
    assert await disk.extents(0, SIZE, 2) == found[:2]
    await disk.deallocate(OBJECT, OBJECT)
    [first, *_] = await disk.extents(0, SIZE, 100)
    assert first.length_bytes == 2 * OBJECT


async def test_quick_query_scans_less_than_that_of_a_backup(disk):
    await disk.resize(8 * GIB)
    [quick] = await disk.extents(0, 8 * GIB, QUICK_EXTENTS)
    [thorough] = await disk.extents(0, 8 * GIB, QUICK_EXTENTS + 1)
    assert quick.state is Provisioning.DEALLOCATED
    assert quick.length_bytes < thorough.length_bytes


async def test_disk_grows_and_shrinks_only_over_empty_space(disk):
    await disk.resize(2 * SIZE)
    await disk.write(2 * SIZE - 512, [b"end!" * 128])
    with pytest.raises(StorageError, match="cannot shrink"):
        await disk.resize(SIZE)
    await disk.deallocate(SIZE, SIZE)
    await disk.resize(SIZE)
    assert disk.size_bytes == disk.measure() == SIZE


async def test_read_beyond_the_end_of_a_truncated_image_fails(disk, ceph):
    ceph.rbd("resize", "store", "--size", "16M", "--allow-shrink", "--no-progress")
    with pytest.raises(StorageError, match="ends at byte 16777216") as failed:
        await read(disk, 16 * MIB - 512, 1024)
    assert failed.value.fault is StorageFault.SHORT
    await disk.resize(16 * MIB)  # the operator accepts the new size
    assert disk.size_bytes == 16 * MIB
