"""Copies between disks, and within one disk."""

import asyncio
import random
import threading
from contextlib import AsyncExitStack, nullcontext

import pytest

from pyiscsi_target.storage.base import ImageKind, Provisioning, StorageError
from pyiscsi_target.storage.copy_before_write import CopyBeforeWrite
from pyiscsi_target.storage.create import NewImage, create_image
from pyiscsi_target.storage.file.engine import blocking
from pyiscsi_target.storage.file.engine.copy_range import copy_range
from pyiscsi_target.storage.formats import format_of
from pyiscsi_target.storage.images.children import create_child
from pyiscsi_target.storage.open import open_image, open_store
from pyiscsi_target.storage.request import DiskRequest
from pyiscsi_target.storage.scratch_file import ScratchFile
from pyiscsi_target.storage.space import SpacePlan
from pyiscsi_target.storage.tracking_store import TrackingStore
from tests.support.storage.images import KIB, MIB, content_of
from tests.support.storage.store_copies import copy
from tests.support.system.capabilities import COPY_FILE_RANGE, needs
from tests.support.system.power_cut import cut_power
from tests.support.system.small_file_system import remount, small_file_system

SIZE = 6 * MIB
KINDS = {
    "raw.img": ImageKind.DYNAMIC,
    "fixed.vhd": ImageKind.FIXED,
    "dynamic.vhd": ImageKind.DYNAMIC,
    "child.vhd": ImageKind.DIFFERENCING,
    "fixed.vhdx": ImageKind.FIXED,
    "dynamic.vhdx": ImageKind.DYNAMIC,
    "child.vhdx": ImageKind.DIFFERENCING,
}
DATA = random.Random(0).randbytes(SIZE)


def create(image):
    """Create an empty disk. A child's parent has data in every other 192 KiB."""
    kind = KINDS.get(image.name, ImageKind.DYNAMIC)
    if kind is not ImageKind.DIFFERENCING:
        create_image(image, NewImage(format_of(image), kind, SIZE, block_bytes=block_of(image)))
        return image
    parent = create(image.with_name(f"parent{image.suffix}"))
    asyncio.run(fill(parent))
    create_child(image, parent)
    return image


def block_of(image):
    return 0 if image.suffix == ".img" or "fixed" in image.name else MIB


async def fill(image):
    async with open_image(image, read_only=False) as disk:
        for start in range(0, SIZE, 384 * KIB):
            await disk.write(start, [DATA[start : start + 192 * KIB]])


async def copy_at_random(paths, contents, seed):
    """Copy random ranges between the disks, and check them against `contents`."""
    source = random.Random(seed)
    async with AsyncExitStack() as stack:
        disks = [open_image(path, read_only=False) for path in paths]
        for name in ("ram:", "discarded.img"):
            request = DiskRequest(size_bytes=SIZE, base=paths[0].parent, discards=name != "ram:")
            disks.append(open_store(name, request))
            contents.append(bytearray(SIZE))
        for disk in disks:
            await stack.enter_async_context(disk)
        for _ in range(40):
            one, other = source.randrange(len(disks)), source.randrange(len(disks))
            length = 512 * source.choice([1, 7, 8, 128, 1000, 4096, 6000])
            start, to = (512 * source.randrange((SIZE - length) // 512 + 1) for _ in range(2))
            if source.random() < 0.5:
                start, to = start // 4096 * 4096, to // 4096 * 4096
            if one == other and abs(start - to) < length:
                continue
            await copy(disks[one], start, disks[other], to, length, thin=source.random() < 0.9)
            contents[other][to : to + length] = contents[one][start : start + length]
        for disk, content in zip(disks, contents, strict=True):
            into = memoryview(bytearray(SIZE))
            await disk.read(0, into)
            assert into == content


@pytest.mark.exhaustive(after=2)
@pytest.mark.slow
@pytest.mark.parametrize("file_system", [None, "xfs", "btrfs", "ext4"])
def test_any_range_can_be_copied_between_disks_of_all_kinds(tmp_path, file_system):
    with (
        nullcontext(tmp_path)
        if file_system is None
        else small_file_system(tmp_path, file_system, size_bytes=1024 * MIB)
    ) as folder:
        paths = [create(folder / name) for name in KINDS]
        contents = [bytearray(content_of(path)) for path in paths]
        asyncio.run(copy_at_random(paths, contents, len(str(file_system))))
        assert [content_of(path) for path in paths] == contents[: len(paths)]


@pytest.fixture
def sharing(tmp_path):
    """A directory on a file system with reflinks."""
    with small_file_system(tmp_path, "xfs") as mounted:
        yield mounted


@pytest.mark.slow
@pytest.mark.parametrize("suffix", [".img", ".vhdx", ".vhd"])
def test_copy_takes_no_space_with_reflinks(sharing, suffix):
    """The same holds for a copy within one disk."""

    async def run():
        async with (
            open_image(create(sharing / f"one{suffix}"), read_only=False) as one,
            open_image(create(sharing / f"two{suffix}"), read_only=False) as two,
        ):
            await one.write(0, [DATA[: 3 * MIB]])
            await one.flush()
            before = await one.available_bytes()
            assert not await copy(one, 0, two, 2 * MIB, 3 * MIB)
            assert not await copy(one, 0, one, 3 * MIB, 3 * MIB)
            after = await one.available_bytes()
            assert before is not None
            assert after is not None
            assert before - after < MIB
            assert (await two.extents(0, MIB, 1))[0].state is Provisioning.DEALLOCATED

    asyncio.run(run())
    assert content_of(sharing / f"one{suffix}") == DATA[: 3 * MIB] * 2
    assert content_of(sharing / f"two{suffix}")[2 * MIB : 5 * MIB] == DATA[: 3 * MIB]


@needs(COPY_FILE_RANGE)
def test_thick_disk_gets_no_shared_blocks_or_holes(tmp_path):
    """Overwriting such a block would need new space, so the write could fail."""

    async def run():
        async with (
            open_image(create(tmp_path / "one.img"), read_only=False) as one,
            open_image(create(tmp_path / "two.img"), read_only=False) as two,
        ):
            await one.write(MIB, [DATA[:MIB]])
            await two.write(0, [DATA[:MIB]])
            assert await one.copy_to(0, 2 * MIB, two, 0, thin=False) == MIB
            assert (await two.extents(0, MIB, 1))[0].state is not Provisioning.DEALLOCATED
            assert await one.copy_to(MIB, MIB, two, MIB, thin=False) == 0

    asyncio.run(run())


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("suffix", [".vhd", ".vhdx"])
@needs(COPY_FILE_RANGE)
def test_block_being_copied_is_not_reused(tmp_path, suffix, monkeypatch):
    """This holds even if the block is deallocated and others are written meanwhile."""

    async def run():
        loop, begun, may_end = asyncio.get_running_loop(), asyncio.Event(), threading.Event()

        def slowly(*arguments):
            loop.call_soon_threadsafe(begun.set)
            may_end.wait()
            return copy_range(*arguments)

        monkeypatch.setattr(blocking, "copy_range", slowly)
        async with (
            open_image(create(tmp_path / f"one{suffix}"), read_only=False) as one,
            open_image(create(tmp_path / "two.img"), read_only=False) as two,
        ):
            await one.write(0, [DATA[:MIB]])
            copying = asyncio.create_task(one.copy_to(0, MIB, two, 0, thin=True))
            await begun.wait()
            freeing = asyncio.create_task(one.deallocate(0, MIB))
            await one.write(MIB, [DATA[MIB : 3 * MIB]])
            may_end.set()
            assert await copying == MIB
            await freeing

    asyncio.run(run())
    assert content_of(tmp_path / "two.img")[:MIB] == DATA[:MIB]


@needs(COPY_FILE_RANGE)
def test_backup_keeps_the_data_that_a_copy_overwrites(tmp_path):
    """This holds although the server never reads the copied data."""

    async def run():
        async with (
            open_image(create(tmp_path / "one.img"), read_only=False) as one,
            open_image(create(tmp_path / "two.vhdx"), read_only=False) as two,
        ):
            await one.write(0, [DATA[:MIB]])
            await two.write(0, [DATA[MIB : 4 * MIB]])
            backed_up, scratch = TrackingStore(two), ScratchFile(SpacePlan(tmp_path, "a backup"))
            backed_up.copy = CopyBeforeWrite(two, scratch, None)
            assert not await copy(one, 0, backed_up, 5 * KIB, 2 * MIB)
            old = bytearray(SIZE)
            async for pieces in backed_up.copy.pieces():
                for piece in pieces:
                    if piece.data is not None:
                        old[piece.offset_bytes : piece.offset_bytes + len(piece.data)] = piece.data
            await scratch.close()
            assert old == DATA[MIB : 4 * MIB].ljust(SIZE, b"\0")

    asyncio.run(run())
    changed = DATA[MIB:][: 5 * KIB] + DATA[:MIB].ljust(2 * MIB, b"\0")
    assert content_of(tmp_path / "two.vhdx")[: len(changed)] == changed


@pytest.mark.slow
@pytest.mark.parametrize("suffix", [".img", ".vhdx", ".vhd"])
@pytest.mark.parametrize("file_system", ["xfs", "ext4"])
def test_a_flushed_copy_survives_a_power_cut(tmp_path, suffix, file_system):
    """The copied data was never written through the file that is flushed."""

    async def run(one, two):
        source, disk = open_image(one, read_only=False), open_image(two, read_only=False)
        await source.write(0, [DATA[: 2 * MIB]])
        assert not await copy(source, 0, disk, MIB, 2 * MIB)
        await disk.flush()
        cut_power(one.parent)
        for store in (source, disk):
            with pytest.raises(StorageError):
                await store.close()

    with small_file_system(tmp_path, file_system) as mounted:
        two = create(mounted / f"two{suffix}")
        asyncio.run(run(create(mounted / f"one{suffix}"), two))
        remount(mounted)
        assert content_of(two)[MIB : 3 * MIB] == DATA[: 2 * MIB]
