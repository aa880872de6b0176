"""Copies a range within the kernel, between two open files or within one.

XFS, btrfs and some others share the blocks, which takes neither time nor space. Other file systems
copy the data. A hole may become data.
"""

import os

from ..file_system import ZFS, file_system_type, is_remote, linux_version
from .libc import kernel_copies

# Kernels before 5.3 do not validate these copies properly; see "Bugs" in copy_file_range(2).
IS_POSSIBLE = hasattr(kernel_copies, "copy_file_range") and linux_version() >= (5, 3)


def _share_file_system(source: int, target: int) -> bool:
    """Return whether two files may be on the same file system.

    On btrfs, each subvolume has a separate device number, with the major number 0.
    """
    devices = {os.fstat(source).st_dev, os.fstat(target).st_dev}
    return len(devices) == 1 or not any(map(os.major, devices))


def copy_range(source: int, target: int, from_bytes: int, to_bytes: int, length_bytes: int) -> int:
    """Copy between two descriptors, and return the number of bytes copied.

    After a short copy, the caller reads and writes the rest, which either succeeds or reports the
    error. Nothing is copied if the source is remote or on another file system than `target`,
    because a hung source would stall the target.
    """
    # ZFS may clone stale blocks; see `clones_reliably`
    if file_system_type(source) == ZFS:
        return 0
    copied = 0
    if IS_POSSIBLE and not is_remote(source) and _share_file_system(source, target):
        while copied < length_bytes:
            left = length_bytes - copied
            try:
                count = kernel_copies.copy_file_range(
                    source, target, left, from_bytes + copied, to_bytes + copied
                )
            except OSError:
                break
            if not count:
                break
            copied += count
    return copied
