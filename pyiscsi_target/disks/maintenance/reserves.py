"""How much space maintenance must leave free for the served disks; see `storage.space`."""

import os
import shutil
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from ...storage.directories import nearest_existing
from ...storage.file.allocation import space_used
from ...storage.space import Reserves, least_reserve_bytes
from ...util.deadlines import run_unless_stalled
from ...util.files import is_file
from ...util.threads import run_in_thread
from ..disk import ServedDisk
from ..free_space import warning_bytes
from ..served import ServedDisks

_TIMEOUT_S = 3.0


def least_reserves(path: Path) -> Reserves:
    """Return the least space that must stay free on the file system of `path`. Blocking.

    Unlike `measure_reserves`, this does not consider the disks on it.
    """
    with suppress(OSError):
        directory = nearest_existing(path.parent)
        return {directory.stat().st_dev: least_reserve_bytes(shutil.disk_usage(directory).total)}
    return {}


async def measure_reserves(disks: ServedDisks) -> tuple[Reserves, set[ServedDisk]]:
    """Return the bytes that must stay free on each file system, and the fully allocated disks.

    Each thin disk is left as much room as its free-space warning asks for, but all together no more
    than a quarter of the file system. A file system that hangs is left out.
    """
    totals: dict[int, int] = {}
    wanted: dict[int, int] = {}
    allocated: set[ServedDisk] = set()

    def measure(directory: Path, disks_there: Sequence[ServedDisk]) -> None:
        with suppress(OSError):
            has_lost_file = any(disk.is_file_lost for disk in disks_there)
            # The loop below finds a file system through its disks' files. That misses the state
            # directory, which has no disks, and a lost file, which hosts still write to.
            if not disks_there or has_lost_file:
                totals[directory.stat().st_dev] = shutil.disk_usage(directory).total
        for disk in disks_there:
            with suppress(OSError):
                if disk.path is None or not is_file(disk.path):
                    continue
                status, size_bytes = os.stat(disk.path), disk.unit.store.size_bytes
                totals[status.st_dev] = shutil.disk_usage(disk.path.resolve().parent).total
                growth = max(0, size_bytes - space_used(disk.path, status))
                room = min(growth, warning_bytes(disk.config, size_bytes))
                wanted[status.st_dev] = wanted.get(status.st_dev, 0) + room
                if not growth:
                    allocated.add(disk)

    by_directory: dict[Path, list[ServedDisk]] = {}
    for disk in disks.by_name.values():
        if disk.path is not None:
            by_directory.setdefault(disk.path.parent, []).append(disk)
    state_dirs = {disk.backend.records.store.directory for disk in disks.by_name.values()}
    groups = [*((directory, ()) for directory in state_dirs), *by_directory.items()]
    calls = {
        (directory, "disks" if there else "state"): partial(measure, directory, there)
        for directory, there in groups
    }
    await run_in_thread(partial(run_unless_stalled, calls, _TIMEOUT_S))
    reserves = {
        device: max(least_reserve_bytes(total), min(wanted.get(device, 0), total // 4))
        for device, total in dict(totals).items()
    }
    devices = [disk.device for disk in disks.by_name.values() if disk.device is not None]
    return dict.fromkeys(devices, 0) | reserves, allocated
