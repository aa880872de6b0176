"""Measure how the server's CPU time and memory grow with the number of disks.

CPU time hardly depends on other load, so one run of each size is enough.
"""

import os
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from bench.sampling import Figure, RunOptions
from bench.targets import TargetUnderTest
from pyiscsi_target.admin.control import ask
from scripts.deletion import temporary_directory
from tests.support.servers.server import serve_command, toml_document
from tests.support.storage.images import MIB
from tests.support.system.meter import cpu_seconds, resident_bytes
from tests.support.system.process import Child, child

SIZES = (100, 1000)
LUNS = 250  # of each target
START_TIMEOUT_S = 600
STATUSES = 20
CPU_RESOLUTION_S = 0.01  # a shorter CPU time reads as 0
IDLE_S = 10  # long enough for one periodic check of every disk's file


@dataclass(frozen=True)
class Cost:
    """The CPU time of each operation and of an idle second, and the final resident memory."""

    check_s: float
    start_s: float
    reload_s: float
    status_s: float
    idle_s: float
    memory_bytes: int


def _write_config(path: Path, disks: int, *, alias: str = "disks") -> None:
    """Write a config with small raw disks, and a target for every 250 of them."""
    tables: dict[str, dict[str, object]] = {
        "server": {"portals": ["127.0.0.1:0"], "state_dir": path.parent / "state", "web": False}
    }
    names = [f"disk{number}" for number in range(disks)]
    tables.update({f"disks.{name}": {"path": f"disks/{name}.img", "size": MIB} for name in names})
    for first in range(0, disks, LUNS):
        luns = dict(enumerate(names[first : first + LUNS]))
        table = {"luns": luns, "initiators": ["*"], "alias": alias}
        tables[f'targets."iqn.2026-11.example.test:target{first}"'] = table
    path.write_text(toml_document(tables), encoding="utf-8")


def _idle_s(process: Child) -> float:
    """Return the CPU time that the server uses per idle second."""
    before_s = cpu_seconds(process.pid)
    time.sleep(IDLE_S)
    return (cpu_seconds(process.pid) - before_s) / IDLE_S


def _cost(target: TargetUnderTest, directory: Path, disks: int) -> Cost:
    config, state_dir = directory / "config.toml", directory / "state"
    _write_config(config, disks)
    environment = {"PYTHONPATH": str(target.source)}
    with child(serve_command(config), cwd=directory, env=environment) as process:
        process.wait_for_line(r"event=ready\b", timeout_s=START_TIMEOUT_S)
        slow = process.matches("disk_not_ready")
        assert not slow, slow[0].string
        start_s = cpu_seconds(process.pid)
        _write_config(config, disks, alias="other")
        response = ask(state_dir, "reload", config=str(config), dry_run=False, force=False)
        assert response["applied"], response
        reload_s = cpu_seconds(process.pid) - start_s
        idle_s = _idle_s(process)
        before_s, started_s = cpu_seconds(process.pid), time.monotonic()
        for _ in range(STATUSES):
            ask(state_dir, "status")
        used_s = cpu_seconds(process.pid) - before_s
        status_s = (used_s - idle_s * (time.monotonic() - started_s)) / STATUSES
        memory_bytes = resident_bytes(process.pid)
    before = os.times().children_user + os.times().children_system
    with child(
        [*serve_command(config)[:3], "check", config], cwd=directory, env=environment
    ) as process:
        process.wait(timeout_s=START_TIMEOUT_S)
    check_s = os.times().children_user + os.times().children_system - before
    return Cost(check_s, start_s, reload_s, status_s, idle_s, memory_bytes)


def many_disks(target: TargetUnderTest, options: RunOptions) -> Iterator[Figure]:
    """Measure `check`, the first start, `reload` and `status` with few and with many disks."""
    few, many = SIZES
    with temporary_directory(dir=target.directory) as temporary:
        costs = []
        for size in SIZES:
            folder = Path(temporary) / str(size)
            folder.mkdir()
            costs.append(_cost(target, folder, size))
    for title, unit, read in _ROWS:
        less, more = map(read, costs)
        ratio = more / max(less, CPU_RESOLUTION_S / STATUSES)
        yield Figure(
            f"{title}, {many:,} disks compared with {few}", f"{ratio:.1f}x ({more:.2f} {unit})"
        )


_ROWS: tuple[tuple[str, str, Callable[[Cost], float]], ...] = (
    ("CPU time of `check`", "s", lambda cost: cost.check_s),
    ("CPU time of the first start", "s", lambda cost: cost.start_s),
    ("CPU time of `reload`", "s", lambda cost: cost.reload_s),
    ("CPU time of `status`", "s", lambda cost: cost.status_s),
    ("CPU time per idle second", "s", lambda cost: cost.idle_s),
    ("server memory", "MiB", lambda cost: cost.memory_bytes / MIB),
)
