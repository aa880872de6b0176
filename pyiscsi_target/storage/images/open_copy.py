"""Copies a file that this process has open, even if it no longer has a name. Blocking."""

import os
import stat
import sys
from contextlib import suppress
from pathlib import Path

from ...linux.walk import hand_over
from ...util import files
from ...util.durability import sync_file
from ...util.progress import DiskProgress, Progress
from ..base import OpenFile, Provisioning, StorageError, StorageFault
from ..file.allocation import (
    RESERVE,
    allocate_mode,
    data_runs,
    extents,
    has_fiemap,
    make_sparse,
    overwrite_in_place,
    overwrites_in_place,
    set_length,
    space_used,
)
from ..file.file_system import reports_holes_reliably
from ..file.new_file import COPY_BYTES, data_bytes
from ..file.ntfs import fill_ntfs_holes
from ..file.os_lock import lock_image
from ..flush_batch import FlushBatch
from ..formats import ImageFormat, format_of
from ..space import SpacePlan

_UNSYNCED_BYTES = 64 << 20  # more would delay the flushes of other disks on the drive
_OVERHEAD_BYTES = 1 << 20  # a file system may count this much for a file besides its data


def require_space_for_copy(source: OpenFile, space: SpacePlan, planned_bytes: int) -> int:
    """Check that a file's data fits besides other planned copies, and return the space for all.

    Raises OSError and StorageError.
    """
    total_bytes = planned_bytes + data_bytes(source.fd)
    space.require(total_bytes)
    return total_bytes


def copy_open_file(
    source: OpenFile,
    target: Path,
    space: SpacePlan,
    progress: Progress,
    later_bytes: int,
) -> bool:
    """Create `target` durably, with the data, holes, permissions and time of `source`.

    The copy also gets the source's reserved ranges, if that leaves `later_bytes` for the data of
    other copies. Returns False if it does not.

    Others may read the source meanwhile. Raises OSError and StorageError, after which the caller
    removes the target.
    """
    status = os.fstat(source.fd)
    if source.is_truncated():  # a copy would hide the loss
        raise StorageError(StorageFault.SHORT, f"{source.name}: was truncated")
    name = Path(source.name)
    source_bytes = data_bytes(source.fd)
    copying = DiskProgress(progress, status.st_size, source_bytes)
    with open(target, "xb+", buffering=0, opener=files.open_private) as copy:
        fd = copy.fileno()
        lock_image(fd, str(target), shared=False)  # or it could be removed as a leftover
        overwrite_in_place(fd, overwrites_in_place(source.fd))
        if format_of(name) is ImageFormat.RAW:  # Hyper-V rejects sparse VHD and VHDX files
            make_sparse(fd)
        has_fitted = _reserve(fd, status.st_size, _ranges_to_reserve(source), space, later_bytes)
        # Reading ahead makes reserved ranges look like data, so they would be written after all.
        skips_zeroes = not (has_fitted and reports_holes_reliably(source.fd))
        is_reserved = space_used(target, os.fstat(fd)) >= source_bytes
        _copy_data(source, fd, None if is_reserved else space, copying, skips_zeroes=skips_zeroes)
        fill_ntfs_holes(target, space.require, name=name)
        _copy_attributes(source.fd, fd, status)
        with suppress(PermissionError):  # not every file system lets its users set these
            os.utime(target, ns=(status.st_atime_ns, status.st_mtime_ns))
            target.chmod(stat.S_IMODE(status.st_mode))
        sync_file(fd, whole=True)
    copying.finish()
    return has_fitted


def _ranges_to_reserve(source: OpenFile) -> list[tuple[int, int]]:
    """Return (offset, length) of a file's allocated ranges, unless its data alone needs them."""
    if sys.platform == "win32":  # it cannot reserve ranges, or measure a file without a name
        return []
    status = os.fstat(source.fd)
    size_bytes = status.st_size
    allocated_bytes = space_used(Path(source.name), status)
    if allocated_bytes >= size_bytes:
        return [(0, size_bytes)]
    if not has_fiemap(source.fd):  # reserved ranges look like holes, but a VHDX has few real ones
        is_vhdx = format_of(Path(source.name)) is ImageFormat.VHDX
        if is_vhdx and allocated_bytes > data_bytes(source.fd) + _OVERHEAD_BYTES:
            return [(0, size_bytes)]
        return []
    ranges = []
    has_reserved = False
    for extent in extents(source.fd, 0, size_bytes, anchors=True):
        if extent.state is Provisioning.ANCHORED:
            has_reserved = True
        if extent.state is not Provisioning.DEALLOCATED:
            ranges.append((extent.offset_bytes, extent.length_bytes))
    return ranges if has_reserved else []


def _reserve(
    fd: int, size_bytes: int, ranges: list[tuple[int, int]], space: SpacePlan, later_bytes: int
) -> bool:
    """Extend an empty file, and reserve all of the ranges or none. Return whether they fit."""
    set_length(fd, size_bytes)
    if ranges and sum(length for _, length in ranges) + later_bytes > space.spare_bytes():
        return False
    try:
        for offset, length in ranges:
            allocate_mode(fd, RESERVE, offset, length)
    except OSError:  # as with a quota; the data may still fit
        set_length(fd, 0)
        set_length(fd, size_bytes)
        return False
    return True


def _copy_data(
    source: OpenFile,
    fd: int,
    space: SpacePlan | None,
    progress: DiskProgress,
    *,
    skips_zeroes: bool,
) -> None:
    size_bytes = os.fstat(fd).st_size
    unflushed = FlushBatch(_UNSYNCED_BYTES)
    # Find all runs first, or the copy would follow its own readahead through reserved ranges.
    for offset, end in list(data_runs(source.fd, 0, size_bytes)):
        while offset < end:
            data = source.read_blocking(offset, min(end - offset, COPY_BYTES))
            progress.advance(offset, len(data))
            if skips_zeroes and data == bytes(len(data)):
                offset += len(data)
                continue
            if space is not None:
                space.take(len(data))
            os.lseek(fd, offset, os.SEEK_SET)
            unflushed.add(offset, len(data))
            offset += os.write(fd, data)
            if unflushed.is_full:
                with unflushed.flushing():
                    sync_file(fd)


def _copy_attributes(source: int, copy: int, status: os.stat_result) -> None:
    """Copy the owner, the ACL and a snapshot's mark, as far as this process may."""
    if sys.platform == "linux":
        with suppress(OSError):
            hand_over(copy, status.st_uid if os.geteuid() == 0 else -1, status.st_gid)
        names = []
        with suppress(OSError, AttributeError):  # Python on musl may lack the function
            names = os.listxattr(source)
        for name in sorted(names, reverse=True):  # "user" first: the ACL may make it read-only
            with suppress(OSError):
                os.setxattr(copy, name, os.getxattr(source, name))
