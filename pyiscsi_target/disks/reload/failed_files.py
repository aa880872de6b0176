"""Reopens a disk whose open file no longer works, as after its drive was unplugged.

The disk's unflushed writes are lost, so the hosts that have sent them become stale. The disk is
therefore reopened only on request. This is not part of a reload's transaction, because there is
nothing to roll back to.
"""

import asyncio
from contextlib import suppress
from functools import partial

from ...storage.base import StorageError, StorageFault
from ...util.threads import run_in_thread
from ..backends.reopening import require_reopenable
from ..disk import ServedDisk
from ..served import ServedDisks

TIMEOUT_S = 5.0  # for each step on the old file, which may hang


async def reopen_failed(disks: ServedDisks, disk: ServedDisk) -> None:
    """Close the file, and serve the one at the disk's path. Sessions and reservations are kept.

    The caller holds the disk's lock. Raises StorageError if the disk is not working afterwards. If
    the old file has been closed by then, the server keeps trying to open the disk. The old file is
    closed even if the new one is missing, because XFS cannot be mounted again while a file of its
    earlier mount is open.
    """
    can_flush = await _flush(disk)
    is_missing = any(not (file.is_parent or file.is_replaced) for file in disk.lost_files)
    # If the image is gone but the open file still works, closing it could lose the only copy.
    if can_flush and is_missing and not disk.unit.read_only:
        message = f"{disk.path}: no such file, and the open one still works; mount its file system"
        raise StorageError(StorageFault.MISSING, message)
    with suppress(TimeoutError):
        async with asyncio.timeout(TIMEOUT_S):
            await run_in_thread(partial(require_reopenable, disk, disk.config, disk.full_config))
    try:
        async with disk.unit.tasks.quiesce():
            disk.mark_not_ready(StorageError(StorageFault.GONE, f"{disk.path}: is being reopened"))
            disk.unit.content_replaced()
            disk.lose_writes()
            await asyncio.wait([disks.run_in_background(disk.close())], timeout=TIMEOUT_S)
            await disk.open_now()
    except TimeoutError:
        raise StorageError(StorageFault.GONE, "its commands are not responding") from None


async def _flush(disk: ServedDisk) -> bool:
    """Try to flush the old file, and return whether that has worked."""
    try:
        async with asyncio.timeout(TIMEOUT_S):
            await asyncio.shield(disk.unit.flush())
    except StorageError, TimeoutError:
        return False
    return True
