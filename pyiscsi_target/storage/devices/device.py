"""A block device as described by sysfs, which any user can read, even in a container."""

import os
import stat
import sys
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Self

ROOT = Path("/")  # tests substitute a directory that imitates /sys, /proc and /dev


@dataclass(frozen=True, slots=True)
class Device:
    """A disk, partition or volume, identified by its sysfs directory."""

    folder: Path

    @classmethod
    def numbered(cls, number: int) -> Self | None:
        """Return the device with this number (`st_rdev`), or None if it is not in sysfs."""
        link = ROOT / "sys/dev/block" / f"{os.major(number)}:{os.minor(number)}"
        return cls(link.resolve()) if link.exists() else None

    @property
    def name(self) -> str:
        """The kernel name, such as `sdb1`. It can change after a reboot."""
        return self.folder.name.replace("!", "/")

    @property
    def node(self) -> Path:
        return ROOT / "dev" / self.name

    def read(self, attribute: str) -> str:
        """Return a sysfs attribute, or an empty string if the device does not have it."""
        try:
            return (self.folder / attribute).read_text(errors="replace").strip()
        except OSError:
            return ""

    @property
    def disk(self) -> Device:
        """The disk that contains this partition, or the device itself if it is not a partition."""
        return Device(self.folder.parent) if self.read("partition") else self

    @property
    def partitions(self) -> Iterator[Device]:
        return (Device(attribute.parent) for attribute in sorted(self.folder.glob("*/partition")))

    @property
    def holders(self) -> Iterator[Device]:
        """The devices stacked on top of this one, such as logical volumes and RAID arrays."""
        return (Device(link.resolve()) for link in sorted(self.folder.glob("holders/*")))


def device_at(path: Path) -> Device | None:
    """Return the block device at `path`, or None if there is none in sysfs. Blocking."""
    # Windows drives are block devices too, but have no device number.
    if sys.platform == "win32":
        return None
    try:
        status = path.stat()
    except OSError:
        return None
    return Device.numbered(status.st_rdev) if stat.S_ISBLK(status.st_mode) else None


def all_devices() -> Iterator[Device]:
    """Return all disks, partitions and volumes.

    Hidden devices, such as the NVMe path `nvme0c0n1`, are omitted because they have no node.
    """
    devices = (Device(link.resolve()) for link in sorted((ROOT / "sys/class/block").glob("*")))
    return (device for device in devices if device.read("hidden") != "1")
