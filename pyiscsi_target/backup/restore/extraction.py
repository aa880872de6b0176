"""Copies the content of an image in a backup to a new image file."""

import asyncio
import logging
from collections.abc import Iterator, Sequence
from contextlib import aclosing, contextmanager
from pathlib import Path

from crc32c import crc32c

from ...config.values import format_size
from ...storage.base import ImageKind
from ...storage.blocks.content import read_into
from ...storage.create import NewImage, new_image
from ...storage.dirty_bitmap import BLOCK_BYTES, CHUNK_BYTES, DirtyBitmap, runs
from ...storage.formats import ImageFormat
from ...storage.images.convert import open_writer
from ...storage.open import open_image
from ...storage.space import SpacePlan
from ...storage.vhdx.format import DISK_BYTES_MAX
from ...util.errors import ExpectedError
from ..checksums import ZERO, read_records
from ..destination import Image
from ..output_file import FileSystem, unreliable
from ..reading import drop_caches
from ..verification import Inform, Progress, record
from .recovery import Content


def usual_format(image: Image, original_format: bool) -> ImageFormat:
    """Return the format that a copy is restored in, if it fits."""
    return ImageFormat[image.entry.original_format.upper() if original_format else "RAW"]


def new_images(
    images: Sequence[Image],
    file_system: FileSystem,
    space: SpacePlan,
    inform: Inform,
    *,
    original_format: bool,
) -> Iterator[NewImage]:
    """Yield the image to create for each copy: a dynamic VHDX if a raw one does not fit.

    Raises ExpectedError.
    """
    # Without sparse files, each raw image takes space from the next.
    taken_bytes = space.reserves.get(file_system.device, 0)
    for image in images:
        entry, image_format = image.entry, usual_format(image, original_format)
        kind = ImageKind.FIXED if entry.fixed else ImageKind.DYNAMIC
        if image_format is ImageFormat.RAW:
            if file_system.fits_raw(entry.size_bytes, taken_bytes):
                taken_bytes += entry.size_bytes
            else:
                inform(logging.WARNING, _explain_vhdx(image, space.path))
                image_format, kind = ImageFormat.VHDX, ImageKind.DYNAMIC
        physical_bytes = entry.physical_block_size or 0
        yield NewImage(image_format, kind, entry.size_bytes, physical_sector_bytes=physical_bytes)


def _explain_vhdx(image: Image, into: Path) -> str:
    """Return why a disk becomes a VHDX image. Raises ExpectedError if it is too large."""
    size = format_size(image.entry.size_bytes)
    problem = f'disk "{image.disk}": a raw image of {size} does not fit in {into}'
    if image.entry.size_bytes > DISK_BYTES_MAX:
        remedy = "restore it to a file system such as XFS"
        raise ExpectedError(f"{problem}, and VHDX is limited to 64 TiB; {remedy}")
    return f"{problem}, so it becomes a dynamic VHDX image"


def require_space(space: SpacePlan, copies: Sequence[tuple[Image, NewImage]]) -> None:
    """Raise StorageError if these images cannot all be extracted. Blocking."""
    fixed_bytes = sum(new.fixed_bytes for _, new in copies if new.kind is ImageKind.FIXED)
    thin = [image for image, new in copies if new.kind is not ImageKind.FIXED]
    space.require(fixed_bytes, is_data=False)
    # Counting takes a while for large disks, and is needless if even whole blocks fit.
    if fixed_bytes + sum(one.entry.records for one in thin) * BLOCK_BYTES > space.spare_bytes():
        records = (each for one in thin for each in read_records(one.path, one.entry.size_bytes))
        data_bytes = sum(BLOCK_BYTES - digests.count(ZERO) * CHUNK_BYTES for _, digests in records)
        space.require(fixed_bytes + data_bytes)


@contextmanager
def extracted(
    image: Image,
    path: Path,
    wanted: NewImage,
    space: SpacePlan,
    inform: Inform,
    progress: Progress,
    *,
    owner: Path | None = None,
) -> Iterator[Content]:
    """Copy an image to a `new_image`, and record any damage. Raises StorageError."""
    content = Content(image)
    with new_image(path, wanted, owner=owner, space=space) as temporary:
        if not asyncio.run(_copy(content, temporary, wanted, space, progress)):
            raise unreliable(path)
        record(image, content.check, inform)
        yield content


async def _copy(
    content: Content, file: Path, wanted: NewImage, space: SpacePlan, progress: Progress
) -> bool:
    """Write the chunks that are not zero, and return whether the medium returns the same data."""
    size_bytes = content.image.entry.size_bytes
    copied, written, found = DirtyBitmap(), 0, 0
    async with open_writer(file, wanted, space) as writer, aclosing(content.pieces()) as pieces:
        async for piece in pieces:
            progress(piece.offset_bytes, size_bytes)
            data = memoryview(piece.data or b"")
            for start, end in await writer.write(piece.offset_bytes, data):
                copied.mark(piece.offset_bytes + start, end - start)
                written = crc32c(data[start:end], written)
    async with open_image(file, read_only=True, image_format=wanted.format) as target:
        drop_caches(target)
        for block in copied.blocks():
            offset = block * BLOCK_BYTES
            for start, end in runs(copied.mask(block), size_bytes - offset):
                data = memoryview(bytearray(end - start))
                await read_into(target, offset + start, data)
                found = crc32c(data, found)
    return found == written
