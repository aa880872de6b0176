"""Copying one open disk to another while preserving holes, and verifying the copy."""

from collections.abc import Callable, Iterator

from ...util.memory import page_aligned
from ..base import BackingStore, StorageError, StorageFault
from ..blocks.buffers import all_zero, same
from ..blocks.content import CHUNK_BYTES, data_chunks, read_into

_GRAIN_BYTES = 64 << 10  # the shortest run of zeroes that becomes a hole

Progress = Callable[[int], None]
"""Called with the number of bytes processed so far."""


async def copy_disk(source: BackingStore, target: BackingStore, progress: Progress) -> None:
    """Copy everything that is not zero, and flush. Raises StorageError.

    `target` must be large enough, and hold only zeroes.
    """
    buffer = page_aligned(CHUNK_BYTES)
    unit = target.capabilities.logical_block_bytes
    async for offset, length in data_chunks(source, 0, source.size_bytes):
        progress(offset)
        data = buffer[:length]
        await read_into(source, offset, data)
        for start, end in _data_in(data):
            rest = -end % unit  # a raw file may end within a block
            pieces = (data[start:end], bytes(rest)) if rest else (data[start:end],)
            if not target.write_now(offset + start, pieces):
                await target.write(offset + start, pieces)
    await target.flush()
    progress(source.size_bytes)


def _data_in(data: memoryview) -> Iterator[tuple[int, int]]:
    """Yield (start, end) of each run that contains data."""
    start = 0
    for at in range(0, len(data), _GRAIN_BYTES):
        if all_zero((data[at : at + _GRAIN_BYTES],)):
            if start < at:
                yield start, at
            start = at + _GRAIN_BYTES
    if start < len(data):
        yield start, len(data)


async def verify_copy(source: BackingStore, target: BackingStore, progress: Progress) -> None:
    """Compare both disks wherever one of them has data. Raises StorageError (MEDIUM)."""
    buffers = page_aligned(CHUNK_BYTES), page_aligned(CHUNK_BYTES)
    for store in (source, target):
        async for offset, length in data_chunks(store, 0, source.size_bytes):
            progress(offset if store is source else source.size_bytes)
            left, right = buffers[0][:length], buffers[1][:length]
            await read_into(source, offset, left)
            await read_into(target, offset, right)
            if not same(left, right):
                message = f"the copy differs from the source in the {length} bytes at {offset}"
                raise StorageError(StorageFault.MEDIUM, message, offset)
    progress(source.size_bytes)
