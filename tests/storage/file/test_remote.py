"""Images on a real FUSE file system, which represents all that can hang or cache data."""

import asyncio
import os
import threading

import pytest

from pyiscsi_target.storage.base import ImageKind, Provisioning
from pyiscsi_target.storage.create import NewImage, create_image
from pyiscsi_target.storage.file.new_file import copy_file
from pyiscsi_target.storage.formats import format_of
from pyiscsi_target.storage.open import open_image
from tests.support.storage.images import KIB, MIB
from tests.support.storage.submitted import submit_read, submit_write
from tests.support.system.capabilities import HOLES, needs
from tests.support.system.fuse import fuse_mount

SIZE = 16 * MIB
DATA = b"data" * KIB


def new_image(path):
    path.parent.mkdir(exist_ok=True)
    create_image(path, NewImage(format_of(path), ImageKind.DYNAMIC, SIZE))
    return path


@pytest.mark.slow
@pytest.mark.parametrize("name", ["disk.img", "disk.vhdx"])
async def test_data_in_the_write_back_cache_is_not_a_hole(tmp_path, name):
    image = new_image(tmp_path / "share" / name)
    with fuse_mount(image.parent, writeback=True) as (mounted, _):
        async with open_image(mounted / name, read_only=False) as disk:
            await disk.write(MIB, [DATA])
            [extent] = await disk.extents(MIB, len(DATA), 8)
            assert extent.state is Provisioning.MAPPED


@pytest.mark.slow
@needs(HOLES)
def test_a_copy_has_the_cached_data_and_stays_thin(tmp_path):
    image = new_image(tmp_path / "share" / "disk.img")
    with (
        fuse_mount(image.parent, writeback=True) as (mounted, _),
        (mounted / image.name).open("r+b") as file,
    ):
        os.pwrite(file.fileno(), DATA, MIB)
        copy_file(mounted / image.name, tmp_path / "copy.img")
    assert (tmp_path / "copy.img").read_bytes() == (bytes(MIB) + DATA).ljust(SIZE, b"\0")
    assert (tmp_path / "copy.img").stat().st_blocks * 512 < SIZE // 2


@pytest.mark.parametrize("name", ["disk.img", "disk.vhd", "disk.vhdx"])
async def test_no_call_runs_on_the_event_loop(tmp_path, name):
    image = new_image(tmp_path / "share" / name)
    with fuse_mount(image.parent, writeback=False) as (mounted, requests):
        disk = await asyncio.to_thread(open_image, mounted / name, read_only=False)
        async with disk, open_image(new_image(tmp_path / "local.img"), read_only=False) as local:
            await local.write(0, [DATA])
            for durable in (False, True, True):
                await submit_write(disk, 0, DATA, durable=durable)
                await disk.write(3 * MIB, [DATA * 128], durable=durable)
            assert await submit_read(disk, 0, len(DATA)) == DATA
            await disk.copy_to(0, MIB, local, MIB, thin=True)
            await local.copy_to(0, MIB, disk, 8 * MIB, thin=True)
            await disk.extents(0, SIZE, 8)
            await disk.prefetch(0, MIB)
            await disk.write_zeroes(0, 64 * KIB)
            await disk.deallocate(2 * MIB, 4 * MIB)
            await disk.available_bytes()
            await disk.resize(2 * SIZE)
            await disk.flush()
        assert requests(threading.get_native_id()) == []
        (mounted / name).stat()
        assert requests(threading.get_native_id()), "calls of this thread are recorded"
