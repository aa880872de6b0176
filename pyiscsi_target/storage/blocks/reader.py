"""The read path of all block-based image formats. `image` adds the write path.

Requests are split at block boundaries. Whatever is not in the file reads as zeroes or comes from
the parent. A read of an allocated block costs one table lookup and one call on the file.
"""

from abc import abstractmethod
from collections.abc import AsyncIterator, Iterator

from ..base import (
    BackingStore,
    Capabilities,
    Extent,
    FlushFailed,
    OnComplete,
    OpenFile,
    RouteInUse,
    StorageFault,
    whole_blocks,
)
from .buffers import fill_zeroes
from .extent_search import find_extents
from .fragmented_read import UNBATCHED_BYTES_MAX, read_fragmented
from .image_file import ImageFile
from .in_use import BlocksInUse
from .layout import Layer, Piece, Source, own_sectors_of
from .owners import OwnerMap
from .parent import share_parent
from .table import PAGE_MASK, PAGE_SHIFT, BlockTable


class BlockReader(Layer):
    """Locates and reads the data of a disk in `file`. `block_bytes` is a power of two."""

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
        self.block_bytes = block_bytes
        self.table = table
        self.in_use = BlocksInUse(file.drain)
        self._shift = block_bytes.bit_length() - 1
        self._mask = block_bytes - 1
        # These are cached because every request needs them.
        self._pages = table.pages
        self._file_read_now = file.read_now

    def open_files(self) -> list[OpenFile]:
        parents = [] if self.parent is None else self.parent.open_files()
        return [self.file.opened, *parents]

    def describe_route(self) -> RouteInUse:
        return self.file.describe_route()

    # Methods that a format implements

    @abstractmethod
    def _pieces(self, block: int, start: int, end: int) -> list[Piece] | None:
        """Return the sources of bytes [start, end) of the block, or None if it needs `_load`."""

    def _own_sectors(self, block: int, start: int, end: int) -> int | None:
        """Return a bit mask of the sectors in [start, end) of the block that are not inherited."""
        pieces, size = self._pieces(block, start, end), self.capabilities.logical_block_bytes
        return None if pieces is None else own_sectors_of(pieces, size)

    @abstractmethod
    async def _load(self, block: int) -> None:
        """Load the metadata that `_pieces` needs for the block. Raises StorageError."""

    def _run_without_space(self, block: int) -> int:
        """Return how many blocks, starting at this one, are known to be unallocated."""
        return 0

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
        """Return the sources of bytes [start, end) of the block, loading metadata if needed.

        Raises StorageError.
        """
        while (pieces := self._pieces(block, start, end)) is None:
            self.loads += 1
            await self._load(block)
        return pieces

    # The chain of parents

    def own_sectors(self, offset_bytes: int, length_bytes: int) -> int | None:
        sectors = 0
        for block, start, end, first in self._split(offset_bytes, length_bytes):
            if (part := self._own_sectors(block, start, end)) is None:
                return None
            sectors |= part << first // self.capabilities.logical_block_bytes
        return sectors

    def file_offset_of(self, offset_bytes: int) -> int:
        block, start = offset_bytes >> self._shift, offset_bytes & self._mask
        pieces = self._pieces(block, start, start + self.capabilities.logical_block_bytes)
        # `own_sectors` has just used this metadata, so it can be unavailable only after a failed
        # flush. The page cache may then have dropped the sector.
        if pieces is None:
            raise FlushFailed(StorageFault.MEDIUM, f"{self.file.name}: a flush has failed")
        return pieces[0].at_bytes

    async def load(self, offset_bytes: int, length_bytes: int) -> None:
        length_bytes = min(length_bytes, self.size_bytes - offset_bytes)
        for block, start, end, _ in self._split(offset_bytes, length_bytes):
            if self._own_sectors(block, start, end) is None:
                await self._load(block)

    # Reading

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

    def _is_fragmented(self, block: int, start: int, end: int) -> bool:
        """Return whether only a part of the block's bytes [start, end) is inherited."""
        if self.parent is None:
            return False
        own = self._own_sectors(block, start, end) or 0
        return 0 < own.bit_count() * self.capabilities.logical_block_bytes < end - start

    def _read_block_now(self, block: int, start: int, into: memoryview) -> bool:
        if len(into) > UNBATCHED_BYTES_MAX and self._is_fragmented(block, start, start + len(into)):
            return False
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
        """Return the file offset of [start, end) in a partially present block.

        Returns 0 unless the metadata is loaded and the whole range is one piece of the file.
        """
        pieces = self._pieces(block, start, end) if end <= self.block_bytes else None
        if pieces is None or len(pieces) != 1 or pieces[0].source is not Source.FILE:
            return 0
        return pieces[0].at_bytes

    def _is_contiguous(self, block: int, file_offset: int, length_bytes: int) -> bool:
        """Return whether the first `length_bytes` from `block` on are contiguous in the file."""
        return all(
            self.table[block + index] == file_offset + (index << self._shift)
            for index in range(1, -(-length_bytes >> self._shift))
        )

    async def read(self, offset_bytes: int, into: memoryview) -> None:
        for block, start, end, first in self._split(offset_bytes, len(into)):
            await self._read_block(block, start, into[first : first + end - start])

    async def _read_block(self, block: int, start: int, into: memoryview) -> None:
        pieces = await self._known_pieces(block, start, start + len(into))
        offset = (block << self._shift) + start
        if len(into) > UNBATCHED_BYTES_MAX and len(pieces) > 1 and self.parent is not None:
            await read_fragmented(self, offset, into)
            return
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

    # Extents

    async def extents(self, offset_bytes: int, length_bytes: int, limit: int) -> list[Extent]:
        end = offset_bytes + length_bytes
        found = await find_extents(self, offset_bytes, end, limit)
        return whole_blocks(found, self.capabilities.logical_block_bytes, end)[:limit]

    async def next_pieces(self, offset_bytes: int, end_bytes: int) -> list[Piece]:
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
        """Yield (offset, piece) for the pieces that do not come from the parent.

        The image must not be in use, because the pieces contain positions in its file.
        """
        while offset < end_bytes:
            for piece in await self.next_pieces(offset, end_bytes):
                if piece.source is not Source.PARENT:
                    yield offset, piece
                offset += piece.length_bytes
