"""Merging a differencing image into its parent.

The parent's new time stamp or DataWriteGuid is written last, so the parent appears unmodified until
then. If the merge is interrupted, the child on top of the parent still shows the same disk, and the
merge can be repeated. A smaller parent is expanded first, with zeroes, which is what the child
returned for that range. A larger parent is shrunk last; the child never reads that range.
"""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from ..base import BackingStore, StorageError, StorageFault
from ..blocks.chain import ParentFolders
from ..blocks.content import CHUNK_BYTES, read_into
from ..blocks.image import BlockImage
from ..blocks.layout import Source
from ..file.locks import Locks
from ..formats import format_of
from ..open import open_image
from ..vhd.disk import VhdDisk
from ..vhd.fixed import FixedVhd
from ..vhdx.disk import VhdxDisk
from .children import ancestors
from .orphans import require_no_orphans

Progress = Callable[[int, int], None]
"""Called with (bytes processed, total bytes)."""

_DEALLOCATED_BYTES = 1 << 30  # per call


class NothingMergedError(StorageError):
    """The merge could not begin: parent and child are unchanged."""


async def merge_image(
    path: Path,
    progress: Progress,
    *,
    adopts: bool = False,
    parent_folders: ParentFolders = (),
    locks: Locks | None = None,
) -> Path:
    """Open the differencing image at `path` and its parent, merge it, and return the parent's path.

    The file at `path` is not deleted. Its parents may be in its directory or in `parent_folders`.
    Raises StorageError like `merge_into_parent`. Unless the parent `adopts` the child's identity,
    the merge is also rejected if other images depend on either file.
    """
    with _nothing_merged():
        found = ancestors(path, parent_folders, locks)
        if not found:
            raise StorageError(StorageFault.INVALID, f"{path}: is not a differencing image")
        if not adopts:
            for changed in (found[0], path):
                require_no_orphans(changed, but=[path], disks={path: format_of(path)})
        child = _open_pair(path, found[0], locks)
    async with child:
        await merge_into_parent(child, progress, adopts=adopts)
    return found[0]


def _open_pair(path: Path, parent_path: Path, locks: Locks | None) -> BlockImage:
    """Open the child on a writable parent. `ancestors` has checked the parents' directories."""
    parent = open_image(parent_path, read_only=False, parent_folders=None, locks=locks)
    try:
        # The child of a snapshot may be a snapshot too, which must not be written.
        child = open_image(path, read_only=not os.access(path, os.W_OK), parent=parent, locks=locks)
    except BaseException:
        parent.close_blocking()
        raise
    assert isinstance(child, BlockImage)
    return child


async def merge_into_parent(child: BlockImage, progress: Progress, *, adopts: bool = False) -> None:
    """Write the child's own data to its open, writable parent, and flush.

    Neither image may be in use. Afterwards the child no longer matches its parent and must be
    deleted. With `adopts`, the parent takes over the child's identity, so that the child's
    children match it. Raises StorageError (`NothingMergedError` if nothing has changed).
    """
    parent = child.parent
    with _nothing_merged():
        if not isinstance(parent, FixedVhd | VhdDisk | VhdxDisk):
            message = f"{child.file.name}: has no parent to merge into"
            raise StorageError(StorageFault.INVALID, message)
        await parent.begin_merge()
        if parent.size_bytes < child.size_bytes:
            await parent.resize(child.size_bytes)
    await _merge_data(child, parent, progress)
    if parent.size_bytes > child.size_bytes:
        await _shrink(parent, child.size_bytes)
    await parent.flush()
    await (parent.adopt(child) if adopts else parent.stamp())
    progress(child.size_bytes, child.size_bytes)


async def _merge_data(child: BlockImage, parent: BackingStore, progress: Progress) -> None:
    async for offset, length, source in child.own_runs(0, child.size_bytes):
        progress(offset, child.size_bytes)
        if source is Source.ZEROES:
            await parent.deallocate(offset, length)
            continue
        for start in range(offset, offset + length, CHUNK_BYTES):
            data = bytearray(min(CHUNK_BYTES, offset + length - start))
            await read_into(child, start, memoryview(data))
            if not parent.write_now(start, (data,)):
                await parent.write(start, (data,))


async def _shrink(disk: BackingStore, size_bytes: int) -> None:
    """Resize the disk even if there is data after its new end."""
    for start in range(size_bytes, disk.size_bytes, _DEALLOCATED_BYTES):
        await disk.deallocate(start, min(_DEALLOCATED_BYTES, disk.size_bytes - start))
    await disk.resize(size_bytes)


@contextmanager
def _nothing_merged() -> Iterator[None]:
    """Turn a StorageError into a `NothingMergedError`."""
    try:
        yield
    except StorageError as error:
        raise NothingMergedError(error.fault, str(error), error.offset_bytes) from error
