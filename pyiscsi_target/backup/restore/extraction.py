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
from ...storage.vhd.format import DEFAULT_BLOCK_BYTES as VHD_BLOCK_BYTES
from ...storage.vhd.space import LARGEST_BATCH_BYTES
from ...storage.vhdx.create import DEFAULT_BLOCK_BYTES as VHDX_BLOCK_BYTES
from ...storage.vhdx.format import DISK_BYTES_MAX
from ...storage.vhdx.space import GROWTH_BYTES_MAX
from ...util.errors import ExpectedError
from ...util.progress import DiskProgress, Progress, split_progress
from ..checksums import ZERO, read_records
from ..destination import Image
from ..output_file import FileSystem, unreliable
from ..reading import drop_caches
from ..verification import Inform, record
from .salvage import Content

_TABLES_BYTES = 5 << 20  # the headers, log and tables of a VHDX of up to 8 TiB
_CHECK_PERCENT = 25  # the share of the progress bar for reading a new image back
_AHEAD_BYTES_MAX = {ImageFormat.VHD: LARGEST_BATCH_BYTES, ImageFormat.VHDX: GROWTH_BYTES_MAX}


def usual_format(image: Image, original_format: bool) -> ImageFormat:
    """Return the format that a copy is restored in, unless a raw image would not fit."""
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
    # Without sparse files, each raw image reduces the space that is left for the next one.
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


def require_space(
    space: SpacePlan,
    copies: Sequence[tuple[Image, NewImage]],
    file_system: FileSystem,
    inform: Inform,
) -> None:
    """Raise StorageError if these images cannot all fit, and warn if they may not. Blocking."""
    need_bytes = sum(new.fixed_bytes for _, new in copies if new.kind is ImageKind.FIXED)
    space.require(need_bytes, is_data=False)
    # The most space that a VHD or VHDX file allocates in advance, until it is closed.
    ahead_bytes = 0
    sparse = []
    for image, new in copies:
        if new.kind is ImageKind.FIXED:
            continue
        if _is_sparse(new, file_system):
            sparse.append(image)
        elif new.format is ImageFormat.RAW:
            need_bytes += new.size_bytes
        else:
            blocks_bytes = _whole_blocks_bytes(image, new)
            need_bytes += blocks_bytes
            ahead_bytes = max(ahead_bytes, min(blocks_bytes, _AHEAD_BYTES_MAX[new.format]))
    overhead_bytes = len(copies) * _TABLES_BYTES + ahead_bytes
    # Counting the chunks with data is slow for large disks, so skip it if their whole blocks fit.
    records_bytes = sum(image.entry.records for image in sparse) * BLOCK_BYTES
    if need_bytes + records_bytes + overhead_bytes <= space.spare_bytes():
        return
    for image in sparse:
        for _, digests in read_records(image.path, image.entry.size_bytes):
            need_bytes += BLOCK_BYTES - digests.count(ZERO) * CHUNK_BYTES
    # A network share may have holes that it does not report, so the space that the data needs there
    # is unknown. On a share, this check therefore fails only if the share is full.
    space.require(need_bytes)
    if warning := space.warning(need_bytes + overhead_bytes):
        inform(logging.WARNING, warning)


def _is_sparse(new: NewImage, file_system: FileSystem) -> bool:
    if new.format is ImageFormat.RAW:
        return file_system.has_holes
    return file_system.allows_sparse_vhdx


def _whole_blocks_bytes(image: Image, new: NewImage) -> int:
    """Return the size of all blocks of a new VHD or VHDX that will hold some of a copy's data."""
    block_bytes = VHD_BLOCK_BYTES if new.format is ImageFormat.VHD else VHDX_BLOCK_BYTES[new.kind]
    blocks = set()
    for index, digests in read_records(image.path, image.entry.size_bytes):
        if digests.count(ZERO) * CHUNK_BYTES < BLOCK_BYTES:
            blocks.add(index * BLOCK_BYTES // block_bytes)
    return len(blocks) * block_bytes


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
    """Copy a backup `image` to a new image, and record any damage. Raises StorageError.

    The new image appears at `path` when the block ends.
    """
    content = Content(image)
    with new_image(path, wanted, owner=owner, space=space) as temporary:
        if not asyncio.run(_copy(content, temporary, wanted, space, progress)):
            raise unreliable(path)
        record(image, content.check, inform)
        yield content


async def _copy(
    content: Content, file: Path, wanted: NewImage, space: SpacePlan, progress: Progress
) -> bool:
    """Write a copy's nonzero chunks to `file`, and return whether they read back correctly."""
    size_bytes = content.image.entry.size_bytes
    data_bytes = content.image.data_bytes
    check_bytes = data_bytes * _CHECK_PERCENT // 100
    copy_part, check_part = split_progress(progress, [data_bytes - check_bytes, check_bytes])
    copied, written, found = DirtyBitmap(), 0, 0
    async with (
        open_writer(file, wanted, space) as writer,
        aclosing(content.pieces(copy_part)) as pieces,
    ):
        async for piece in pieces:
            data = memoryview(piece.data or b"")
            for start, end in await writer.write(piece.offset_bytes, data):
                copied.mark(piece.offset_bytes + start, end - start)
                written = crc32c(data[start:end], written)
    checking = DiskProgress(check_part, size_bytes, copied.blocks_bytes())
    async with open_image(file, read_only=True, image_format=wanted.format) as target:
        drop_caches(target)
        for block in copied.blocks():
            offset = block * BLOCK_BYTES
            for start, end in runs(copied.mask(block), size_bytes - offset):
                data = memoryview(bytearray(end - start))
                await read_into(target, offset + start, data)
                found = crc32c(data, found)
            checking.advance(offset, BLOCK_BYTES)
    checking.finish()
    return found == written
