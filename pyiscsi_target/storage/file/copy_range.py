"""Copying within the kernel, from one open file to another or to another place of the same one.

XFS, btrfs and others let both places share their blocks, which takes no time and no space. Other
file systems copy the data. A hole may become data.
"""

import os
import re

from .file_system import is_remote

_LEAST_RELEASE = (5, 3)  # older ones lack checks: copy_file_range(2), "Bugs"


def _is_possible() -> bool:
    if not hasattr(os, "copy_file_range"):  # it is not Linux
        return False
    release = re.findall(r"\d+", os.uname().release)
    return tuple(map(int, release[:2])) >= _LEAST_RELEASE


IS_POSSIBLE = _is_possible()


def _are_together(source: int, target: int) -> bool:
    """Whether two files are in one file system.

    On btrfs, each subvolume has a device number of its own, with the major number 0.
    """
    devices = {os.fstat(source).st_dev, os.fstat(target).st_dev}
    return len(devices) == 1 or not any(map(os.major, devices))


def copy_range(source: int, target: int, from_bytes: int, to_bytes: int, length_bytes: int) -> int:
    """Copy between two descriptors. Returns how many bytes were copied.

    If that is less than asked, reading and writing the rest tells why, or succeeds. A server,
    another process or another disk may hang, and would hold up the target. So their files are not
    copied here.
    """
    copied = 0
    if IS_POSSIBLE and not is_remote(source) and _are_together(source, target):
        while copied < length_bytes:
            left = length_bytes - copied
            try:
                count = os.copy_file_range(
                    source, target, left, from_bytes + copied, to_bytes + copied
                )
            except OSError:
                break
            if not count:
                break
            copied += count
    return copied
