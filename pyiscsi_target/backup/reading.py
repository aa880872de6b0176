"""Reads the images in backups and compares them with their checksums."""

import os
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import suppress
from hashlib import sha256
from itertools import islice
from pathlib import Path, PureWindowsPath

from ..storage.base import BackingStore, StorageError, StorageFault
from ..storage.blocks.buffers import all_zero, fill_zeroes
from ..storage.blocks.content import data_chunks, read_into
from ..storage.blocks.image import BlockImage
from ..storage.blocks.layout import Source
from ..storage.copy_before_write import Piece
from ..storage.dirty_bitmap import (
    ALL_CHUNKS,
    BLOCK_BYTES,
    CHUNK_BYTES,
    DirtyBitmap,
    block_masks,
    chunks,
    runs,
)
from ..storage.file.engine import FileIo
from ..storage.file.engine.page_cache import drop_cache
from ..storage.file.errors import mapped_errors
from ..storage.file.file_system import FUSE, file_system_type, reports_holes_reliably
from ..storage.images.orphans import unlocked
from ..storage.open import open_image
from ..storage.raw import RawStore
from ..storage.vhdx.metadata import read_header_and_metadata
from ..util.files import is_unreachable
from ..util.progress import DiskProgress, Progress
from .checksums import (
    DIGEST_BYTES,
    NO_DATA,
    Records,
    checksum_file,
    differing,
    digest_of,
    read_records,
)
from .destination import Image
from .manifest import Check, add_range

# How many blocks are read ahead. Each takes at most twice its size in the page cache, however long
# the chain is.
_AHEAD_BLOCKS = 32
_HINT_BYTES = 128 << 10  # the size of a readahead hint; Linux may ignore the rest of a longer one


def open_backup_image(image: Image) -> BackingStore:
    """Open an image read-only, with its parents. Raises StorageError."""
    return open_image(
        image.path,
        read_only=True,
        image_format=image.format,
        parent_folders=(image.backup.path.parent,),
    )


def parent_of(path: Path) -> Path | None:
    """Return the parent of a VHDX image in a backup, even if it is missing. Raises StorageError."""
    with mapped_errors(path), unlocked(path) as file:
        _, metadata = read_header_and_metadata(file)
    for relative in metadata.parent_paths.relative:
        return Path(os.path.normpath(path.parent.joinpath(*PureWindowsPath(relative).parts)))
    return None


def has_all_records(image: Image) -> bool:
    """Return whether the checksum file of an image is intact."""
    return sum(1 for _ in read_records(image.path, image.entry.size_bytes)) == image.entry.records


async def read_image(
    image: Image,
    check: Check,
    verified_parent: Image | None = None,
    progress: Progress = lambda done, total: None,
) -> AsyncGenerator[Piece]:
    """Yield the blocks of an image that may have data, and record all damage in `check`.

    Damaged chunks are yielded as they are, or as zeroes if they cannot be read. With a
    `verified_parent`, the chunks that the image inherits intact from that parent are skipped.
    Raises StorageError if another process is changing the image (BUSY), if this process may not
    read it (READ_ONLY), or if its drive is unreachable.
    """
    if why := image.why_denied():
        raise StorageError(StorageFault.READ_ONLY, why)
    check.mtime_ns = image.mtime_ns()
    try:
        async with open_backup_image(image) as store:
            drop_caches(store)
            if store.size_bytes != image.entry.size_bytes:
                check.problem = f"it has {store.size_bytes} bytes, not {image.entry.size_bytes}"
            selected = await _select(image, store, verified_parent)
            reading = DiskProgress(progress, image.entry.size_bytes, selected.blocks_bytes())
            async for piece in _read(image, store, selected, check, verified_parent is None):
                yield piece
                reading.advance(piece.offset_bytes, piece.length_bytes)
            reading.finish()
    except StorageError as error:
        if error.fault is StorageFault.BUSY or is_unreachable(error):
            raise
        _require_readable_parents(image)
        check.damaged = [(0, image.entry.size_bytes)]
        # Omit the error's advice on repairing the image, because nothing may change a backup.
        check.problem = error.diagnosis


def _require_readable_parents(image: Image) -> None:
    """Raise StorageError (READ_ONLY) if this process may not read one of the image's ancestors."""
    file, seen = image.path if image.entry.format == "vhdx" else None, set()
    try:
        while file is not None and file not in seen:
            seen.add(file)
            file = parent_of(file)
    except StorageError as error:
        if error.fault is StorageFault.READ_ONLY:
            raise


def drop_caches(store: BackingStore | None) -> None:
    """Make the next reads of an image and its parents come from the medium."""
    while isinstance(store, RawStore | BlockImage):
        with suppress(OSError), open(store.file.name, "rb") as file:
            drop_cache(file.fileno())
            if isinstance(store.file, FileIo):
                store.file.calls.bypass_cache(store.file.fd)
        store = store.parent if isinstance(store, BlockImage) else None


def _reports_holes(path: Path) -> bool:
    with suppress(OSError), open(path, "rb") as file:
        return reports_holes_reliably(file.fileno())
    return False


async def _select(image: Image, store: BackingStore, parent: Image | None) -> DirtyBitmap:
    """Return the chunks to verify: those that have data, or should have according to the checksums.

    If `parent` has been verified, the chunks that the image inherits intact from it are left out.
    """
    selected, size_bytes = DirtyBitmap(), image.entry.size_bytes
    end_bytes = min(size_bytes, store.size_bytes)
    if parent is None:
        # Data where the checksums expect zeroes is damage too. Look for it only if the holes can be
        # skipped, or if the checksum file cannot tell where the data is.
        if (
            isinstance(store, BlockImage)
            or _reports_holes(image.path)
            or image.entry.whole_digest is not None
            or not has_all_records(image)
        ):
            async for offset, length in data_chunks(store, 0, end_bytes):
                selected.mark(offset, length)
        for block, _ in read_records(image.path, size_bytes):
            selected.mark(block * BLOCK_BYTES, 1)
        return selected
    assert isinstance(store, BlockImage)
    async for offset, length, _ in store.own_runs(0, end_bytes):
        selected.mark(offset, length)
    if parent.check:
        for start, end in parent.check.damaged:
            selected.mark(start, end - start)

    def mark_differences(block: int, left: bytes, right: bytes) -> None:
        for start, end in runs(differing(left, right), size_bytes - block * BLOCK_BYTES):
            selected.mark(block * BLOCK_BYTES + start, end - start)

    theirs = Records(read_records(parent.path, size_bytes))
    for block, digests in read_records(image.path, size_bytes):
        for gone in theirs.before(block):
            mark_differences(*gone, NO_DATA)
        mark_differences(block, digests, theirs.take(block))
    for gone in theirs.before(size_bytes):
        mark_differences(*gone, NO_DATA)
    return selected


async def _read(
    image: Image, store: BackingStore, selected: DirtyBitmap, check: Check, whole_blocks: bool
) -> AsyncIterator[Piece]:
    entry = image.entry
    records, whole_digest = Records(read_records(image.path, entry.size_bytes)), sha256()
    upcoming = selected.blocks()
    reads_ahead = whole_blocks and _gains_from_read_ahead(store)
    for index, block in enumerate(selected.blocks()):
        if reads_ahead and index % _AHEAD_BLOCKS == 0:
            await _read_ahead(store, [*islice(upcoming, _AHEAD_BLOCKS)])
        offset = block * BLOCK_BYTES
        data = memoryview(bytearray(min(BLOCK_BYTES, entry.size_bytes - offset)))
        mask, damaged = ALL_CHUNKS if whole_blocks else selected.mask(block), 0
        for start, end in runs(mask, len(data)):
            damaged |= await _read_range(store, offset + start, data[start:end])
        if entry.whole_digest is None:
            digests = records.take(block)
            for chunk in chunks(mask):
                found = digest_of(data[chunk * CHUNK_BYTES : (chunk + 1) * CHUNK_BYTES])
                damaged |= (not digests.startswith(found, chunk * DIGEST_BYTES)) << chunk
        elif not all_zero((data,)):
            whole_digest.update(offset.to_bytes(8))
            whole_digest.update(data)
        for start, end in runs(damaged, len(data)):
            add_range(check.damaged, offset + start, offset + end)
        yield Piece(offset, len(data), data)
    records.take(entry.size_bytes)
    if entry.whole_digest not in (None, whole_digest.hexdigest()):
        check.problem = "its content has changed (this older backup has no checksums by range)"
    elif records.count != entry.records:
        check.problem = f"its checksum file {checksum_file(image.path).name} is damaged"


def _gains_from_read_ahead(store: BackingStore) -> bool:
    """Return whether a store is a chain whose file system follows read-ahead hints.

    FUSE drops most hints, and the others split the reads that follow.
    """
    if not (hasattr(os, "posix_fadvise") and isinstance(store, BlockImage) and store.parent):
        return False
    return isinstance(store.file, FileIo) and file_system_type(store.file.fd) != FUSE


async def _read_ahead(store: BackingStore | None, blocks: Sequence[int]) -> None:
    """Start reading these blocks of a chain into the page cache, one file after the other.

    Otherwise a hard disk would seek to every file for every block. Errors are ignored, because the
    reads that follow find out which chunks they affect.
    """
    missing = dict.fromkeys(blocks, ALL_CHUNKS)  # the chunks that no child has supplied
    while isinstance(store, BlockImage) and isinstance(store.file, FileIo):
        for block in filter(missing.get, blocks):
            with suppress(StorageError, OSError):
                missing[block] = await _hint_block(store, store.file.fd, block, missing[block])
        store = store.parent


async def _hint_block(image: BlockImage, fd: int, block: int, missing: int) -> int:
    """Start reading ahead the chunks of a block that are `missing` and that this image holds.

    Returns the mask of the chunks that are still missing.
    """
    block_start = block * BLOCK_BYTES
    block_end = min(block_start + BLOCK_BYTES, image.size_bytes)
    async for offset, piece in image.own_pieces(block_start, block_end):
        [(_, own)] = block_masks(offset, piece.length_bytes)
        visible = own & missing
        missing ^= visible
        if visible and piece.source is Source.FILE:
            # If this image supplies the last missing chunks, `read_fragmented` also reads the
            # chunks that its children hide, so include those.
            for start, end in runs(visible if missing else own):
                for at in range(start, end, _HINT_BYTES):
                    at_bytes = piece.at_bytes + block_start + at - offset
                    length_bytes = min(_HINT_BYTES, end - at)
                    os.posix_fadvise(fd, at_bytes, length_bytes, os.POSIX_FADV_WILLNEED)
    return missing


async def _read_range(store: BackingStore, offset_bytes: int, into: memoryview) -> int:
    """Read a range within one block. Returns the mask of the chunks that cannot be read."""
    if offset_bytes + len(into) <= store.size_bytes:
        try:
            await read_into(store, offset_bytes, into)
        except StorageError as error:
            if is_unreachable(error):
                raise
            fill_zeroes(into)
        else:
            return 0
    if len(into) <= CHUNK_BYTES:
        return 1 << offset_bytes % BLOCK_BYTES // CHUNK_BYTES
    failed = 0
    for at in range(0, len(into), CHUNK_BYTES):
        failed |= await _read_range(store, offset_bytes + at, into[at : at + CHUNK_BYTES])
    return failed


def file_digest(content: bytes) -> str:
    """Return the digest of a config, secret or state file in the first manifest format."""
    digest = sha256()
    for offset in range(0, len(content), BLOCK_BYTES):
        if any(block := content[offset : offset + BLOCK_BYTES]):
            digest.update(offset.to_bytes(8) + block)
    return digest.hexdigest()
