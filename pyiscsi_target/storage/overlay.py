"""A disk whose changes are discarded on exit (`discard_on_exit`).

Changes go to a temporary file. The underlying image can have any format, and is opened
read-only so that several overlays can share it. Nothing is ever flushed, because nothing has to
outlive the process.
"""

from collections.abc import Sequence
from dataclasses import replace

from ..util.rounding import div_round_up
from .base import BackingStore, Buffer, OnComplete, OpenFile
from .blocks.image import BlockImage
from .blocks.image_file import ImageFile
from .blocks.layout import Piece, Source
from .blocks.parent import parent_is_zero
from .blocks.table import BlockTable

BLOCK_BYTES = 64 * 1024
ABSENT, ZEROED = -1, -2  # table values: the block comes from the image, or is all zeroes
_ALIGNMENT_BYTES = 4096


class OverlayStore(BlockImage):
    """Stores all changes to `image` in `file`, which starts empty. Owns both.

    Raises StorageError.
    """

    def __init__(self, image: BackingStore, file: ImageFile) -> None:
        capabilities = replace(
            image.capabilities,
            read_only=False,
            volatile=True,
            deallocate_granularity_bytes=_ALIGNMENT_BYTES,
            stays_thick=False,
            anchors=file.anchors,
        )
        block_count = div_round_up(image.size_bytes, BLOCK_BYTES)
        file.set_size_blocking(_file_offset(block_count))
        table = BlockTable(block_count, ABSENT)
        super().__init__(file, image.size_bytes, BLOCK_BYTES, capabilities, table, image)
        self._discarded: set[int] = set()  # blocks whose old data is still in the file
        self._writes_now = True

    def open_files(self) -> list[OpenFile]:
        return super().open_files()[1:]  # omit the temporary file, which reopening would not need

    def _pieces(self, block: int, start: int, end: int) -> list[Piece]:
        state = self.table[block]
        if state > 0:
            return [Piece(end - start, Source.FILE, state + start)]
        return [Piece(end - start, Source.ZEROES if state == ZEROED else Source.PARENT)]

    async def _load(self, block: int) -> None:
        raise AssertionError("all blocks are always known")

    def _run_without_space(self, block: int) -> int:
        return self.table.filler_run(block)

    async def _prepare(
        self, block: int, start: int, end: int, *, becomes_zero: bool = False
    ) -> int:
        async with self.changing:
            await self._empty(block)
            if self.table[block] == ABSENT and not self._is_whole(block, start, end):
                await self._copy_from_image(block)
            self.table[block] = _file_offset(block)
            return _file_offset(block)

    async def _empty(self, block: int) -> None:
        """Remove old data of a discarded block from the file."""
        if block in self._discarded:
            await self.file.punch(_file_offset(block), BLOCK_BYTES)
            self._discarded.discard(block)

    async def _copy_from_image(self, block: int) -> None:
        offset = block * BLOCK_BYTES
        length = min(BLOCK_BYTES, self.size_bytes - offset)
        if not await parent_is_zero(self.parent, offset, length):
            data = bytearray(length)
            await self.owners.read(offset, memoryview(data))
            await self.file.write(_file_offset(block), (data,))

    async def _discard(self, blocks: Sequence[int]) -> None:
        async with self.changing:
            there = [block for block in blocks if self.table[block] > 0]
            self._discarded.update(there)
            for block in blocks:
                self.table[block] = ZEROED
        await self.in_use.wait(there)
        async with self.changing:
            for block in there:
                # If a request still uses the block, the block's next write removes its old data.
                if block not in self.in_use:
                    await self._empty(block)

    def submit_write(
        self,
        offset_bytes: int,
        data: Sequence[Buffer],
        durable: bool,
        on_complete: OnComplete,
        token: object,
    ) -> bool:
        return super().submit_write(offset_bytes, data, False, on_complete, token)

    async def write(
        self, offset_bytes: int, data: Sequence[Buffer], *, durable: bool = False
    ) -> None:
        await super().write(offset_bytes, data)

    async def flush(self) -> None:
        pass


def _file_offset(block: int) -> int:
    """Return the block's file offset. The first block is unused, because 0 is not valid."""
    return (block + 1) * BLOCK_BYTES
