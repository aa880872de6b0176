"""Writes the data of new images while preserving holes, and copies and verifies disks."""

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

from ...util.memory import page_aligned
from ...util.progress import DiskProgress, Progress, split_progress
from ..base import BackingStore, ImageKind, StorageError, StorageFault
from ..blocks.buffers import all_zero, same
from ..blocks.content import CHUNK_BYTES, data_chunks, read_into
from ..blocks.image import BlockImage
from ..create import NewImage
from ..dirty_bitmap import CHUNK_BYTES as _GRAIN_BYTES  # the shortest run that becomes a hole
from ..flush_batch import COPY_FLUSH_S, FlushBatch
from ..open import open_image
from ..space import SpacePlan
from .inspect import estimate_data_bytes


class ImageWriter:
    """Writes data to a new store that holds only zeroes, checking the `space` plan if given."""

    def __init__(self, store: BackingStore, space: SpacePlan | None = None) -> None:
        self.store, self._space = store, space
        self._block = -1  # the block of a VHD or VHDX that was written last
        self._unflushed = FlushBatch(flush_s=COPY_FLUSH_S)

    async def write(self, offset_bytes: int, data: memoryview) -> list[tuple[int, int]]:
        """Write the nonzero runs of `data`, and return their (start, end). Raises StorageError."""
        store, runs = self.store, [*_data_in(data)]
        for start, end in runs:
            await self._take_space(offset_bytes + end - 1, end - start)
            # A raw source may end partway through a block, so pad the write with zeroes.
            rest = -end % store.capabilities.logical_block_bytes
            pieces = (data[start:end], bytes(rest)) if rest else (data[start:end],)
            if not store.write_now(offset_bytes + start, pieces):
                await store.write(offset_bytes + start, pieces)
            self._unflushed.add(offset_bytes + start, end - start)
        if self._unflushed.is_full:
            with self._unflushed.flushing():
                await store.flush()
        return runs

    async def _take_space(self, position: int, length_bytes: int) -> None:
        if self._space is None:
            return
        if isinstance(store := self.store, BlockImage) and not store.has_holes:
            # The first write to a block allocates all of it.
            previous, self._block = self._block, position // store.block_bytes
            length_bytes = store.block_bytes if self._block != previous else 0
        await self._space.take_async(length_bytes)


@asynccontextmanager
async def open_writer(file: Path, image: NewImage, space: SpacePlan) -> AsyncIterator[ImageWriter]:
    """Open the file that `new_image` has yielded, and flush it afterwards. Raises StorageError."""
    async with open_image(file, read_only=False, image_format=image.format) as store:
        yield ImageWriter(store, None if image.kind is ImageKind.FIXED else space)


async def copy_disk(source: BackingStore, target: ImageWriter, progress: Progress) -> None:
    """Copy a disk to one that is at least as large, and flush. Raises StorageError."""
    buffer = page_aligned(CHUNK_BYTES)
    copying = DiskProgress(progress, source.size_bytes, estimate_data_bytes(source))
    async for offset, length in data_chunks(source, 0, source.size_bytes):
        copying.advance(offset, length)
        await read_into(source, offset, buffer[:length])
        await target.write(offset, buffer[:length])
    # No test can notice this flush, because `open_writer` flushes too. It keeps the progress from
    # showing completion before the data is durable.
    await target.store.flush()
    copying.finish()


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
    data_bytes = min(estimate_data_bytes(source), estimate_data_bytes(target))
    parts = split_progress(progress, [data_bytes, data_bytes])
    for store, part in zip((source, target), parts, strict=True):
        comparing = DiskProgress(part, source.size_bytes, estimate_data_bytes(store))
        async for offset, length in data_chunks(store, 0, source.size_bytes):
            comparing.advance(offset, length)
            left, right = buffers[0][:length], buffers[1][:length]
            await read_into(source, offset, left)
            await read_into(target, offset, right)
            if not same(left, right):
                message = f"the copy differs from the source in the {length} bytes at {offset}"
                raise StorageError(StorageFault.MEDIUM, message, offset)
        comparing.finish()
