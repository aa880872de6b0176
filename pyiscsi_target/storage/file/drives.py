"""Records which drives the served disks are on, to decide whether the event loop may risk a wait.

Any write can wait for its drive, because its timestamp update goes through the file system's
journal. If that drive hangs, a write on the event loop stops all disks. That costs nothing while
all disks are on that drive, and is otherwise avoided by using threads.
"""

import os
import stat
import sys
from collections import Counter
from pathlib import Path

Drive = str | int
"""The sysfs directory of a block device, a file system's device number, or a backend's name."""

_served: dict[object, Drive] = {}  # the drive of each served disk
_disk_counts: Counter[Drive] = Counter()


def drive_of(status: os.stat_result) -> Drive:
    """Return the drive that holds a file or a partition, given the result of its `stat`."""
    number = status.st_rdev if stat.S_ISBLK(status.st_mode) else status.st_dev
    if sys.platform != "linux":
        return number
    device = Path(f"/sys/dev/block/{os.major(number)}:{os.minor(number)}")
    if not os.path.isdir(device):  # btrfs, ZFS and overlays have no single device
        return number
    device = device.resolve()
    return str(device.parent if os.path.exists(device / "partition") else device)


def set_drive(disk: object, drive: Drive | None) -> None:
    """Record the drive of a served disk, or None if it is in memory or has been closed."""
    if drive is not None:
        _disk_counts[drive] += 1
    if (previous := _served.pop(disk, None)) is not None:
        _disk_counts[previous] -= 1
        if not _disk_counts[previous]:
            del _disk_counts[previous]
    if drive is not None:
        _served[disk] = drive


def holds_all_disks(drive: Drive) -> bool:
    """Return whether no served disk is on another drive."""
    return len(_disk_counts) <= (drive in _disk_counts)
