"""The request path of all block-based image formats.

Requests are split at block boundaries. Whatever is not in the file reads as zeroes or comes from
the parent, and the format allocates it before the first write. A format supplies only a table and a
few methods. A read or write of an allocated block costs one table lookup and one call on the file.
Operations on many blocks, such as UNMAP, skip whole runs of unallocated blocks, and yield to other
tasks after every 256 blocks.

The format alone decides where its metadata is stored, and in which order it reaches the medium.
"""

import asyncio
from abc import abstractmethod
from collections.abc import AsyncIterator, Awaitable, Iterator, Sequence
from typing import TypeVar

from ..base import (
    BackingStore,
    Buffer,
    Capabilities,
    Extent,
    OnComplete,
    StorageError,
    StorageFault,
    append,
    end_of,
    whole_blocks,
)
from .buffers import all_zero, fill_zeroes, slice_buffers
from .image_file import ImageFile, erase
from .in_use import BlocksInUse
from .layout import Piece, Source, extents_of, own_sectors_of
from .owners import OwnerMap
from .parent import parent_zeroes, share_parent
from .table import PAGE_MASK, PAGE_SHIFT, BlockTable

BLOCKS_PER_SLICE = 256  # processed before other tasks may run
_PIECES_MAX = 1 << 14  # examined per call of `extents`

T = TypeVar("T")


class BlockImage(BackingStore):
    """A disk of `size_bytes`, stored in `file` in blocks of `block_bytes` (a power of two).

    Owns `file`, and the `parent` of a differencing disk. A format fills `table` and implements the
    abstract methods. It can rely on the following:

    - `_pieces` and `_prepare` receive ranges within one block.
    - `_begin_writing`, `_prepare` and `_discard` run to completion even if the request is
      cancelled.

    In return, it must follow these rules:

    - Change metadata only while holding `changing`. Requests read the table without it.
    - After removing a block from the table, await `in_use.wait` before reusing its space.
    """

    def __init__(
        self,
        file: ImageFile,
        size_bytes: int,
        block_bytes: int,
        capabilities: Capabilities,
        table: BlockTable,
        parent: BackingStore | None = None,
    ) -> None:
        self.size_bytes = size_bytes
        self.capabilities = capabilities
        self.file = file
        self.parent = parent
        self.owners = OwnerMap(parent)
        self.has_holes = capabilities.deallocate_granularity_bytes < block_bytes
        self.block_bytes = block_bytes
        self.table = table
        self.changing = asyncio.Lock()
        self.in_use = BlocksInUse(file.drain)
        self._shift = block_bytes.bit_length() - 1
        self._mask = block_bytes - 1
        self._writes_now = False  # whether the format allows writes in place yet
        self._closed = False
        # These are cached because every request needs them.
        self._pages = table.pages
        self._file_read_now = file.read_now
        self._file_write_now = file.write_now

    # Methods that a format implements

    @abstractmethod
    def _pieces(self, block: int, start: int, end: int) -> list[Piece] | None:
        """Return the sources of bytes [start, end) of the block, or None if it needs `_load`."""

    def _own_sectors(self, block: int, start: int, end: int) -> int | None:
        """Like `own_sectors`, for bytes [start, end) of the block."""
        pieces, size = self._pieces(block, start, end), self.capabilities.logical_block_bytes
        return None if pieces is None else own_sectors_of(pieces, size)

    @abstractmethod
    async def _load(self, block: int) -> None:
        """Load the metadata that `_pieces` needs for the block. Raises StorageError."""

    def _run_without_space(self, block: int) -> int:
        """Return how many blocks, starting at this one, are known to be unallocated."""
        return 0

    @abstractmethod
    async def _prepare(
        self, block: int, start: int, end: int, *, becomes_zero: bool = False
    ) -> int:
        """Make [start, end) of the block writable in place, and return the block's file offset.

        This is called, without `changing`, for blocks that have no offset in the table. On return,
        the range is in the file with its previous content, even if this process is killed or any
        part of the caller's write is lost. With `becomes_zero`, the range may already be zeroed,
        because the caller is about to zero it.

        Raises StorageError, after which nothing has changed except that space may be allocated.
        """

    async def _write_first(
        self, block: int, start: int, end: int, data: Sequence[Buffer], *, durable: bool
    ) -> int:
        """Like `_prepare`, or return 0 after writing `data` as well, durably if required.

        It must delay a cancellation until nothing uses `data` any more.
        """
        return await uninterrupted(self._prepare(block, start, end))

    @abstractmethod
    async def _discard(self, blocks: Sequence[int]) -> None:
        """Make whole blocks read as zeroes and free their space."""

    async def _begin_writing(self) -> None:
        """Prepare for the first write. Called until it sets `_writes_now`."""

    def _metadata_is_durable(self, offset_bytes: int, length_bytes: int) -> bool:
        """Return whether the metadata that locates the range is on the medium."""
        return True

    async def _finish(self) -> None:
        """Finish writing before the file is closed. Raises StorageError."""

    # Splitting requests

    def _split(self, offset_bytes: int, length_bytes: int) -> Iterator[tuple[int, int, int, int]]:
        """Yield (block, start in the block, end in the block, start in the request) per block."""
        position, end = offset_bytes, offset_bytes + length_bytes
        while position < end:
            block, start = position >> self._shift, position & self._mask
            stop = min(self.block_bytes, start + end - position)
            yield block, start, stop, position - offset_bytes
            position += stop - start

    async def _known_pieces(self, block: int, start: int, end: int) -> list[Piece]:
        """Like `_pieces`, but loads missing metadata. Raises StorageError."""
        while (pieces := self._pieces(block, start, end)) is None:
            await self._load(block)
        return pieces

    # The chain of parents

    def own_sectors(self, offset_bytes: int, length_bytes: int) -> int | None:
        """Return a bit for each sector of the range that hides the parent, starting at bit 0.

        Returns None if the range needs `load`. The disk must have a parent.
        """
        sectors = 0
        for block, start, end, first in self._split(offset_bytes, length_bytes):
            if (part := self._own_sectors(block, start, end)) is None:
                return None
            sectors |= part << first // self.capabilities.logical_block_bytes
        return sectors

    async def load(self, offset_bytes: int, length_bytes: int) -> None:
        """Load the metadata of the range, as far as it is within the disk. Raises StorageError."""
        length_bytes = min(length_bytes, self.size_bytes - offset_bytes)
        for block, start, end, _ in self._split(offset_bytes, length_bytes):
            if self._own_sectors(block, start, end) is None:
                await self._load(block)

    # Reading

    @property
    def locked_fd(self) -> int | None:
        return self.file.locked_fd

    def read_now(self, offset_bytes: int, into: memoryview) -> bool:
        block, start = offset_bytes >> self._shift, offset_bytes & self._mask
        file_offset = self._pages[block >> PAGE_SHIFT][block & PAGE_MASK]
        if file_offset > 0 and start + len(into) <= self.block_bytes:
            return self._file_read_now(file_offset + start, into)
        if self._is_inherited(block, start, start + len(into)):
            return self.owners.read_now(offset_bytes, into)
        return all(
            self._read_block_now(block, start, into[first : first + end - start])
            for block, start, end, first in self._split(offset_bytes, len(into))
        )

    def _is_inherited(self, block: int, start: int, end: int) -> bool:
        """Return whether [start, end) is within the block and known to come from the parent."""
        return (
            self.parent is not None
            and end <= self.block_bytes
            and self._own_sectors(block, start, end) == 0
        )

    def _read_block_now(self, block: int, start: int, into: memoryview) -> bool:
        pieces = self._pieces(block, start, start + len(into))
        if pieces is None:
            return False
        offset = (block << self._shift) + start
        for piece in pieces:
            part, into = into[: piece.length_bytes], into[piece.length_bytes :]
            if piece.source is Source.ZEROES:
                fill_zeroes(part)
            elif piece.source is Source.FILE:
                if not self._file_read_now(piece.at_bytes, part):
                    return False
            elif not self.owners.read_now(offset, part):
                return False
            offset += piece.length_bytes
        return True

    def submit_read(
        self, offset_bytes: int, length_bytes: int, on_complete: OnComplete, token: object
    ) -> bool:
        block, start = offset_bytes >> self._shift, offset_bytes & self._mask
        position, end = self._pages[block >> PAGE_SHIFT][block & PAGE_MASK], start + length_bytes
        if position > 0 and (end <= self.block_bytes or self._is_contiguous(block, position, end)):
            return self.file.submit_read(position + start, length_bytes, on_complete, token)
        if self._is_inherited(block, start, end):
            return self.owners.submit_read(offset_bytes, length_bytes, on_complete, token)
        position = self._position_in_partial_block(block, start, end)
        return position > 0 and self.file.submit_read(position, length_bytes, on_complete, token)

    def _position_in_partial_block(self, block: int, start: int, end: int) -> int:
        """Return the file offset of [start, end) if it is loaded and all in the block, or 0."""
        pieces = self._pieces(block, start, end) if end <= self.block_bytes else None
        if pieces is None or len(pieces) != 1 or pieces[0].source is not Source.FILE:
            return 0
        return pieces[0].at_bytes

    async def read(self, offset_bytes: int, into: memoryview) -> None:
        for block, start, end, first in self._split(offset_bytes, len(into)):
            await self._read_block(block, start, into[first : first + end - start])

    async def _read_block(self, block: int, start: int, into: memoryview) -> None:
        pieces = await self._known_pieces(block, start, start + len(into))
        offset = (block << self._shift) + start
        with self.in_use.using(block):
            for piece in pieces:
                part, into = into[: piece.length_bytes], into[piece.length_bytes :]
                if piece.source is Source.ZEROES:
                    fill_zeroes(part)
                elif piece.source is Source.PARENT:
                    await self.owners.read(offset, part)
                elif not self._file_read_now(piece.at_bytes, part):
                    await self.file.read(piece.at_bytes, part)
                offset += piece.length_bytes

    async def prefetch(self, offset_bytes: int, length_bytes: int) -> None:
        for block, start, end, _ in self._split(offset_bytes, length_bytes):
            for piece in await self._known_pieces(block, start, end):
                if piece.source is Source.FILE:
                    await self.file.prefetch(piece.at_bytes, piece.length_bytes)

    # Writing

    def write_now(self, offset_bytes: int, data: Sequence[Buffer]) -> bool:
        length_bytes = len(data[0]) if len(data) == 1 else sum(map(len, data))
        position = self._writable_position(offset_bytes, length_bytes)
        return position > 0 and self._file_write_now(position, data)

    def submit_write(
        self,
        offset_bytes: int,
        data: Sequence[Buffer],
        durable: bool,
        on_complete: OnComplete,
        token: object,
    ) -> bool:
        length_bytes = len(data[0]) if len(data) == 1 else sum(map(len, data))
        position = self._writable_position(offset_bytes, length_bytes)
        if not position or (durable and not self._metadata_is_durable(offset_bytes, length_bytes)):
            return False
        return self.file.submit_write(position, data, durable, on_complete, token)

    def _writable_position(self, offset_bytes: int, length_bytes: int) -> int:
        """Return the file offset at which the range can be overwritten in one piece, or 0."""
        if not self._writes_now:
            return 0
        block, start = offset_bytes >> self._shift, offset_bytes & self._mask
        position, end = self._pages[block >> PAGE_SHIFT][block & PAGE_MASK], start + length_bytes
        if position > 0:
            fits = end <= self.block_bytes or self._is_contiguous(block, position, end)
            return position + start if fits else 0
        return self._position_in_partial_block(block, start, end)

    def _is_contiguous(self, block: int, file_offset: int, length_bytes: int) -> bool:
        """Return whether the first `length_bytes` from `block` on are contiguous in the file."""
        return all(
            self.table[block + index] == file_offset + (index << self._shift)
            for index in range(1, -(-length_bytes >> self._shift))
        )

    async def write(
        self, offset_bytes: int, data: Sequence[Buffer], *, durable: bool = False
    ) -> None:
        await self._require_writing()
        parts = list(self._split(offset_bytes, sum(map(len, data))))
        alone = len(parts) == 1
        is_synced = False
        for block, start, end, first in parts:
            part = data if alone else slice_buffers(data, first, end - start)
            is_synced = await self._write_block(block, start, end, part, durable=durable and alone)
        if durable and not is_synced:
            await self.flush()

    async def _write_block(
        self, block: int, start: int, end: int, data: Sequence[Buffer], *, durable: bool
    ) -> bool:
        """Write within one block. Returns whether the write is known to be durable."""
        extent = (block << self._shift) + start, end - start
        with self.in_use.using(block):  # before the lookup, or the space could be freed meanwhile
            file_offset = self.table[block]
            if file_offset <= 0:
                if all_zero(data) and await self._reads_zero(block, start, end):
                    return self._metadata_is_durable(*extent)
                file_offset = await self._write_first(block, start, end, data, durable=durable)
                if not file_offset:
                    return durable
            # If the metadata needs a flush, that covers the data too.
            durable = durable and self._metadata_is_durable(*extent)
            if durable or not self._file_write_now(file_offset + start, data):
                await self.file.write(file_offset + start, data, durable=durable)
            return durable

    async def _reads_zero(self, block: int, start: int, end: int) -> bool:
        """Return whether the range is unallocated and known to read as zeroes."""
        pieces = await self._known_pieces(block, start, end)
        return all(piece.source is Source.ZEROES for piece in pieces)

    async def _require_writing(self) -> None:
        """Call `_begin_writing` if that is still necessary. Raises StorageError (READ_ONLY)."""
        self._require_writable()
        if not self._writes_now:
            await uninterrupted(self._begin_writing())

    def _require_writable(self) -> None:
        if self.capabilities.read_only:
            raise StorageError(StorageFault.READ_ONLY, f"{self.file.name}: opened read-only")

    # Copying

    async def share(
        self, offset_bytes: int, length_bytes: int, destination: BackingStore, at_bytes: int
    ) -> int:
        shared = 0
        for block, start, end, _ in self._split(offset_bytes, length_bytes):
            pieces = await self._known_pieces(block, start, end)
            with self.in_use.using(block):
                for piece in pieces:
                    wanted, to = piece.length_bytes, at_bytes + shared
                    if piece.source is Source.FILE:
                        done = await self.file.send(piece.at_bytes, wanted, destination, to)
                    elif piece.source is Source.PARENT:
                        offset = offset_bytes + shared
                        done = await share_parent(self.parent, offset, wanted, destination, to)
                    else:
                        done = 0
                    shared += done
                    if done < wanted:
                        return shared
        return shared

    async def receive(self, fd: int, from_bytes: int, offset_bytes: int, length_bytes: int) -> int:
        await self._require_writing()
        received = 0
        for block, start, end, first in self._split(offset_bytes, length_bytes):
            with self.in_use.using(block):
                file_offset = self.table[block]
                if file_offset <= 0:
                    file_offset = await uninterrupted(self._prepare(block, start, end))
                done = await self.file.receive(
                    fd, from_bytes + first, file_offset + start, end - start
                )
            received += done
            if done < end - start:
                break
        return received

    # Zeroing

    async def deallocate(self, offset_bytes: int, length_bytes: int) -> None:
        await self._zero(offset_bytes, length_bytes, keep=False)

    async def write_zeroes(self, offset_bytes: int, length_bytes: int) -> None:
        await self._zero(offset_bytes, length_bytes, keep=True)

    async def _zero(self, offset_bytes: int, length_bytes: int, *, keep: bool) -> None:
        """Make the range read as zeroes. With `keep`, allocated space stays allocated."""
        await self._require_writing()
        position, end = offset_bytes, offset_bytes + length_bytes
        while position < end:
            whole: list[int] = []
            for _ in range(BLOCKS_PER_SLICE):
                if position < end:
                    position = await self._zero_next(position, end, whole, keep=keep)
            if whole:
                await uninterrupted(self._discard(whole))
            await asyncio.sleep(0)

    async def _zero_next(self, position: int, end: int, whole: list[int], *, keep: bool) -> int:
        """Zero the next part of the range and return its end.

        A block that can be discarded as a whole is only added to `whole`.
        """
        if (empty_end := await self._empty_until(position, end)) > position:
            return empty_end
        block, start = position >> self._shift, position & self._mask
        stop = min(self.block_bytes, start + end - position)
        if not await self._reads_zero(block, start, stop):
            if self._is_whole(block, start, stop) and not (keep and self.table[block] > 0):
                whole.append(block)
            else:
                await self._zero_part(block, start, stop, keep=keep)
        return position + stop - start

    async def _empty_until(self, position: int, end: int) -> int:
        """Return the end of the unallocated blocks at `position` that read as zeroes."""
        block = position >> self._shift
        blocks = self._run_without_space(block)
        if not blocks:
            return position
        stop = min((block + blocks) << self._shift, end)
        if self.parent is None:
            return stop
        zeroes_end = position + await parent_zeroes(self.parent, position, stop - position)
        return stop if zeroes_end == stop else zeroes_end & ~self._mask

    def _is_whole(self, block: int, start: int, end: int) -> bool:
        """Return whether [start, end) covers the whole block, as far as it is within the disk."""
        return not start and (
            end == self.block_bytes or (block << self._shift) + end >= self.size_bytes
        )

    async def _zero_part(self, block: int, start: int, end: int, *, keep: bool) -> None:
        with self.in_use.using(block):
            file_offset = self.table[block]
            if file_offset <= 0:
                file_offset = await uninterrupted(
                    self._prepare(block, start, end, becomes_zero=True)
                )
            zero = self.file.zero if keep else self.punch
            await zero(file_offset + start, end - start)

    async def punch(self, file_offset: int, length_bytes: int) -> None:
        """Make a range of the file read as zeroes, as cheaply as its file system allows."""
        if self.has_holes:
            await self.file.punch(file_offset, length_bytes)
        else:
            await erase(self.file, file_offset, length_bytes)

    async def anchor(self, offset_bytes: int, length_bytes: int) -> None:
        if self.parent is not None:  # otherwise its data would be copied and then zeroed
            await self._zero(offset_bytes, length_bytes, keep=True)
        await self._require_writing()
        for block, start, end, _ in self._split(offset_bytes, length_bytes):
            await self._zero_part(block, start, end, keep=True)
            await asyncio.sleep(0)

    # Extents

    async def extents(self, offset_bytes: int, length_bytes: int, limit: int) -> list[Extent]:
        found: list[Extent] = []
        end, seen = offset_bytes + length_bytes, 0
        while offset_bytes < end and seen < _PIECES_MAX and len(found) <= limit:
            pieces = await self._pieces_of_blocks(offset_bytes, end)
            seen += len(pieces)
            for extent in await extents_of(pieces, offset_bytes, self.file, self.parent, limit):
                append(found, extent)
                offset_bytes = end_of(extent)
            await asyncio.sleep(0)
        return whole_blocks(found, self.capabilities.logical_block_bytes, end)[:limit]

    async def _pieces_of_blocks(self, offset_bytes: int, end_bytes: int) -> list[Piece]:
        """Return the pieces of the next batch of blocks, starting at the offset."""
        found: list[Piece] = []
        while offset_bytes < end_bytes and len(found) < BLOCKS_PER_SLICE:
            pieces = await self._next_pieces(offset_bytes, end_bytes)
            found += pieces
            offset_bytes += sum(piece.length_bytes for piece in pieces)
        return found

    async def _next_pieces(self, offset_bytes: int, end_bytes: int) -> list[Piece]:
        """Return the pieces of the block at the offset, or one piece for an unallocated run."""
        block, start = offset_bytes >> self._shift, offset_bytes & self._mask
        if (count := self._run_without_space(block)) > 1:
            length = min((block + count) << self._shift, end_bytes) - offset_bytes
            return [Piece(length, Source.ZEROES if self.parent is None else Source.PARENT)]
        stop = min(self.block_bytes, end_bytes - (block << self._shift))
        return await self._known_pieces(block, start, stop)

    async def own_runs(
        self, start_bytes: int, end_bytes: int
    ) -> AsyncIterator[tuple[int, int, Source]]:
        """Yield (offset, length, FILE or ZEROES) for the runs that do not come from the parent."""
        async for offset, piece in self.own_pieces(start_bytes, end_bytes):
            yield offset, piece.length_bytes, piece.source

    async def own_pieces(self, offset: int, end_bytes: int) -> AsyncIterator[tuple[int, Piece]]:
        """Like `own_runs`, with the positions in the file. The image must not be in use."""
        while offset < end_bytes:
            for piece in await self._next_pieces(offset, end_bytes):
                if piece.source is not Source.PARENT:
                    yield offset, piece
                offset += piece.length_bytes

    # The file

    async def available_bytes(self) -> int | None:
        return await self.file.available_bytes()

    async def close(self) -> None:
        if self._closed:
            return
        self._closed = True
        try:
            await self._finish()
        finally:
            try:
                await self.file.close()
            finally:
                if self.parent is not None:
                    await self.parent.close()

    def close_blocking(self) -> None:
        self.file.close_blocking()
        if self.parent is not None:
            self.parent.close_blocking()


async def uninterrupted(work: Awaitable[T]) -> T:
    """Wait for the work to end, and only then raise a cancellation of this task."""
    task = asyncio.ensure_future(work)
    cancelled: asyncio.CancelledError | None = None
    while not task.done():
        try:
            await asyncio.wait((task,))
        except asyncio.CancelledError as error:
            cancelled = error
    if cancelled is not None:
        task.exception()  # retrieved, so that asyncio does not log it
        raise cancelled
    return task.result()
