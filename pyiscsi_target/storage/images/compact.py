"""Compacting a dynamic or differencing image, so that its file is as short as possible."""

from collections.abc import Callable
from pathlib import Path

from ..base import BackingStore, StorageError, StorageFault
from ..blocks.chain import ParentFolders
from ..open import open_image
from ..vhd.disk import VhdDisk
from ..vhdx.disk import VhdxDisk


async def compact_image(
    path: Path, progress: Callable[[int, int], None], parent_folders: ParentFolders = ()
) -> int:
    """Free blocks that contain only zeroes, close the gaps, and return the previous file size.

    `progress` is called with (done, total). A power failure during compaction loses no data.
    Raises StorageError (INVALID for a raw or fixed image).
    """
    # Opening a file for writing can change its modification time, which a refusal must not do.
    async with open_image(path, read_only=True, parent_folders=parent_folders) as disk:
        _compactable(disk, path)
    async with open_image(path, read_only=False, parent_folders=parent_folders) as disk:
        before = path.stat().st_size  # noqa: ASYNC240 (offline command)
        await _compactable(disk, path).compact(progress)
    return before


def _compactable(disk: BackingStore, path: Path) -> VhdDisk | VhdxDisk:
    """Return `disk`, or raise StorageError if it is raw or fixed."""
    is_fixed_vhdx = isinstance(disk, VhdxDisk) and disk.metadata.leave_block_allocated
    if is_fixed_vhdx or not isinstance(disk, VhdDisk | VhdxDisk):
        message = f"{path}: only dynamic and differencing images can be compacted"
        raise StorageError(StorageFault.INVALID, message)
    return disk
