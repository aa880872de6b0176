"""The filter through which backups see every change to a disk."""

from collections.abc import Sequence

from .base import BackingStore, Buffer, OnComplete
from .copy_before_write import CopyBeforeWrite
from .dirty_bitmap import BLOCK_CHUNKS, DirtyBitmap
from .filters import FilterStore

_CHUNK_BITS = tuple(1 << chunk for chunk in range(BLOCK_CHUNKS))


class TrackingStore(FilterStore):
    """Marks every change in `changes`, and lets a running backup `copy` the old content first.

    A range is marked before it is changed, because a write that fails may change it as well.
    """

    def __init__(self, inner: BackingStore) -> None:
        super().__init__(inner)
        self.changes = DirtyBitmap()
        self.copy: CopyBeforeWrite | None = None
        self.was_resized = False

    def write_now(self, offset_bytes: int, data: Sequence[Buffer]) -> bool:
        # The literals repeat CHUNK_BYTES, BLOCK_CHUNKS and PAGE_BLOCKS of `dirty_bitmap`.
        chunk = offset_bytes >> 14
        if (
            len(data) == 1
            and ((offset_bytes + len(data[0]) - 1) >> 14) == chunk
            and self.copy is None
        ):
            # `DirtyBitmap.mark` for one chunk, inlined because this is the fast path
            self.changes.pages[chunk >> 18][chunk >> 6 & 0xFFF] |= _CHUNK_BITS[chunk & 63]
            return self.inner.write_now(offset_bytes, data)
        length = sum(map(len, data))
        self.changes.mark(offset_bytes, length)
        if self.copy is not None and not self.copy.save_now(offset_bytes, length):
            return False
        return self.inner.write_now(offset_bytes, data)

    def submit_read(
        self, offset_bytes: int, length_bytes: int, on_complete: OnComplete, token: object
    ) -> bool:
        return self.inner.submit_read(offset_bytes, length_bytes, on_complete, token)

    def submit_write(
        self,
        offset_bytes: int,
        data: Sequence[Buffer],
        durable: bool,
        on_complete: OnComplete,
        token: object,
    ) -> bool:
        length = sum(map(len, data))
        self.changes.mark(offset_bytes, length)
        if self.copy is not None and not self.copy.save_now(offset_bytes, length):
            return False
        return self.inner.submit_write(offset_bytes, data, durable, on_complete, token)

    async def write(
        self, offset_bytes: int, data: Sequence[Buffer], *, durable: bool = False
    ) -> None:
        await self._before(offset_bytes, sum(map(len, data)))
        await self.inner.write(offset_bytes, data, durable=durable)

    async def deallocate(self, offset_bytes: int, length_bytes: int) -> None:
        await self._before(offset_bytes, length_bytes, zeroing=True)
        await self.inner.deallocate(offset_bytes, length_bytes)

    async def write_zeroes(self, offset_bytes: int, length_bytes: int) -> None:
        await self._before(offset_bytes, length_bytes, zeroing=True)
        await self.inner.write_zeroes(offset_bytes, length_bytes)

    async def anchor(self, offset_bytes: int, length_bytes: int) -> None:
        await self._before(offset_bytes, length_bytes, zeroing=True)
        await self.inner.anchor(offset_bytes, length_bytes)

    async def share(
        self, offset_bytes: int, length_bytes: int, destination: BackingStore, at_bytes: int
    ) -> int:
        return await self.inner.share(offset_bytes, length_bytes, destination, at_bytes)

    async def receive(self, fd: int, from_bytes: int, offset_bytes: int, length_bytes: int) -> int:
        await self._before(offset_bytes, length_bytes)
        return await self.inner.receive(fd, from_bytes, offset_bytes, length_bytes)

    async def resize(self, size_bytes: int) -> None:
        self.was_resized = True
        await super().resize(size_bytes)

    async def _before(self, offset_bytes: int, length_bytes: int, *, zeroing: bool = False) -> None:
        self.changes.mark(offset_bytes, length_bytes)
        if self.copy is not None:
            await self.copy.save(offset_bytes, length_bytes, zeroing=zeroing)
