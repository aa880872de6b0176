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

from ...linux.mount_table import mount_table

Drive = str | int
"""The sysfs directory of a block device, a file system's device number, or a backend's name."""

_SYSFS = Path("/sys/dev/block")

_served: dict[object, Drive] = {}  # the drive of each served disk
_disk_counts: Counter[Drive] = Counter()


def drive_of(status: os.stat_result) -> Drive:
    """Return the drive that holds a file or a partition, given the result of its `stat`."""
    number = status.st_rdev if stat.S_ISBLK(status.st_mode) else status.st_dev
    if sys.platform != "linux":
        return number
    device = _SYSFS / f"{os.major(number)}:{os.minor(number)}"
    if not os.path.isdir(device):  # btrfs, ZFS and overlays have no single device
        return number
    return str(_whole_device(device))


def drives_below(number: int) -> set[Drive]:
    """Return the drives that a device number may depend on, including those below LVM or RAID.

    A file system without a block device yields its type, because the datasets of ZFS, the
    subvolumes of btrfs and the shares of a NAS often have the same drives. Blocking.
    """
    if sys.platform != "linux":
        return {number}
    name = f"{os.major(number)}:{os.minor(number)}"
    if os.path.isdir(_SYSFS / name):
        return _lowest_devices(_SYSFS / name)
    types = (mount.fs_type for mount in mount_table() if mount.device_number == name)
    return {next(types, "btrfs")}  # the mount table lacks the numbers of subvolumes


def _lowest_devices(device: Path) -> set[Drive]:
    whole = _whole_device(device)
    drives = {drive for lower in whole.glob("slaves/*") for drive in _lowest_devices(lower)}
    return drives or {str(whole)}


def _whole_device(device: Path) -> Path:
    """Return the sysfs directory of a block device, or of its drive if it is a partition."""
    device = device.resolve()
    return device.parent if os.path.exists(device / "partition") else device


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
