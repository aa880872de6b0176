"""Copies a file that this process has open, even if it no longer has a name. Blocking."""

import os
import stat
import sys
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from ...linux.walk import hand_over
from ...util import files
from ...util.durability import sync_file
from ..base import OpenFile, StorageError, StorageFault
from ..file.allocation import (
    RESERVE,
    allocate_mode,
    data_runs,
    make_sparse,
    overwrite_in_place,
    overwrites_in_place,
    set_length,
)
from ..file.file_system import reports_holes_reliably
from ..file.new_file import COPY_BYTES, data_bytes
from ..file.ntfs import fill_ntfs_holes
from ..file.os_lock import lock_image
from ..formats import ImageFormat, format_of
from ..space import SpacePlan

_UNSYNCED_BYTES = 64 << 20  # more would delay the flushes of other disks on the drive


def require_space_for_copy(source: OpenFile, space: SpacePlan, planned_bytes: int) -> int:
    """Check that a copy fits besides other planned ones, and return the space for all of them.

    Raises OSError and StorageError.
    """
    status = os.fstat(source.fd)
    is_thick = _is_thick(status)
    total_bytes = planned_bytes + (status.st_size if is_thick else data_bytes(source.fd))
    space.require(total_bytes, is_data=not is_thick)
    return total_bytes


def copy_open_file(
    source: OpenFile, target: Path, space: SpacePlan, progress: Callable[[int, int], None]
) -> None:
    """Create `target` durably, with the data, holes, permissions and time of `source`.

    Others may read the source meanwhile. Raises OSError and StorageError, after which the caller
    removes the target.
    """
    status = os.fstat(source.fd)
    if source.is_truncated():  # a copy would hide the loss
        raise StorageError(StorageFault.SHORT, f"{source.name}: was truncated")
    name = Path(source.name)
    with open(target, "xb+", buffering=0, opener=files.open_private) as copy:
        fd = copy.fileno()
        lock_image(fd, str(target), shared=False)  # or it could be removed as a leftover
        overwrite_in_place(fd, overwrites_in_place(source.fd))
        if format_of(name) is ImageFormat.RAW:  # Hyper-V rejects sparse VHD and VHDX files
            make_sparse(fd)
        set_length(fd, status.st_size)
        if _is_thick(status):
            allocate_mode(fd, RESERVE, 0, status.st_size)
        _copy_data(source, fd, space, progress)
        fill_ntfs_holes(target, space.require, name=name)
        _copy_attributes(source.fd, fd, status)
        with suppress(PermissionError):  # not every file system lets its users set these
            os.utime(target, ns=(status.st_atime_ns, status.st_mtime_ns))
            target.chmod(stat.S_IMODE(status.st_mode))
        sync_file(fd, whole=True)
    progress(status.st_size, status.st_size)


def _is_thick(status: os.stat_result) -> bool:
    """Return whether all of a file is allocated. Its unwritten ranges still look like holes."""
    blocks: int = getattr(status, "st_blocks", 0)
    return 512 * blocks >= status.st_size


def _copy_data(
    source: OpenFile, fd: int, space: SpacePlan, progress: Callable[[int, int], None]
) -> None:
    status = os.fstat(fd)
    size_bytes = status.st_size
    skips_zeroes = not reports_holes_reliably(source.fd)
    unsynced_bytes = 0
    for offset, end in data_runs(source.fd, 0, size_bytes):
        while offset < end:
            progress(offset, size_bytes)
            data = source.read_blocking(offset, min(end - offset, COPY_BYTES))
            if skips_zeroes and data == bytes(len(data)):
                offset += len(data)
                continue
            if not _is_thick(status):  # otherwise the copy already has all of its space
                space.take(len(data))
            os.lseek(fd, offset, os.SEEK_SET)
            offset += os.write(fd, data)
            unsynced_bytes += len(data)
            if unsynced_bytes >= _UNSYNCED_BYTES:
                # No test can notice this sync, which only shortens the final one.
                sync_file(fd)
                unsynced_bytes = 0


def _copy_attributes(source: int, copy: int, status: os.stat_result) -> None:
    """Copy the owner, the ACL and a snapshot's mark, as far as this process may."""
    if sys.platform == "linux":
        with suppress(OSError):
            hand_over(copy, status.st_uid if os.geteuid() == 0 else -1, status.st_gid)
        names = []
        with suppress(OSError):
            names = os.listxattr(source)
        for name in sorted(names, reverse=True):  # "user" first: the ACL may make it read-only
            with suppress(OSError):
                os.setxattr(copy, name, os.getxattr(source, name))
