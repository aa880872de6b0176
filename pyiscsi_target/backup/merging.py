"""Merges a backup's VHDX image into its parent, which then takes the image's place.

Every step leaves the child's content unchanged and can be repeated. Only the child's own data is
read and written, so the cost follows the size of the change.
"""

import asyncio
import os
import time
from pathlib import Path

from ..storage.blocks.buffers import all_zero
from ..storage.blocks.content import read_into
from ..storage.dirty_bitmap import BLOCK_BYTES, DirtyBitmap
from ..storage.file.allocation import data_runs
from ..storage.file.durability import sync_directory
from ..storage.file.locks import make_removable, replace_file
from ..storage.file.new_file import share_blocks
from ..storage.images.merge import merge_image
from ..storage.open import open_image
from ..storage.vhdx.disk import VhdxDisk
from .checksums import NO_DATA, Records, read_records
from .destination import Image, hand_over, seal
from .output_file import OutputFile, drop_cache, fill_ntfs_holes, unreliable
from .reading import has_all_records, open_backup_image, parent_of

_TIME_STEP_S = 4  # more than the tolerance of `robocopy /FFT` and `rsync --modify-window=2`


def unshare(image: Path, reserve_bytes: int) -> None:
    """Replace a file that has other names, as after `cp -al`, with a copy that may be changed.

    Raises StorageError and OSError.
    """
    status = image.stat()
    if status.st_nlink < 2 and not image.is_symlink():
        return
    temporary = image.with_suffix(".copy")
    make_removable(temporary)
    temporary.unlink(missing_ok=True)
    try:
        with open(image, "rb", buffering=0) as source, OutputFile(temporary, reserve_bytes) as copy:
            if not share_blocks(source.fileno(), copy.fd):
                for start, end in data_runs(source.fileno(), 0, status.st_size):
                    for offset in range(start, end, BLOCK_BYTES):
                        source.seek(offset)
                        data = source.read(length := min(BLOCK_BYTES, end - offset))
                        if len(data) != length:
                            raise unreliable(image)
                        if not all_zero((data,)):
                            copy.write(offset, data)
                copy.extend(status.st_size)
            copy.finish()
        hand_over(temporary, image.parent)
        os.utime(temporary, ns=(status.st_atime_ns, status.st_mtime_ns))
        temporary.chmod(0o400)
        replace_file(temporary, image)
        sync_directory(image.parent)
    finally:
        make_removable(temporary)
        temporary.unlink(missing_ok=True)


def merge(parent: Path, child: Image, reserve_bytes: int) -> None:
    """Merge a verified child into its unshared parent. Raises StorageError and OSError.

    The result has the child's name, and often its size. It gets a later modification time than any
    earlier file of that name, or else rsync and similar tools would not copy it.
    """
    parent.chmod(0o600)
    folders = (child.backup.path.parent,)
    asyncio.run(merge_image(child.path, lambda *_: None, adopts=True, parent_folders=folders))
    with open(parent, "rb") as file:
        drop_cache(file.fileno())
    changed = asyncio.run(_read_back(parent, child))
    if parent_of(parent) is None and has_all_records(child):
        asyncio.run(_free_empty_blocks(parent, child, changed))
    fill_ntfs_holes(parent, reserve_bytes)
    seal(parent, max(time.time(), child.path.stat().st_mtime + _TIME_STEP_S))
    replace_file(parent, child.path)
    sync_directory(child.path.parent)
    sync_directory(parent.parent)


async def _read_back(parent: Path, child: Image) -> DirtyBitmap:
    """Raise StorageError unless the medium has the child's data in the parent. Returns where."""
    changed = DirtyBitmap()
    async with open_backup_image(child) as store:
        assert isinstance(store, VhdxDisk)
        assert store.parent is not None
        async for offset, length, _ in store.own_runs(0, store.size_bytes):
            expected, found = bytearray(length), bytearray(length)
            await read_into(store, offset, memoryview(expected))
            await read_into(store.parent, offset, memoryview(found))
            if found != expected:
                raise unreliable(parent)
            changed.mark(offset, length)
    return changed


async def _free_empty_blocks(full: Path, child: Image, changed: DirtyBitmap) -> None:
    """Deallocate the blocks that have become zero, or a full image would never shrink."""
    records = Records(read_records(child.path, child.entry.size_bytes))
    if not (empty := [block for block in changed.blocks() if records.take(block) == NO_DATA]):
        return
    async with open_image(full, read_only=False) as disk:
        assert isinstance(disk, VhdxDisk)
        await disk.begin_merge()  # keeps its DataWriteGuid
        for block in empty:
            offset = block * BLOCK_BYTES
            await disk.deallocate(offset, min(BLOCK_BYTES, disk.size_bytes - offset))
