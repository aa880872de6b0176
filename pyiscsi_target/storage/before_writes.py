"""A store whose content of one instant can still be read while hosts write to it, for backups.

It is read from front to back. Before anything changes a block that was not read yet, its old
content is kept in `OldBlocks`. That never fails a write, nor delays it for long: the old content is
given up instead.

While a block is kept or read, no write to it begins. Writes that had begun before must have ended
when this store takes its place.
"""

import asyncio
from array import array
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import groupby
from typing import Any

from .base import BackingStore, Buffer, Provisioning, StorageError, end_of
from .blocks.buffers import all_zero, fill_zeroes
from .filters import FilterStore
from .old_blocks import BLOCK_BYTES, HOLE, NOT_KEPT, OldBlocks

PATIENCE_S = 5.0  # for a write; hosts give up a command after 30 s (Linux) or 60 s (Windows)
PIECE_BLOCKS = 16  # that are read or kept by one call
_GROUP = 1024  # blocks with places in one array
_HOLE_BLOCKS = 1 << 22  # that are read by one call: 256 GiB

Piece = tuple[int, memoryview | None]
"""Its length, and its data; None: a hole."""


class BeforeWrites(FilterStore):
    """`inner`, with the content that it has now for `next_pieces`."""

    def __init__(self, inner: BackingStore, old: OldBlocks, name: str) -> None:
        super().__init__(inner)
        self.read_bytes = inner.size_bytes  # of the content, also if the disk grows meanwhile
        self._old = old
        self._name = name
        self._next = 0  # the first block that was not read yet
        self._end = -(-inner.size_bytes // BLOCK_BYTES)
        self._data_end = 0  # up to here there is no hole, as far as is known
        self._places: dict[int, array[int]] = {}  # of kept blocks, by groups
        self._busy: dict[int, asyncio.Future[None]] = {}  # blocks that are being kept or read

    # What hosts do

    def write_now(self, offset_bytes: int, data: Sequence[Buffer]) -> bool:
        blocks = self._blocks(offset_bytes, sum(map(len, data)))
        may_change = self._may_change(*blocks) or self._keep_now(*blocks)
        return may_change and self.inner.write_now(offset_bytes, data)

    async def write(
        self, offset_bytes: int, data: Sequence[Buffer], *, durable: bool = False
    ) -> None:
        await self._before(offset_bytes, sum(map(len, data)))
        if durable or not self.inner.write_now(offset_bytes, data):
            await self.inner.write(offset_bytes, data, durable=durable)

    async def deallocate(self, offset_bytes: int, length_bytes: int) -> None:
        await self._before(offset_bytes, length_bytes, becomes_zero=True)
        await self.inner.deallocate(offset_bytes, length_bytes)

    async def write_zeroes(self, offset_bytes: int, length_bytes: int) -> None:
        await self._before(offset_bytes, length_bytes, becomes_zero=True)
        await self.inner.write_zeroes(offset_bytes, length_bytes)

    async def anchor(self, offset_bytes: int, length_bytes: int) -> None:
        await self._before(offset_bytes, length_bytes, becomes_zero=True)
        await self.inner.anchor(offset_bytes, length_bytes)

    async def share(
        self, offset_bytes: int, length_bytes: int, destination: BackingStore, at_bytes: int
    ) -> int:
        return await self.inner.share(offset_bytes, length_bytes, destination, at_bytes)

    async def receive(self, fd: int, from_bytes: int, offset_bytes: int, length_bytes: int) -> int:
        await self._before(offset_bytes, length_bytes)
        return await self.inner.receive(fd, from_bytes, offset_bytes, length_bytes)

    async def resize(self, size_bytes: int) -> None:
        if size_bytes < self.read_bytes:
            self.lose("it became smaller")
        await super().resize(size_bytes)

    def lose(self, reason: str) -> None:
        """The content cannot be read any more."""
        self._old.end(f"disk {self._name!r}: {reason}")

    # Keeping what they change

    async def _before(
        self, offset_bytes: int, length_bytes: int, *, becomes_zero: bool = False
    ) -> None:
        """Return when the range may change."""
        blocks = self._blocks(offset_bytes, length_bytes)
        if self._may_change(*blocks):
            return
        keeping = asyncio.create_task(self._keep(*blocks, becomes_zero=becomes_zero))
        ends: list[asyncio.Future[Any]] = [keeping, self._old.ended]
        await asyncio.wait(ends, timeout=PATIENCE_S, return_when=asyncio.FIRST_COMPLETED)
        if not keeping.done():
            self.lose(
                f"a write has waited {PATIENCE_S:g} s, because its old content was kept first; try"
                " again when this disk and that of the state folder have less to do"
            )

    def _blocks(self, offset_bytes: int, length_bytes: int) -> tuple[int, int]:
        """The blocks of a range, as far as they have content to be read."""
        end = -(-(offset_bytes + length_bytes) // BLOCK_BYTES)
        return max(self._next, offset_bytes // BLOCK_BYTES), min(end, self._end)

    def _may_change(self, first: int, end: int) -> bool:
        return self._first_needed(first, end) >= end or self._old.ended.done()

    def _first_needed(self, first: int, end: int) -> int:
        """The first of these blocks whose content is nowhere else. `end`: there is none."""
        blocks = range(max(first, self._next), end)
        return next((block for block in blocks if self._place(block) == NOT_KEPT), end)

    def _keep_now(self, block: int, end: int) -> bool:
        """Keep a single block if that cannot block. Most writes need no more."""
        if end - block != 1 or block in self._busy:
            return False
        data = self._room_for(range(block, end), memoryview(bytearray(BLOCK_BYTES)))
        try:
            if not self.inner.read_now(block * BLOCK_BYTES, data):
                return False
            self._note(block, HOLE if all_zero((data,)) else self._old.keep_now(data))
        except StorageError:  # `_keep` finds it again
            return False
        return self._place(block) != NOT_KEPT

    async def _keep(self, first: int, end: int, *, becomes_zero: bool) -> None:
        """Keep the blocks that need it. Holes that stay holes do not: they may be very large."""
        data_end = first if becomes_zero else end  # as far as is known
        try:
            while (first := self._first_needed(first, end)) < end and not self._old.ended.done():
                if (busy := self._busy.get(first)) is not None:
                    await asyncio.wait({busy})
                elif first < data_end:
                    await self._keep_piece(first, min(end, first + PIECE_BLOCKS))
                else:
                    is_hole, stop = await self._extent(first, end)
                    first, data_end = (stop, stop) if is_hole else (first, stop)
        except StorageError as error:
            self.lose(str(error))

    async def _keep_piece(self, first: int, end: int) -> None:
        others = (block for block in range(first, end) if block in self._busy or self._place(block))
        with self._alone(range(first, next(others, end))) as blocks:
            data = self._room_for(blocks, memoryview(bytearray(len(blocks) * BLOCK_BYTES)))
            if not self.inner.read_now(first * BLOCK_BYTES, data):
                await self.inner.read(first * BLOCK_BYTES, data)
            for block, content in zip(blocks, _in_blocks(data), strict=True):
                self._note(block, HOLE if all_zero((content,)) else await self._old.keep(content))

    def _note(self, block: int, place: int) -> None:
        if block // _GROUP not in self._places:
            self._places[block // _GROUP] = array("I", bytes(4 * _GROUP))
        self._places[block // _GROUP][block % _GROUP] = place

    def _place(self, block: int) -> int:
        group = self._places.get(block // _GROUP)
        return NOT_KEPT if group is None else group[block % _GROUP]

    @contextmanager
    def _alone(self, blocks: range) -> Iterator[range]:
        """Let nobody else keep or read these blocks, none of which is busy."""
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._busy.update(dict.fromkeys(blocks, done))
        try:
            yield blocks
        finally:
            for block in blocks:
                del self._busy[block]
            done.set_result(None)

    # Reading

    async def next_pieces(self, buffer: memoryview) -> list[Piece]:
        """What comes next of the content, in order. Nothing: it was read to the end.

        `buffer`: room for PIECE_BLOCKS; the pieces are parts of it. Raises StorageError. If `old`
        has ended, the pieces may be wrong.
        """
        first = self._next
        if first == self._end:
            return []
        if self._place(first) == NOT_KEPT and first >= self._data_end:
            is_hole, stop = await self._extent(first, min(first + _HOLE_BLOCKS, self._end))
            if not is_hole:
                self._data_end = stop
            elif (stop := self._first_kept(first, stop)) > first:
                self._forget_until(stop)
                return [(self._length(range(first, stop)), None)]
        blocks = range(first, min(first + PIECE_BLOCKS, self._end))
        while busy := {self._busy[block] for block in blocks if block in self._busy}:
            await asyncio.wait(busy)
        with self._alone(blocks):
            data = self._room_for(blocks, buffer)
            if self._first_needed(first, blocks.stop) < blocks.stop:
                await self.inner.read(first * BLOCK_BYTES, data)
            for block, content in zip(blocks, _in_blocks(data), strict=True):
                if (place := self._place(block)) == HOLE:
                    fill_zeroes(content)
                elif place != NOT_KEPT:
                    await self._old.take(place, content)
            self._forget_until(blocks.stop)
        return list(_pieces(data))

    async def _extent(self, first: int, end: int) -> tuple[bool, int]:
        """Whether the blocks from `first` on are a hole, and where that ends, at `end` at most."""
        start_bytes, end_bytes = first * BLOCK_BYTES, min(end * BLOCK_BYTES, self.read_bytes)
        extent = (await self.inner.extents(start_bytes, end_bytes - start_bytes, 1))[0]
        stop_bytes = end_of(extent)
        if extent.state is not Provisioning.MAPPED:
            stop = end if stop_bytes == end_bytes else stop_bytes // BLOCK_BYTES
            if stop > first:
                return True, stop
        return False, -(-stop_bytes // BLOCK_BYTES)

    def _first_kept(self, first: int, end: int) -> int:
        while first < end:
            if first // _GROUP not in self._places:
                first = (first // _GROUP + 1) * _GROUP
            elif self._place(first) != NOT_KEPT:
                return first
            else:
                first += 1
        return end

    def _forget_until(self, block: int) -> None:
        """All before this block was read."""
        if block // _GROUP > self._next // _GROUP:
            self._places.pop(self._next // _GROUP, None)
        self._next = block

    def _length(self, blocks: range) -> int:
        return min(blocks.stop * BLOCK_BYTES, self.read_bytes) - blocks.start * BLOCK_BYTES

    def _room_for(self, blocks: range, buffer: memoryview) -> memoryview:
        """The disk may end within its last block."""
        return buffer[: self._length(blocks)]


def _in_blocks(data: memoryview) -> Iterator[memoryview]:
    return (data[at : at + BLOCK_BYTES] for at in range(0, len(data), BLOCK_BYTES))


def _pieces(data: memoryview) -> Iterator[Piece]:
    """The data, with a hole for each run of blocks that are all zeroes."""
    at = 0
    for is_zero, blocks in groupby(_in_blocks(data), lambda block: all_zero((block,))):
        length = sum(map(len, blocks))
        yield length, None if is_zero else data[at : at + length]
        at += length
