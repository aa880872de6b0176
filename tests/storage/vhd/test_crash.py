"""VHD crash consistency after kill -9 and after a power loss at any point.

Random writes are compared with a model, and every possible crash state of the file is collected.
Each state must open, and each sector must contain its last flushed data or data written since.
"""

import asyncio
import random
from collections.abc import Callable
from dataclasses import dataclass

import pytest

from pyiscsi_target.storage.base import BackingStore, Provisioning, end_of
from pyiscsi_target.storage.blocks.chain import ParentPaths
from tests.support.storage.recording_file import RecordingFile
from tests.support.storage.vhd_files import (
    open_blocks,
    open_parent,
    read_all,
    small_child,
    small_dynamic,
    write_bytes,
)

SECTOR = 512
BLOCK = 16 * SECTOR
BLOCKS = 7
SIZE = BLOCKS * BLOCK - 3 * SECTOR  # the last block is partial
SECTORS = SIZE // SECTOR
RANDOM_STATES = 4

FindParent = Callable[[ParentPaths], BackingStore] | None


@dataclass
class State:
    """A possible file after a crash, and the allowed contents of each sector."""

    file: bytes
    allowed: list[set[bytes]]


class Watched(RecordingFile):
    """Calls `before_flush` first, because a flush discards the earlier crash states."""

    before_flush: Callable[[], None] = staticmethod(lambda: None)

    def flush_blocking(self):
        self.before_flush()
        super().flush_blocking()


class Harness:
    """A disk, its expected content, and its allowed content after a crash."""

    def __init__(self, raw, find_parent, start, seed):
        self.random = random.Random(seed)
        self.find_parent = find_parent
        self.current = [start[at : at + SECTOR] for at in range(0, SIZE, SECTOR)]
        self.allowed = [{sector} for sector in self.current]
        self.states: list[State] = []
        self.written = 0
        self.adopt(raw)

    def adopt(self, raw):
        self.file = Watched(raw)
        self.file.slow = self.random.random() < 0.3  # disables the fast path
        self.file.before_flush = self.collect
        self.disk = open_blocks(self.file, self.find_parent)

    def collect(self):
        """Record the states that a crash could leave now."""
        seed = self.random.random()
        allowed = [set(sector) for sector in self.allowed]
        states = self.file.crash_states(RANDOM_STATES, hash(seed))
        self.states += [State(state, allowed) for state in dict.fromkeys(states)]

    async def step(self):
        choice = self.random.choice(("write", "write", "write", "many", "zero", "durable", "flush"))
        await getattr(self, choice)()
        self.collect()

    def _range(self):
        first = self.random.randrange(SECTORS)
        longest = self.random.choice((1, 3, 16, 40))
        return first, min(SECTORS, first + self.random.randint(1, longest))

    def _data(self, first, end):
        self.written += 1
        return b"".join(
            f"{self.written:08}{sector:08}".encode() * 32 for sector in range(first, end)
        )

    def _allow(self, first, data):
        for index in range(len(data) // SECTOR):
            self.allowed[first + index].add(data[index * SECTOR : (index + 1) * SECTOR])

    def _record(self, first, data, *, durable=False):
        for index in range(len(data) // SECTOR):
            sector = data[index * SECTOR : (index + 1) * SECTOR]
            self.current[first + index] = sector
            if durable:
                self.allowed[first + index] = {sector}

    async def write(self, *, durable=False):
        first, end = self._range()
        data = self._data(first, end)
        self._allow(first, data)
        await write_bytes(self.disk, first * SECTOR, data, durable=durable)
        self._record(first, data, durable=durable)

    async def durable(self):
        await self.write(durable=True)

    async def many(self):
        """Run several writes concurrently."""
        width = SECTORS // 5
        writes = []
        for first in range(0, SECTORS - width, width):
            first += self.random.randrange(width // 2)
            data = self._data(first, first + self.random.randint(1, width // 2))
            self._allow(first, data)
            writes.append((first, data))
        await asyncio.gather(
            *(write_bytes(self.disk, first * SECTOR, data) for first, data in writes)
        )
        for first, data in writes:
            self._record(first, data)

    async def zero(self):
        first, end = self._range()
        if self.random.random() < 0.6:  # whole blocks
            first = first // 16 * 16
            end = min(SECTORS, -(-end // 16) * 16)
        zeroes = bytes((end - first) * SECTOR)
        self._allow(first, zeroes)
        call = self.random.choice((self.disk.deallocate, self.disk.write_zeroes))
        await call(first * SECTOR, len(zeroes))
        self._record(first, zeroes)

    async def flush(self):
        await self.disk.flush()
        self.allowed = [{sector} for sector in self.current]

    async def check(self):
        """Check the current content, and that deallocated extents read as zeroes."""
        expected = b"".join(self.current)
        assert await read_all(self.disk) == expected
        extents = await self.disk.extents(0, SIZE, SECTORS)
        assert sum(extent.length_bytes for extent in extents) == SIZE
        for extent in extents:
            if extent.state is Provisioning.DEALLOCATED:
                assert not any(expected[extent.offset_bytes : end_of(extent)])

    async def check_all(self):
        """Check that every collected state opens and has allowed content."""
        for state in self.states:
            await check(state, self.find_parent)
        self.states.clear()


async def check(state, find_parent):
    disk = open_blocks(RecordingFile(state.file), find_parent)
    content = await read_all(disk)
    for sector, allowed in enumerate(state.allowed):
        found = content[sector * SECTOR : (sector + 1) * SECTOR]
        assert found in allowed, f"sector {sector} holds {found[:16]!r}"


async def run(harness):
    for _ in range(4):
        for _ in range(8):
            await harness.step()
            await harness.check()
        await harness.check_all()
        harness.adopt(await crash_or_close(harness))


async def crash_or_close(harness):
    """Close, kill or power off at random, reset the model to the result, and return the file."""
    if harness.random.random() < 0.3:
        await harness.disk.close()
        await harness.check_all()
        raw = harness.file.killed()
        assert len(raw) % SECTOR == 0
    elif harness.random.random() < 0.5:
        raw = harness.file.killed()
    else:
        raw = harness.random.choice(list(harness.file.crash_states(RANDOM_STATES, 1)))
        content = await read_all(open_blocks(RecordingFile(raw), harness.find_parent))
        harness.current = [content[at : at + SECTOR] for at in range(0, SIZE, SECTOR)]
    # The surviving content is the new durable baseline.
    harness.allowed = [{sector} for sector in harness.current]
    harness.states.clear()
    return raw


def parent_content():
    """Data in every other block, as a fixed disk that is a block shorter than its child."""
    source = random.Random(7)
    return b"".join(
        source.randbytes(BLOCK) if block % 2 else bytes(BLOCK) for block in range(BLOCKS - 1)
    )


@pytest.mark.exhaustive(after=2)
@pytest.mark.slow(after=1)
@pytest.mark.parametrize("seed", range(6))
async def test_dynamic_disk_keeps_flushed_data_through_crashes(seed):
    await run(Harness(small_dynamic(SIZE, BLOCK), None, bytes(SIZE), seed))


async def make_parent(content):
    file = RecordingFile(small_dynamic(len(content), BLOCK))
    disk = open_blocks(file)
    for offset in range(0, len(content), BLOCK):
        await write_bytes(disk, offset, content[offset : offset + BLOCK])
    await disk.close()
    return file.killed()


@pytest.mark.exhaustive(after=2)
@pytest.mark.slow(after=1)
@pytest.mark.parametrize("seed", range(6))
async def test_differencing_disk_keeps_flushed_data_through_crashes(seed):
    content = parent_content()
    parent = await make_parent(content)
    footer = open_blocks(RecordingFile(parent, read_only=True)).footer
    child = small_child(SIZE, BLOCK, footer)
    await run(Harness(child, open_parent(parent), content.ljust(SIZE, b"\0"), seed))


@pytest.mark.slow
async def test_sectors_with_clear_bitmap_bits_stay_zero_through_crashes():
    """Stale bytes of a foreign disk must never appear, even while their block is filled in."""
    file = RecordingFile(small_dynamic(SIZE, BLOCK))
    disk = open_blocks(file)
    await write_bytes(disk, 0, b"\x11" * BLOCK)
    await disk.close()
    raw = bytearray(file.killed())
    block_offset = disk.table[0]
    raw[block_offset - SECTOR : block_offset - SECTOR + 2] = (
        b"\xf0\x00"  # only four sectors are valid
    )
    start = b"\x11" * (4 * SECTOR) + bytes(SIZE - 4 * SECTOR)
    for seed in range(3):
        harness = Harness(bytes(raw), None, start, seed)
        assert await read_all(harness.disk) == start
        await run(harness)


class SlowBitmap(RecordingFile):
    """Writing at `slow_at` waits for `gate`."""

    slow_at = -1

    def __init__(self, content):
        super().__init__(content)
        self.slow = True
        self.gate, self.waiting = asyncio.Event(), asyncio.Event()

    async def write(self, offset_bytes, data, *, durable=False):
        if offset_bytes == self.slow_at:
            self.waiting.set()
            await self.gate.wait()
        await super().write(offset_bytes, data, durable=durable)


async def test_fua_write_stays_durable_if_a_flush_overlaps_its_allocation():
    file = SlowBitmap(small_dynamic(4 * BLOCK, BLOCK))
    disk = open_blocks(file)
    await disk.write(0, (b"a" * BLOCK,))
    await disk.flush()
    file.slow_at = disk.tables.space._ready[-1] - SECTOR
    writing = asyncio.ensure_future(disk.write(BLOCK, (b"F" * SECTOR,), durable=True))
    await file.waiting.wait()
    await disk.flush()  # from another command
    file.gate.set()
    await writing
    for content in file.crash_states(20):
        assert await read_all(open_blocks(RecordingFile(content)), BLOCK, SECTOR) == b"F" * SECTOR
