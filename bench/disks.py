"""Measure what ten times the disks cost the server: processor time and memory.

Processor time does not depend on what else the machine does, so one run of each size is enough.
"""

import os
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

from bench.scenarios import Figure, RunOptions
from bench.subjects import Subject
from pyiscsi_target.admin.control import ask
from tests.support.servers.server import serve_command, toml_document
from tests.support.storage.images import MIB
from tests.support.system.process import Child, child

SIZES = (250, 2500)
LUNS = 250  # of each target
MAX_RATIO = 12.0
START_TIMEOUT_S = 600
STATUSES = 20
IDLE_S = 10  # a round over the files of all disks


@dataclass(frozen=True)
class Cost:
    """Processor seconds of each operation and of an idle second, and the memory afterwards."""

    check_s: float
    start_s: float
    reload_s: float
    status_s: float
    idle_s: float
    memory_bytes: int


def _write_config(path: Path, disks: int, *, alias: str = "disks") -> None:
    """A config with small raw disks, and a target for every 250 of them."""
    tables: dict[str, dict[str, object]] = {
        "server": {"portals": ["127.0.0.1:0"], "state_dir": path.parent / "state", "web": False}
    }
    names = [f"disk{number}" for number in range(disks)]
    tables.update({f"disks.{name}": {"path": f"disks/{name}.img", "size": MIB} for name in names})
    for first in range(0, disks, LUNS):
        luns = dict(enumerate(names[first : first + LUNS]))
        target = {"luns": luns, "initiators": ["*"], "alias": alias}
        tables[f'targets."iqn.2026-11.example.test:target{first}"'] = target
    path.write_text(toml_document(tables), encoding="utf-8")


def _cpu_s(process: Child) -> float:
    """Processor time that a running process has used."""
    fields = Path(f"/proc/{process.pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def _idle_s(process: Child) -> float:
    """Processor time that the server takes in a second without requests."""
    before_s = _cpu_s(process)
    time.sleep(IDLE_S)
    return (_cpu_s(process) - before_s) / IDLE_S


def _memory_bytes(process: Child) -> int:
    lines = Path(f"/proc/{process.pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) << 10 for line in lines if line.startswith("VmRSS"))


def _cost(subject: Subject, home: Path, disks: int) -> Cost:
    config, state_dir = home / "config.toml", home / "state"
    _write_config(config, disks)
    environment = {"PYTHONPATH": str(subject.source)}
    with child(serve_command(config), cwd=home, env=environment) as process:
        process.wait_for_line(r"event=ready\b", timeout_s=START_TIMEOUT_S)
        slow = process.matches("disk_not_ready")
        assert not slow, slow[0].string
        start_s = _cpu_s(process)
        _write_config(config, disks, alias="other")
        answer = ask(state_dir, "reload", config=str(config), dry_run=False, force=False)
        assert answer["applied"], answer
        reload_s = _cpu_s(process) - start_s
        idle_s = _idle_s(process)
        before_s, began_s = _cpu_s(process), time.monotonic()
        for _ in range(STATUSES):
            ask(state_dir, "status")
        used_s = _cpu_s(process) - before_s
        status_s = (used_s - idle_s * (time.monotonic() - began_s)) / STATUSES
        memory_bytes = _memory_bytes(process)
    before = os.times().children_user + os.times().children_system
    with child([*serve_command(config)[:3], "check", config], cwd=home, env=environment) as process:
        process.wait(timeout_s=START_TIMEOUT_S)
    check_s = os.times().children_user + os.times().children_system - before
    return Cost(check_s, start_s, reload_s, status_s, idle_s, memory_bytes)


def disks(subject: Subject, options: RunOptions) -> Iterator[Figure]:
    """Check, start, reload and ask servers with few and with many disks."""
    few, many = SIZES
    with tempfile.TemporaryDirectory(dir=subject.home) as home:
        costs = []
        for size in SIZES:
            folder = Path(home) / str(size)
            folder.mkdir()
            costs.append(_cost(subject, folder, size))
    for title, unit, read in _ROWS:
        less, more = map(read, costs)
        ratio = more / less
        yield Figure(
            f"{title}, {many:,} disks compared with {few}",
            f"{ratio:.1f}x ({more:.2f} {unit})",
            f"<= {MAX_RATIO:.0f}x",
            ratio <= MAX_RATIO,
        )


_ROWS: tuple[tuple[str, str, Callable[[Cost], float]], ...] = (
    ("CPU time of `check`", "s", lambda cost: cost.check_s),
    ("CPU time of the first start", "s", lambda cost: cost.start_s),
    ("CPU time of `reload`", "s", lambda cost: cost.reload_s),
    ("CPU time of `status`", "s", lambda cost: cost.status_s),
    ("CPU time per idle second", "s", lambda cost: cost.idle_s),
    ("server memory", "MiB", lambda cost: cost.memory_bytes / MIB),
)

DISK_FIGURES: dict[str, Callable[[Subject, RunOptions], Iterator[Figure]]] = {"disks": disks}
