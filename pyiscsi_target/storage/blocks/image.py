"""The write path of all block-based image formats. `reader` has the read path.

A format allocates a block before the first write to it. A write to an allocated block costs one
table lookup and one call on the file. Operations on many blocks, such as UNMAP, skip whole runs of
unallocated blocks, and yield to other tasks after every 256 blocks.

The format alone decides where its metadata is stored, and in which order it reaches the medium.
"""

import asyncio
from abc import abstractmethod
from collections.abc import Sequence

from ...util.tasks import uninterrupted
from ..base import (
    BackingStore,
    Buffer,
    Capabilities,
    OnComplete,
    StorageError,
    StorageFault,
)
from .buffers import all_zero, slice_buffers
from .content import ExtentCursor
from .image_file import ImageFile, erase
from .layout import Source
from .parent import parent_zeroes
from .reader import BlockReader
from .table import PAGE_MASK, PAGE_SHIFT, BlockTable

BLOCKS_PER_SLICE = 256  # how many blocks are processed before other tasks may run


class BlockImage(BlockReader):
    """A disk that is stored in blocks, which are allocated when they are written.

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
        super().__init__(file, size_bytes, block_bytes, capabilities, table, parent)
        self.has_holes = capabilities.deallocate_granularity_bytes < block_bytes
        self.changing = asyncio.Lock()
        self._writes_now = False  # whether the format allows writes in place yet
        self._closed = False
        self._file_write_now = file.write_now

    # Methods that a format implements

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
        """Handle a write to a block that has no offset in the table yet.

        Either prepare the range and return the block's file offset, as `_prepare` does, or also
        write `data`, durably if required, and return 0. A cancellation must be delayed until
        nothing uses `data` any more.
        """
        return await uninterrupted(self._prepare(block, start, end))

    def _write_first_now(
        self, offset_bytes: int, length_bytes: int, data: Sequence[Buffer]
    ) -> bool:
        """Try to write, without blocking, a range that cannot be overwritten in place."""
        return False

    def _submit_first_write(
        self,
        offset_bytes: int,
        length_bytes: int,
        data: Sequence[Buffer],
        on_complete: OnComplete,
        token: object,
    ) -> bool:
        """Try to submit a write-back write to a range that cannot be overwritten in place."""
        return False

    def _writable_in_partial_block(self, block: int, start: int, end: int) -> int:
        """Return the file offset for overwriting a range of a partially present block, or 0."""
        return self._position_in_partial_block(block, start, end)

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

    # Writing

    def write_now(self, offset_bytes: int, data: Sequence[Buffer]) -> bool:
        length_bytes = len(data[0]) if len(data) == 1 else sum(map(len, data))
        position = self._writable_position(offset_bytes, length_bytes)
        if position:
            return self._file_write_now(position, data)
        return self._write_first_now(offset_bytes, length_bytes, data)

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
        if not (position or durable):
            return self._submit_first_write(offset_bytes, length_bytes, data, on_complete, token)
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
        return self._writable_in_partial_block(block, start, end)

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
        # Mark the block as in use before looking it up, so that its space cannot be freed in
        # between.
        with self.in_use.using(block):
            file_offset = self.table[block]
            if file_offset <= 0:
                if all_zero(data) and await self._reads_zero(block, start, end):
                    return self._metadata_is_durable(*extent)
                file_offset = await self._write_first(block, start, end, data, durable=durable)
                if not file_offset:
                    return durable
            # A durable write needs durable metadata too. If that is not durable yet, write normally
            # and return False, because the caller's flush then covers both.
            durable = durable and self._metadata_is_durable(*extent)
            if durable or not self._file_write_now(file_offset + start, data):
                await self.file.write(file_offset + start, data, durable=durable)
            return durable

    async def _reads_zero(self, block: int, start: int, end: int) -> bool:
        """Return whether the range is unallocated and known to read as zeroes."""
        pieces = await self._known_pieces(block, start, end)
        return all(piece.source is Source.ZEROES for piece in pieces)

    async def _require_writing(self) -> None:
        """Prepare the image for its first write, unless that is done.

        Raises StorageError (READ_ONLY).
        """
        self._require_writable()
        if not self._writes_now:
            await uninterrupted(self._begin_writing())

    def _require_writable(self) -> None:
        if self.capabilities.read_only:
            raise StorageError(StorageFault.READ_ONLY, f"{self.file.name}: opened read-only")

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
        in_parent = ExtentCursor()
        while position < end:
            whole: list[int] = []
            for _ in range(BLOCKS_PER_SLICE):
                if position < end:
                    position = await self._zero_next(position, end, whole, in_parent, keep=keep)
            if whole:
                await uninterrupted(self._discard(whole))
            await asyncio.sleep(0)

    async def _zero_next(
        self, position: int, end: int, whole: list[int], in_parent: ExtentCursor, *, keep: bool
    ) -> int:
        """Zero the next part of the range and return its end.

        A block that can be discarded as a whole is only added to `whole`.
        """
        if (empty_end := await self._empty_until(position, end, in_parent)) > position:
            return empty_end
        block, start = position >> self._shift, position & self._mask
        stop = min(self.block_bytes, start + end - position)
        if not await self._reads_zero(block, start, stop):
            if self._is_whole(block, start, stop) and not (keep and self.table[block] > 0):
                whole.append(block)
            else:
                await self._zero_part(block, start, stop, keep=keep)
        return position + stop - start

    async def _empty_until(self, position: int, end: int, in_parent: ExtentCursor) -> int:
        """Return the end of the unallocated blocks at `position` that read as zeroes."""
        block = position >> self._shift
        blocks = self._run_without_space(block)
        if not blocks:
            return position
        stop = min((block + blocks) << self._shift, end)
        if self.parent is None:
            return stop
        zero_bytes = await parent_zeroes(self.parent, position, stop - position, in_parent)
        zeroes_end = position + zero_bytes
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
        # In a child, zero the range first. Otherwise, allocating it would copy the parent's data
        # only for that data to be zeroed.
        if self.parent is not None:
            await self._zero(offset_bytes, length_bytes, keep=True)
        await self._require_writing()
        for block, start, end, _ in self._split(offset_bytes, length_bytes):
            await self._zero_part(block, start, end, keep=True)
            await asyncio.sleep(0)

    # The file

    @property
    def locked_fd(self) -> int | None:
        return self.file.locked_fd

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
