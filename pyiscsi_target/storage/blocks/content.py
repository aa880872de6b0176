"""Finds and reads the data of any store, for tools that process a whole disk."""

from collections import deque
from collections.abc import AsyncIterator

from ...util.memory import page_aligned
from ..base import BackingStore, Extent, Provisioning, StorageError, StorageFault, end_of
from .buffers import first_nonzero

CHUNK_BYTES = 1 << 20
_EXTENTS = 1024  # the most extents to request in one query
# `ExtentCursor` requests fewer extents, because its caller may skip most of them.
_CURSOR_EXTENTS = 16


class ExtentCursor:
    """Looks up the extents at ascending offsets, without searching any range twice.

    Results are cached, so an extent may show an earlier state, but none from before the cursor was
    created.
    """

    def __init__(self) -> None:
        self._ahead: deque[Extent] = deque()

    async def extent_at(self, store: BackingStore, offset_bytes: int, end_bytes: int) -> Extent:
        """Return the range's first extent, which may end before the range. Raises StorageError."""
        while self._ahead and end_of(self._ahead[0]) <= offset_bytes:
            self._ahead.popleft()
        if not self._ahead or self._ahead[0].offset_bytes > offset_bytes:
            found = await store.extents(offset_bytes, end_bytes - offset_bytes, _CURSOR_EXTENTS)
            self._ahead = deque(found)
        extent = self._ahead[0]
        return Extent(offset_bytes, min(end_of(extent), end_bytes) - offset_bytes, extent.state)


async def data_chunks(
    store: BackingStore, start_bytes: int, end_bytes: int
) -> AsyncIterator[tuple[int, int]]:
    """Yield (offset, length) of mapped ranges, at most `CHUNK_BYTES` each. Raises StorageError."""
    position = start_bytes
    while position < end_bytes:
        for extent in await store.extents(position, end_bytes - position, _EXTENTS):
            position = extent.offset_bytes + extent.length_bytes
            if extent.state is Provisioning.MAPPED:
                for offset in range(extent.offset_bytes, position, CHUNK_BYTES):
                    yield offset, min(CHUNK_BYTES, position - offset)


async def read_into(store: BackingStore, offset_bytes: int, into: memoryview) -> None:
    """Fill all of `into`. Raises StorageError."""
    if not store.read_now(offset_bytes, into):
        await store.read(offset_bytes, into)


async def first_data(store: BackingStore, start_bytes: int, end_bytes: int) -> int | None:
    """Return the offset of the first nonzero byte in the range, or None. Raises StorageError."""
    buffer = page_aligned(CHUNK_BYTES)
    async for offset, length in data_chunks(store, start_bytes, end_bytes):
        into = buffer[:length]
        await read_into(store, offset, into)
        if (at := first_nonzero(into)) is not None:
            return offset + at
    return None


async def require_no_data(store: BackingStore, name: str, start_bytes: int, end_bytes: int) -> None:
    """Raise StorageError (INVALID) if there is data in a range that a smaller disk would lose."""
    at = await first_data(store, start_bytes, end_bytes)
    if at is not None:
        message = (
            f"{name}: holds data at byte {at}, so it cannot shrink; first shrink the partition, and"
            " discard or zero the freed space. A GPT disk can never shrink, because its backup"
            " partition table is at the end, so copy its files to a smaller disk instead"
        )
        raise StorageError(StorageFault.INVALID, message, at)
