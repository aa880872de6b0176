"""Copies the content of an image in a backup to a new image file."""

import asyncio
from collections.abc import Iterator
from contextlib import aclosing
from pathlib import Path

from crc32c import crc32c

from ...storage.blocks.buffers import all_zero
from ...storage.blocks.content import read_into
from ...storage.create import NewImage, create_image
from ...storage.dirty_bitmap import BLOCK_BYTES, CHUNK_BYTES, DirtyBitmap, runs
from ...storage.file.ntfs import fill_ntfs_holes
from ...storage.formats import ImageFormat
from ...storage.open import open_image
from ..destination import (
    Image,
)
from ..output_file import unreliable
from ..reading import drop_caches
from ..verification import Inform, Progress, record
from .recovery import Content


def extract(
    image: Image, path: Path, wanted: NewImage, inform: Inform, progress: Progress
) -> Content:
    """Copy an image to a new file, and record any damage. Raises StorageError and OSError."""
    create_image(path, wanted)
    content = Content(image)
    asyncio.run(_copy(content, path, wanted.format, progress))
    fill_ntfs_holes(path)
    record(image, content.check, inform)
    return content


async def _copy(
    content: Content, path: Path, image_format: ImageFormat, progress: Progress
) -> None:
    """Write the chunks that are not zero, and read them back from the medium."""
    size_bytes = content.image.entry.size_bytes
    copied, written, found = DirtyBitmap(), 0, 0
    async with (
        open_image(path, read_only=False, image_format=image_format) as target,
        aclosing(content.pieces()) as pieces,
    ):
        async for piece in pieces:
            progress(piece.offset_bytes, size_bytes)
            for offset, data in _data_runs(piece.offset_bytes, memoryview(piece.data or b"")):
                copied.mark(offset, len(data))
                written = crc32c(data, written)
                if not target.write_now(offset, (data,)):
                    await target.write(offset, (data,))
    async with open_image(path, read_only=True, image_format=image_format) as target:
        drop_caches(target)
        for block in copied.blocks():
            offset = block * BLOCK_BYTES
            for start, end in runs(copied.mask(block), size_bytes - offset):
                data = memoryview(bytearray(end - start))
                await read_into(target, offset + start, data)
                found = crc32c(data, found)
    if found != written:
        raise unreliable(path)


def _data_runs(offset_bytes: int, block: memoryview) -> Iterator[tuple[int, memoryview]]:
    """Yield the runs of chunks that are not zero, with their offsets."""
    starts = enumerate(range(0, len(block), CHUNK_BYTES))
    mask = sum(1 << chunk for chunk, at in starts if not all_zero((block[at : at + CHUNK_BYTES],)))
    return ((offset_bytes + start, block[start:end]) for start, end in runs(mask, len(block)))
