"""Images with the layouts that Windows writes are read, changed and reopened correctly."""

import asyncio
import random

import pytest

from pyiscsi_target.storage.base import Fix, Provisioning, end_of
from pyiscsi_target.storage.images.check import check_image
from pyiscsi_target.storage.images.compact import compact_image
from pyiscsi_target.storage.images.snapshot_deletion import delete_snapshot
from pyiscsi_target.storage.images.snapshots import restore_snapshot, take_snapshot
from pyiscsi_target.storage.open import open_image
from tests.support.storage.images import GIB, MIB, sparse_image
from tests.support.storage.vhdx_disks import differing, read, write
from tests.support.storage.windows_images import LAYOUTS, PAGE_BYTES
from tests.support.system.process import run_tool

UNREPLAYED = "vhdx-log-replay.vhdx"
each_layout = pytest.mark.parametrize("name", LAYOUTS)


class Image:
    """An image file with one of the layouts, and the content that its disk must have."""

    def __init__(self, path):
        self.path = path
        self.layout = LAYOUTS[path.name]()
        self.size_bytes = self.layout.disk_bytes
        self.pages = self.layout.create(path)
        self._source = random.Random(2)

    def open(self):
        return open_image(self.path, read_only=False)

    async def write_page(self, disk, offset):
        self.pages[offset] = self._source.randbytes(PAGE_BYTES)
        await write(disk, offset, self.pages[offset])

    async def write_pages(self, disk):
        """Write at the start, the middle and the end, in allocated and unallocated blocks."""
        for offset in (PAGE_BYTES, self.size_bytes // 2, self.size_bytes - 2 * PAGE_BYTES):
            await self.write_page(disk, offset)

    async def expand(self, disk, size_bytes):
        await disk.resize(size_bytes)
        self.pages[self.size_bytes] = bytes(PAGE_BYTES)
        self.size_bytes = size_bytes

    async def check_content(self):
        """Reopen the image, and compare the known pages and everything else that is mapped."""
        async with open_image(self.path, read_only=True) as disk:
            assert disk.size_bytes == self.size_bytes
            for offset, page in self.pages.items():
                assert await read(disk, offset, PAGE_BYTES) == page, offset
            extents = await disk.extents(0, self.size_bytes, 1024)
            assert end_of(extents[-1]) == self.size_bytes
            for extent in extents:
                if extent.state is Provisioning.MAPPED:
                    await self._check_range(disk, extent.offset_bytes, end_of(extent))

    async def _check_range(self, disk, start, end):
        for offset in range(start, end, MIB):
            expected = bytearray(min(MIB, end - offset))
            for page_offset, page in self.pages.items():
                position = page_offset - offset
                if 0 <= position < len(expected):
                    expected[position : position + PAGE_BYTES] = page
            assert differing(await read(disk, offset, len(expected)), expected) == [], offset

    async def remedies(self):
        return [finding.fix for finding in await check_image(self.path)]


@pytest.fixture
def image(tmp_path, name):
    return Image(tmp_path / name)


@each_layout
async def test_image_is_read_without_a_change_and_only_an_active_log_needs_repair(image, name):
    modified_ns = image.path.stat().st_mtime_ns
    await image.check_content()
    if name == UNREPLAYED:
        assert await image.remedies() == [Fix.REPAIR]
    else:
        assert await image.remedies() == []
    assert image.path.stat().st_mtime_ns == modified_ns


@pytest.mark.slow(after=2)
@each_layout
async def test_written_image_reopens_with_its_old_and_new_data(image):
    async with image.open() as disk:
        await image.write_pages(disk)
    await image.check_content()
    assert await image.remedies() == []


@pytest.mark.slow
@each_layout
async def test_expanded_image_keeps_its_data_and_has_zeroes_in_the_new_space(image):
    async with image.open() as disk:
        await image.expand(disk, image.size_bytes + 24 * MIB)
        await image.write_pages(disk)
    await image.check_content()
    assert set(await image.remedies()) <= {Fix.COMPACT}  # a VHD's table moves to the end


@pytest.mark.slow
@pytest.mark.parametrize("name", ["dynamic.vhd"])
@pytest.mark.parametrize("size_bytes", [GIB, 4 * GIB], ids=["fits the padding", "needs more"])
async def test_padded_vhd_table_can_be_expanded_and_compacted(image, size_bytes):
    async with image.open() as disk:
        await image.expand(disk, size_bytes)
        await image.write_pages(disk)
    await image.check_content()
    await compact_image(image.path, lambda done, total: None)
    await image.check_content()
    assert await image.remedies() == []


@pytest.mark.slow
@pytest.mark.parametrize("name", [UNREPLAYED, "dynamic.vhd", "dynamic.vhdx"])
async def test_compaction_reclaims_the_first_block_after_a_trim(image):
    block_bytes = image.layout.block_bytes
    async with image.open() as disk:
        await image.expand(disk, image.size_bytes + block_bytes)
        await image.write_page(disk, image.size_bytes - PAGE_BYTES)
        await disk.deallocate(0, block_bytes)
    for offset in image.pages:
        if offset < block_bytes:
            image.pages[offset] = bytes(PAGE_BYTES)
    await compact_image(image.path, lambda done, total: None)
    assert image.path.stat().st_size <= image.layout.file_bytes
    await image.check_content()
    assert await image.remedies() == []


@pytest.mark.slow
@each_layout
async def test_snapshot_is_restored_and_merged(image):
    original_pages = dict(image.pages)
    await asyncio.to_thread(take_snapshot, image.path, "original")
    async with image.open() as disk:
        await image.write_pages(disk)
    await image.check_content()

    await asyncio.to_thread(restore_snapshot, image.path, "original")
    image.pages = original_pages
    await image.check_content()

    async with image.open() as disk:
        await image.write_pages(disk)
    await asyncio.to_thread(delete_snapshot, image.path, "original")
    await image.check_content()
    assert await image.remedies() == []


@pytest.mark.slow
@pytest.mark.parametrize("name", [UNREPLAYED, "dynamic.vhdx", "fixed.vhdx"])
async def test_log_entries_of_windows_are_not_replayed_over_ours_after_a_kill(image):
    """What remains of Windows' log has higher sequence numbers, and an outdated BAT."""
    killed = image.path.with_stem("killed")
    async with image.open() as disk:
        if image.size_bytes < GIB:
            await image.expand(disk, image.size_bytes + image.layout.block_bytes)
        await image.write_page(disk, image.size_bytes - PAGE_BYTES)
        await disk.flush()
        run_tool(["cp", "--sparse=always", image.path, killed])
    image.path = killed
    await image.check_content()
    async with image.open():
        pass  # replays the log in the file
    await image.check_content()


@pytest.mark.slow
@pytest.mark.parametrize("name", [name for name in LAYOUTS if name != UNREPLAYED])
async def test_qemu_reads_the_written_image(image):
    """The image with the active log is left out, because comparing its 1 GiB takes seconds."""
    async with image.open() as disk:
        await image.write_pages(disk)
    image_format = {".vhd": "vpc", ".vhdx": "vhdx"}[image.path.suffix]
    expected = sparse_image(image.path.with_suffix(".img"), image.size_bytes)
    with expected.open("r+b") as file:
        for offset, page in image.pages.items():
            file.seek(offset)
            file.write(page)
    run_tool(["qemu-img", "compare", "-q", "-f", image_format, "-F", "raw", image.path, expected])
