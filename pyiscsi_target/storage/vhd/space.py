"""Space for new blocks in a VHD file, and the footer that always follows the last block.

A VHD has no log, so write ordering must keep it consistent. A slot for a block is handed out only
when the file's length, the footer and the slot's zeroes are on the medium. The new block's bitmap
and BAT entry may then reach the medium in any order. Slots are prepared in batches (holes of 64 MiB
at first, up to 1 GiB) that share one flush, and unused ones are truncated on close. A new block
overwrites the old footer; if the power fails before the new one is durable, the copy at the start
of the file is used.
"""

import asyncio

from ...util.rounding import round_up
from ..base import StorageError, StorageFault
from ..blocks.image_file import ImageFile
from .format import FOOTER_BYTES, SECTOR, UNUSED, Footer
from .layout import aligned_offset

FIRST_BATCH_BYTES = 64 << 20
LARGEST_BATCH_BYTES = 1 << 30  # the most space that is prepared at a time, as holes


class Space:
    """The block slots of a file whose footer is at `end_bytes`.

    A slot is identified by the offset of its data (`offset`), which its bitmap precedes. `free`
    lists unused slots, which may contain anything. `missing` is the number of unallocated blocks.
    """

    def __init__(
        self,
        file: ImageFile,
        footer: Footer,
        end_bytes: int,
        *,
        block_bytes: int,
        bitmap_bytes: int,
        free: list[int],
        missing: int,
    ) -> None:
        self.footer = footer
        self._file = file
        self._end_bytes = end_bytes
        self._block_bytes = block_bytes
        self._bitmap_bytes = bitmap_bytes
        self._free = free
        self._missing = missing
        self._ready: list[int] = []
        self._batch = max(1, FIRST_BATCH_BYTES // block_bytes)
        self._lock = asyncio.Lock()
        self._refilling: asyncio.Task[None] | None = None

    async def take(self) -> int:
        """Return the offset of a slot that is durably zeroed. Raises StorageError."""
        while not self._ready:
            self._refill_soon()
            assert self._refilling is not None
            await asyncio.shield(self._refilling)
        self._missing -= 1
        offset = self._ready.pop()
        if len(self._ready) < min(self._batch // 2, self._missing):
            self._refill_soon()
        return offset

    def free(self, offset: int) -> None:
        """Free a slot that is no longer referenced, read or written."""
        self._missing += 1
        self._free.append(offset)

    def unused(self) -> tuple[list[int], int]:
        """Return the free slots and the number of unallocated blocks, for reopening the file."""
        slots = self._free + self._ready
        return [at for at in slots if at + self._block_bytes <= self._end_bytes], self._missing

    def drain(self) -> list[int]:
        """Remove and return all unused slots."""
        offsets = self._free + self._ready
        self._free, self._ready = [], []
        return offsets

    async def replace_footer(self, footer: Footer) -> None:
        """Write the footer and its copy durably. Raises StorageError."""
        async with self._lock:
            await self._replace(footer)

    async def _replace(self, footer: Footer) -> None:
        """Write the two footers in sequence, so that one is always intact."""
        for offset in (self._end_bytes, 0):
            await self._file.write(offset, (footer.pack(),))
            await self._file.flush()
        self.footer = footer

    async def insert(self, structure: bytes) -> int:
        """Write whole sectors durably after the last block, and return their offset.

        Raises StorageError.
        """
        async with self._lock:
            # Other tools' files may end partway through a sector.
            at = round_up(self._end_bytes, SECTOR)
            end = at + len(structure)
            await self._file.set_size(end + FOOTER_BYTES)
            await self._file.write(end, (self.footer.pack(),))
            await self._file.write(at, (structure,))
            await self._file.flush()
            self._end_bytes = end
            return at

    async def resize(self, footer: Footer, missing: int) -> None:
        """Write the footers of the resized disk, which has `missing` unallocated blocks.

        Raises StorageError.
        """
        async with self._lock:
            await self._replace(footer)
            self._missing = missing

    async def wait(self) -> None:
        """Wait until no slots are being prepared."""
        if self._refilling is not None:
            await asyncio.wait((self._refilling,))

    async def close(self, used_end_bytes: int) -> None:
        """Truncate unused space at the end of the file. Raises StorageError."""
        await self.wait()
        async with self._lock:
            end = min(used_end_bytes, self._end_bytes)
            if end + FOOTER_BYTES == self._file.size_bytes:
                return
            try:
                await self._file.write(end, (self.footer.pack(),))
            except StorageError as error:
                if error.fault is StorageFault.OUT_OF_SPACE:
                    return  # the file stays longer than necessary
                raise
            await self._file.flush()
            await self._file.set_size(end + FOOTER_BYTES)
            self._end_bytes = end

    # Preparing slots

    def _refill_soon(self) -> None:
        if self._refilling is None or self._refilling.done():
            self._refilling = asyncio.ensure_future(self._refill())
            self._refilling.add_done_callback(_forget_failure)

    async def _refill(self) -> None:
        async with self._lock:
            count = max(1, min(self._batch, self._missing - len(self._ready)))
            try:
                offsets = await self._make_ready(count)
            except StorageError as error:
                if error.fault is not StorageFault.OUT_OF_SPACE or count == 1:
                    raise
                self._batch = 1  # retry with a single block, for which there may still be room
                offsets = await self._make_ready(1)
            else:
                largest = max(1, LARGEST_BATCH_BYTES // self._block_bytes)
                self._batch = min(self._batch * 2, largest)
            self._ready[:0] = reversed(offsets)
        if not self._ready:
            message = f"{self._file.name}: block tables reach no further than 2 TiB into the file"
            raise StorageError(StorageFault.OUT_OF_SPACE, message)

    async def _make_ready(self, count: int) -> list[int]:
        """Return up to `count` slots that are durably zeroed."""
        reused = [self._free.pop() for _ in range(min(count, len(self._free)))]
        try:
            for offset in reused:
                length = self._bitmap_bytes + self._block_bytes
                await self._file.punch(offset - self._bitmap_bytes, length)
            grown = await self._grow(count - len(reused))
            await self._file.flush()
        except BaseException:
            self._free += reused
            raise
        return [*reused, *grown]

    async def _grow(self, count: int) -> list[int]:
        """Append up to `count` slots to the file, followed by the footer."""
        offsets: list[int] = []
        end = self._end_bytes
        for _ in range(count):
            offset = aligned_offset(end, self._bitmap_bytes)
            if offset // SECTOR >= UNUSED:
                break
            offsets.append(offset)
            end = offset + self._block_bytes
        if offsets:
            await self._file.set_size(end + FOOTER_BYTES)
            await self._file.write(end, (self.footer.pack(),))
            # Erase the old footer. If the power fails before the new one is on the medium, the copy
            # at the start of the file is used.
            await self._file.write(self._end_bytes, (bytes(FOOTER_BYTES),))
            self._end_bytes = end
        return offsets


def _forget_failure(task: asyncio.Task[None]) -> None:
    """Retrieve the error so that asyncio does not log it. Callers of `take` receive it."""
    if not task.cancelled():
        task.exception()
