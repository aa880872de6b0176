"""The memory and processors available to this process, taking control groups into account."""

import os
import sys
from collections.abc import Iterator
from pathlib import Path

CGROUPS = Path("/sys/fs/cgroup")
OWN_CGROUP = Path("/proc/self/cgroup")
_UNKNOWN_BYTES = 1 << 30  # assumed if the system does not report its memory


def available_bytes() -> int:
    """Return the physical memory, or the lowest memory limit of this process's control groups."""
    try:
        host_bytes = _physical_bytes()
    except OSError, ValueError:
        host_bytes = _UNKNOWN_BYTES
    limits = (
        _numbers(group / ("memory.limit_in_bytes" if is_v1 else "memory.max"))
        for group, is_v1 in _cgroups("memory")
    )
    return min([host_bytes, *(limit[0] for limit in limits if limit)])


def _physical_bytes() -> int:
    if sys.platform == "win32":
        from ...windows.memory import physical_bytes

        return physical_bytes()
    return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")


def available_processors() -> float:
    """Return the number of usable processors, or the lowest CPU quota of the control groups."""
    count = os.process_cpu_count() or 1
    quotas = (
        _numbers(group / "cpu.cfs_quota_us") + _numbers(group / "cpu.cfs_period_us")
        if is_v1
        else _numbers(group / "cpu.max")
        for group, is_v1 in _cgroups("cpu")
    )
    return min([count, *(quota[0] / quota[1] for quota in quotas if len(quota) == 2)])


def _cgroups(controller: str) -> Iterator[tuple[Path, bool]]:
    """Yield the control groups that limit this process, and whether each is v1 (cgroups(7))."""
    try:
        lines = OWN_CGROUP.read_text().splitlines()
    except OSError:
        return
    for line in lines:
        _, controllers, path = line.split(":", 2)
        if controllers and controller not in controllers.split(","):
            continue
        root = CGROUPS / controller if controllers else CGROUPS
        group = root / path.lstrip("/")
        for directory in (group, *group.parents):
            if directory.is_relative_to(root):
                yield directory, bool(controllers)


def _numbers(file: Path) -> list[int]:
    """Return the numbers in a file, or none if it is missing or means no limit ("max" or -1)."""
    try:
        numbers = [int(word) for word in file.read_text().split()]
    except OSError, ValueError:
        return []
    return numbers if min(numbers, default=-1) >= 0 else []
