"""The content of an instant, read while the disk changes."""

import asyncio
import os
from collections.abc import Callable, Coroutine
from random import Random
from typing import Any

import pytest

from pyiscsi_target.storage import copy_before_write, scratch_file
from pyiscsi_target.storage.base import Extent, Provisioning
from pyiscsi_target.storage.before_writes import PIECE_BLOCKS, BeforeWrites
from pyiscsi_target.storage.old_blocks import BLOCK_BYTES, OldBlocks
from tests.support.storage.images import KIB, MIB
from tests.support.storage.store import MemoryStore

SIZE = 5 * MIB + 20 * KIB  # ends within a block


@pytest.fixture
async def old(tmp_path):
    return OldBlocks(tmp_path)


def filled(kind=MemoryStore, *, hole=range(0)):
    store = kind(SIZE)
    store.content[:] = Random(1).randbytes(SIZE)
    if hole:
        store.content[hole.start : hole.stop] = bytes(len(hole))
        store.provisioning = [
            Extent(0, hole.start, Provisioning.MAPPED),
            Extent(hole.start, len(hole), Provisioning.DEALLOCATED),
            Extent(hole.stop, SIZE - hole.stop, Provisioning.MAPPED),
        ]
    return store


class SlowStore(MemoryStore):
    """Others see each read and write half done."""

    def read_now(self, offset_bytes, into):
        return False

    def write_now(self, offset_bytes, data):
        return False

    async def read(self, offset_bytes, into):
        half = len(into) // 2
        for at, part in ((0, into[:half]), (half, into[half:])):
            await super().read(offset_bytes + at, part)
            await asyncio.sleep(0)

    async def write(self, offset_bytes, data, *, durable=False):
        whole = b"".join(data)
        half = len(whole) // 2
        for at, part in ((0, whole[:half]), (half, whole[half:])):
            await super().write(offset_bytes + at, (part,))
            await asyncio.sleep(0)


class Reader:
    """Reads a store to its end. `content` has what has come."""

    def __init__(self, store):
        self.store = store
        self.content = bytearray()
        self.buffer = memoryview(bytearray(PIECE_BLOCKS * BLOCK_BYTES))

    async def step(self):
        pieces = await self.store.next_pieces(self.buffer)
        for length, data in pieces:
            self.content += bytes(length) if data is None else data
        return bool(pieces)

    async def rest(self):
        while await self.step():  # noqa: ASYNC110 - others go on between two pieces
            await asyncio.sleep(0)
        return bytes(self.content)


@pytest.mark.parametrize("seed", range(6))
async def test_what_hosts_change_meanwhile_does_not_show(old, seed):
    """Many writes at a time, of all kinds and sizes, to blocks before, at and after the reader."""
    random = Random(seed)
    kind = random.choice([MemoryStore, SlowStore])
    inner = filled(kind, hole=range(MIB + 12 * KIB, 3 * MIB + 8 * KIB))
    before, store = bytes(inner.content), BeforeWrites(inner, old, "data")
    model = bytearray(before)
    reader = Reader(store)

    async def change(part):
        """Change blocks of this part, one change after the other."""
        for _ in range(15):
            length = random.choice([4 * KIB, 64 * KIB, 300 * KIB])
            start = random.randrange(part.start, part.stop - length, 4 * KIB)
            stop, data = start + length, random.randbytes(length)
            kind = random.randrange(4)
            if kind < 2:
                if not store.write_now(start, (data,)):
                    await store.write(start, (data,))
            else:
                data = bytes(length)
                await (store.deallocate if kind == 2 else store.write_zeroes)(start, length)
            model[start:stop] = data
            await asyncio.sleep(0)

    parts = [range(at, at + MIB) for at in range(20 * KIB, SIZE, MIB)]  # they share some blocks
    changes = [asyncio.create_task(change(part)) for part in parts]
    await reader.rest()
    await asyncio.gather(*changes)
    assert reader.content == before
    assert inner.content == model
    assert not old.ended.done()


async def test_a_write_waits_while_its_block_is_read(old):
    inner = filled()
    before, store = bytes(inner.content), BeforeWrites(inner, old, "data")
    inner.slow = ["read"]
    inner.gate.clear()
    reader = Reader(store)
    reading = asyncio.create_task(reader.step())
    while not inner.asked("read"):  # noqa: ASYNC110
        await asyncio.sleep(0)
    assert not store.write_now(0, (bytes(512),))
    writing = asyncio.create_task(store.write(0, (bytes(512),)))
    for _ in range(10):
        await asyncio.sleep(0)
    assert not inner.asked("write")
    inner.gate.set()
    await asyncio.gather(reading, writing)
    assert inner.asked("write") == [(0, 512)]
    assert await reader.rest() == before


async def test_overlapping_writes_keep_a_block_once(old):
    inner = filled()
    before, store = bytes(inner.content), BeforeWrites(inner, old, "data")
    inner.slow = ["read"]
    writes = (store.write(at * 4 * KIB, (bytes(8 * KIB),)) for at in range(12))
    await asyncio.gather(*writes)
    assert inner.asked("read") == [(0, BLOCK_BYTES)]
    assert await Reader(store).rest() == before


async def test_holes_take_neither_space_nor_time(old, tmp_path):
    """A host formats a huge disk that is empty, and writes a little."""
    inner = MemoryStore(64 << 40)
    inner.provisioning = [Extent(0, inner.size_bytes, Provisioning.DEALLOCATED)]
    store = BeforeWrites(inner, old, "data")
    await store.deallocate(0, inner.size_bytes)
    assert not inner.asked("read")
    assert not store._places
    length = 0
    buffer = memoryview(bytearray(PIECE_BLOCKS * BLOCK_BYTES))
    while pieces := await store.next_pieces(buffer):
        assert all(data is None for _, data in pieces)
        length += sum(length for length, _ in pieces)
    assert length == inner.size_bytes


async def test_a_write_does_not_wait_for_long(old, monkeypatch):
    """Nor do the others that wait with it."""
    monkeypatch.setattr(copy_before_write, "PATIENCE_S", 0.05)
    inner = filled()
    store = BeforeWrites(inner, old, "data")
    inner.slow = ["read"]
    inner.gate.clear()
    await asyncio.gather(*(store.write(at * MIB, (bytes(512),)) for at in range(3)))
    assert len(inner.asked("write")) == 3
    assert "'data': a write has waited" in old.ended.result()
    inner.gate.set()


Fails = Callable[[MemoryStore, BeforeWrites], Coroutine[Any, Any, object]]


async def write(inner, store):
    await store.write(0, (bytes(512),))
    assert inner.asked("write") == [(0, 512)]


async def write_over_bad_sector(inner, store):
    inner.failing = ["read"]
    await write(inner, store)


async def shrink(inner, store):
    await store.resize(MIB)


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (write, "no space left for what hosts change"),
        (write_over_bad_sector, "injected"),
        (shrink, "became smaller"),
    ],
)
async def test_the_old_content_is_given_up_and_not_the_change(old, monkeypatch, change, reason):
    monkeypatch.setattr(scratch_file, "STEP_BLOCKS", 1 << 60)  # nobody has so much space
    inner = filled()
    await change(inner, BeforeWrites(inner, old, "data"))
    assert reason in old.ended.result()


class ReceivingStore(MemoryStore):
    """Copies from a file whose content is all `n`."""

    async def receive(self, fd, from_bytes, offset_bytes, length_bytes):
        self._put(offset_bytes, (b"n" * length_bytes,))
        return length_bytes


async def test_a_copy_between_files_is_a_change(old):
    inner = filled(ReceivingStore)
    before, store = bytes(inner.content), BeforeWrites(inner, old, "data")
    assert await store.receive(0, 0, MIB, 4 * KIB) == 4 * KIB
    assert inner.content[MIB : MIB + 4 * KIB] == b"n" * 4 * KIB
    assert await Reader(store).rest() == before


async def test_a_disk_may_grow(old):
    inner = filled()
    before, store = bytes(inner.content), BeforeWrites(inner, old, "data")
    await store.resize(SIZE + MIB)
    await store.write(SIZE - 512, (b"n" * 1024,))
    assert await Reader(store).rest() == before
    assert store.size_bytes == SIZE + MIB


async def test_the_file_stays_small_and_disappears(old, tmp_path):
    """The place of a block that was read is used again."""
    stores = [BeforeWrites(filled(), old, "data") for _ in range(3)]
    for store in stores:
        await store.write(0, (bytes(MIB),))
        assert old._file is not None
        assert old._file.size_bytes <= MIB + 2 * BLOCK_BYTES
        await Reader(store).rest()
    assert not os.listdir(tmp_path)
    old.end("")
    await old.close()
