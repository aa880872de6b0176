"""The request path of images, with a minimal format."""

import asyncio

import pytest

from pyiscsi_target.storage.base import Capabilities, Extent, Provisioning, StorageError
from pyiscsi_target.storage.blocks.image import BlockImage
from pyiscsi_target.storage.blocks.layout import Piece, Source
from pyiscsi_target.storage.blocks.table import UNKNOWN, BlockTable
from pyiscsi_target.util.tasks import uninterrupted
from tests.support.storage.recording_file import RecordingFile
from tests.support.storage.store import MemoryStore
from tests.support.storage.vhdx_disks import read, write

BLOCK = 4096
MAPPED, DEALLOCATED = Provisioning.MAPPED, Provisioning.DEALLOCATED
ANCHORED = Provisioning.ANCHORED
ABSENT = -1


class Blocks(BlockImage):
    """A minimal format: block n is stored at file block n + 1, and loading is asynchronous."""

    def __init__(self, count, parent=None, *, known=True, file_type=RecordingFile, sector=512):
        table = BlockTable(count, ABSENT if known else UNKNOWN)
        file = file_type(bytes((count + 1) * BLOCK))
        capabilities = Capabilities(anchors=file.anchors, logical_block_bytes=sector)
        super().__init__(file, count * BLOCK, BLOCK, capabilities, table, parent)
        self.recorded = file
        self.prepared: list[tuple[int, int, int]] = []
        self.discarded: list[int] = []
        self.begin_count = 0
        self.is_durable = True

    def _pieces(self, block, start, end):
        at = self.table[block]
        if at == UNKNOWN:
            return None
        if at > 0:
            return [Piece(end - start, Source.FILE, at + start)]
        return [Piece(end - start, Source.PARENT if self.parent else Source.ZEROES)]

    async def _load(self, block):
        await asyncio.sleep(0)
        self.table[block] = ABSENT

    async def _begin_writing(self):
        self.begin_count += 1
        self._writes_now = True

    async def _prepare(self, block, start, end, *, becomes_zero=False):
        await asyncio.sleep(0)
        self.prepared.append((block, start, end))
        self.table[block] = (block + 1) * BLOCK
        return self.table[block]

    async def _discard(self, blocks):
        for block in blocks:
            self.table[block] = ABSENT
        await self.in_use.wait(blocks)
        self.discarded += blocks

    def _metadata_is_durable(self, offset_bytes, length_bytes):
        return self.is_durable

    async def flush(self):
        await self.file.flush()

    async def close(self):
        await self.file.close()


async def test_requests_are_split_at_blocks():
    disk = Blocks(4)
    data = bytes(range(256)) * 40
    await write(disk, BLOCK - 512, data[:1024], data[1024:])
    assert disk.prepared == [(0, BLOCK - 512, BLOCK), (1, 0, BLOCK), (2, 0, BLOCK), (3, 0, 1536)]
    assert disk.begin_count == 1
    assert await read(disk, 0, 4 * BLOCK) == bytes(BLOCK - 512) + data + bytes(2560)
    assert disk.write_now(0, [data[:BLOCK], data[BLOCK:]])  # one run in the file
    assert await read(disk, 0, len(data)) == data


async def test_write_to_noncontiguous_blocks_leaves_the_fast_path():
    disk = Blocks(4)
    await write(disk, 0, b"a" * 4 * BLOCK)
    disk.table[1], disk.table[2] = disk.table[2], disk.table[1]
    assert not disk.write_now(BLOCK - 512, [b"b" * 1024])
    assert not disk.write_now(BLOCK - 512, [b"b" * 512, b"b" * 512])
    assert disk.write_now(BLOCK - 512, [b"b" * 512])
    await write(disk, 2 * BLOCK - 512, b"c" * 1024)
    assert await read(disk, 2 * BLOCK - 1024, 2048) == b"a" * 512 + b"c" * 1024 + b"a" * 512


async def test_unknown_blocks_are_loaded_before_a_read():
    disk = Blocks(2, known=False)
    into = memoryview(bytearray(b"x" * 1024))
    assert not disk.read_now(BLOCK - 512, into)
    await disk.read(BLOCK - 512, into)
    assert into == bytes(1024)
    assert disk.read_now(BLOCK - 512, into)


async def test_zeroes_are_not_written_to_absent_blocks():
    disk = Blocks(2)
    await write(disk, 0, bytes(BLOCK), bytes(512))
    await disk.deallocate(0, 2 * BLOCK)
    assert disk.prepared == []
    assert disk.discarded == []


async def test_a_smaller_parent_is_read_up_to_its_end():
    parent = MemoryStore(BLOCK + 512)
    parent.content[:] = b"p" * (BLOCK + 512)
    disk = Blocks(3, parent)
    assert await read(disk, 0, 3 * BLOCK) == b"p" * (BLOCK + 512) + bytes(2 * BLOCK - 512)
    assert await disk.extents(0, 3 * BLOCK, 9) == [
        Extent(0, BLOCK + 512, MAPPED),
        Extent(BLOCK + 512, 2 * BLOCK - 512, DEALLOCATED),
    ]
    await write(disk, 2 * BLOCK, b"c" * 512)
    assert (await disk.extents(2 * BLOCK, BLOCK, 9))[0].state is MAPPED


async def test_deallocation_discards_whole_blocks_and_zeroes_partial_ones():
    disk = Blocks(4)
    await write(disk, 0, b"a" * 4 * BLOCK)
    await disk.deallocate(512, 2 * BLOCK)
    assert disk.discarded == [1]
    assert await read(disk, 0, 3 * BLOCK) == b"a" * 512 + bytes(2 * BLOCK) + b"a" * (BLOCK - 512)
    await disk.write_zeroes(2 * BLOCK, 2 * BLOCK)
    assert disk.discarded == [1]  # write_zeroes keeps the allocation
    assert await disk.extents(0, 4 * BLOCK, 1) == [Extent(0, BLOCK, MAPPED)]


async def test_space_is_not_freed_while_it_is_read():
    disk = Blocks(2)
    await write(disk, 0, b"a" * BLOCK)
    gate = asyncio.Event()
    original = disk.file.read

    async def slow_read(offset_bytes, into):
        await gate.wait()
        await original(offset_bytes, into)

    disk.recorded.slow = True
    disk.recorded.read = slow_read
    disk._file_read_now = lambda offset_bytes, into: False
    reading = asyncio.ensure_future(disk.read(0, memoryview(bytearray(512))))
    await asyncio.sleep(0)
    discarding = asyncio.ensure_future(disk.deallocate(0, BLOCK))
    for _ in range(9):
        await asyncio.sleep(0)
    assert disk.discarded == []
    gate.set()
    await asyncio.gather(reading, discarding)
    assert disk.discarded == [0]


class AnchoringFile(RecordingFile):
    """A file system with 1 KiB blocks, of which the second of every four is unwritten."""

    anchors = True

    async def extents(self, ranges, limit):
        found: list[Extent] = []
        for start, end in ranges:
            while start < end and len(found) < limit:
                stop = min(end, (start // 1024 + 1) * 1024)
                state = ANCHORED if start // 1024 % 4 == 1 else MAPPED
                found.append(Extent(start, stop - start, state))
                start = stop
        return found


def anchoring(count, parent=None, *, sector=512):
    return Blocks(count, parent, file_type=AnchoringFile, sector=sector)


@pytest.mark.parametrize("limit", [1, 2, 3, 4, 5, 6, 9])
async def test_extents_of_a_block_follow_its_extents_in_the_file(limit):
    disk = anchoring(4)
    for block in (0, 2):
        await disk._prepare(block, 0, BLOCK)
    expected = [
        Extent(0, 1024, MAPPED),
        Extent(1024, 1024, ANCHORED),
        Extent(2048, 2048, MAPPED),
        Extent(4096, 4096, DEALLOCATED),
        Extent(8192, 1024, MAPPED),
        Extent(9216, 1024, ANCHORED),
        Extent(10240, 2048, MAPPED),
        Extent(12288, 4096, DEALLOCATED),
    ]
    assert await disk.extents(0, 4 * BLOCK, limit) == expected[:limit]
    assert await disk.extents(1536, 1024, 9) == [
        Extent(1536, 512, ANCHORED),
        Extent(2048, 512, MAPPED),
    ]


async def test_extents_are_whole_sectors():
    disk = anchoring(2, sector=4096)
    await disk._prepare(0, 0, BLOCK)
    expected = [Extent(0, 4096, MAPPED), Extent(4096, 4096, DEALLOCATED)]
    assert await disk.extents(0, 2 * BLOCK, 9) == expected
    assert await disk.extents(0, 2 * BLOCK, 1) == expected[:1]


async def test_anchoring_prepares_all_blocks_and_zeroes_them():
    disk = anchoring(4)
    await disk.write(BLOCK, [b"d" * BLOCK])
    await disk.anchor(512, 2 * BLOCK)
    assert disk.begin_count == 1
    assert [block for block, _, _ in disk.prepared] == [1, 0, 2]
    assert await read(disk, 0, 4 * BLOCK) == bytes(4 * BLOCK)
    assert disk.table[3] == ABSENT


@pytest.mark.parametrize(("is_durable", "length", "flushes"), [(True, 512, 0), (False, 512, 1)])
async def test_a_durable_write_needs_durable_metadata(is_durable, length, flushes):
    disk = Blocks(2)
    disk.is_durable = is_durable
    await disk.write(0, [b"d" * length], durable=True)
    assert disk.recorded.flushes == flushes
    assert disk.recorded.durable[BLOCK : BLOCK + length] == b"d" * length


async def test_a_durable_write_of_several_blocks_is_flushed_once():
    disk = Blocks(2)
    await disk.write(512, [b"d" * BLOCK], durable=True)
    assert disk.recorded.flushes == 1
    assert disk.recorded.durable[BLOCK + 512 : 2 * BLOCK + 512] == b"d" * BLOCK


async def test_cancellation_waits_for_the_preparation_to_finish():
    disk = Blocks(2)
    task = asyncio.ensure_future(disk.write(0, [b"a" * 512]))
    await asyncio.sleep(0)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert disk.begin_count == 1
    done = []

    async def work():
        for _ in range(3):
            await asyncio.sleep(0)
        done.append(1)

    task = asyncio.ensure_future(uninterrupted(work()))
    await asyncio.sleep(0)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert done == [1]


async def test_a_read_only_disk_takes_no_writes():
    disk = Blocks(2)
    disk.capabilities = Capabilities(read_only=True)
    assert not disk.write_now(0, [bytes(512)])
    for attempt in (disk.write(0, [bytes(512)]), disk.deallocate(0, 512)):
        with pytest.raises(StorageError, match="read-only"):
            await attempt


# Large ranges


async def count_yields(work):
    """Return how often another task runs while `work` is pending."""
    count, task = 0, asyncio.ensure_future(work)
    while not task.done():
        await asyncio.sleep(0)
        count += 1
    await task
    return count


async def test_large_range_does_not_block_the_event_loop():
    disk = Blocks(4096)
    for block in range(4096):
        disk.table[block] = (block + 1) * BLOCK
    assert await count_yields(disk.extents(0, disk.size_bytes, 64)) >= 16
    assert await count_yields(disk.deallocate(0, disk.size_bytes)) >= 16
    assert sorted(disk.discarded) == list(range(4096))


@pytest.mark.slow
async def test_parent_extents_are_queried_once_for_a_large_range():
    class Known(Blocks):
        def _run_without_space(self, block):
            return self.table.filler_run(block)

    parent = MemoryStore(BLOCK << 14)
    parent.provisioning = [Extent(0, parent.size_bytes, DEALLOCATED)]
    disk = Known(1 << 14, parent)
    await disk.deallocate(512, disk.size_bytes - 512)
    assert not disk.discarded
    assert len(parent.requests("extents")) == 1
    found = await disk.extents(0, disk.size_bytes, 64)
    assert found == [Extent(0, disk.size_bytes, DEALLOCATED)]
    assert len(parent.requests("extents")) == 2
