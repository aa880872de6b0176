"""What occupies the drives that have images or backups.

The figures come from the files that the config and the backup manifests list, so no drive is
scanned. Everything here blocks.
"""

import os
import shutil
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TypedDict

from ..admin.actions.disk_inventory import list_disks
from ..admin.jobs.backup_report import known_destinations
from ..backup.destination import backups_in, mount_point
from ..config.model import Config
from ..config.pipe import base_dir_of
from ..storage.base import StorageError
from ..storage.schemes import image_path
from ..util.deadlines import SPIN_UP_S, run_unless_stalled

_Use = tuple[Path, dict[str, int]]  # a directory, and the bytes of each kind in it


class DriveInfo(TypedDict):
    """The usage of a file system. `growth_bytes` is how much its thin disks can still grow."""

    path: str
    disk_bytes: int
    snapshot_bytes: int
    backup_bytes: int
    other_bytes: int
    free_bytes: int
    growth_bytes: int


def list_drives(config: Config, file: Path) -> list[DriveInfo]:
    """List the available drives, starting with those of the disks. Raises StateError."""
    directories: dict[int, Path] = {}
    totals: dict[int, Counter[str]] = defaultdict(Counter)
    for directory, sizes in (*_images(config, file), *_backups(config)):
        with suppress(OSError):
            device = directory.stat().st_dev
            directories.setdefault(device, directory)
            totals[device].update(sizes)
    drives = []
    for device, directory in directories.items():
        with suppress(OSError):
            drives.append(_drive(directory, totals[device]))
    return drives


def _drive(directory: Path, sizes: Counter[str]) -> DriveInfo:
    _, left, free = shutil.disk_usage(directory)
    # Files that share blocks can add up to more than the drive's used space, so limit each sum.
    for kind in ("disks", "snapshots", "backups"):
        sizes[kind] = min(sizes[kind], left)
        left -= sizes[kind]
    return {
        "path": mount_point(directory),
        "disk_bytes": sizes["disks"],
        "snapshot_bytes": sizes["snapshots"],
        "backup_bytes": sizes["backups"],
        "other_bytes": left,
        "free_bytes": free,
        "growth_bytes": sizes["growth"],
    }


def _images(config: Config, file: Path) -> Iterator[_Use]:
    for info in list_disks(config, file, None):
        disk, total = config.disks[info["name"]], info["allocated_bytes"]
        if total is None or (image := image_path(disk.path, base_dir_of(file))) is None:
            continue
        snapshots = [snapshot["file_bytes"] for snapshot in info["snapshots"]]
        own, size = total - sum(snapshots), info["size_bytes"] or 0
        # A new snapshot takes over the image file, but deleting it would not free the disk's data.
        # The largest file therefore counts as the disk, and the rest as snapshots.
        largest = max([own, *snapshots])
        growth = 0 if disk.read_only else max(0, min(size, disk.space_limit or size) - own)
        sizes = {"disks": largest, "snapshots": total - largest, "growth": growth}
        yield Path(os.path.realpath(image)).parent, sizes


def _backups(config: Config) -> Iterator[_Use]:
    calls = {folder: partial(_backup_bytes, folder) for folder in known_destinations(config)}
    for folder, total in run_unless_stalled(calls, SPIN_UP_S).items():
        if total is not None:
            yield folder, {"backups": total}


def _backup_bytes(folder: Path) -> int | None:
    with suppress(StorageError):
        families, total = set(), 0
        for backup in reversed(backups_in(folder)):
            for image in backup.images.values():
                family = (image.disk, image.entry.family or image.backup.path)
                with suppress(OSError):
                    total += image.used_bytes(has_base=family in families)
                    families.add(family)
        return total
    return None
