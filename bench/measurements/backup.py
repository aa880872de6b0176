"""Measure backups: the first and the next one, their memory, and what a host notices.

BACKUP_GIB sets the size of the disk. CPU times show the cost of starting the command separately,
because it does not depend on that size. XFS needs root.
"""

import os
import random
import shutil
import statistics
import subprocess
import sys
import time
import timeit
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from bench.clients import generator_client
from bench.load_generator import Connection
from bench.sampling import Figure, RunOptions, measure
from bench.targets import TargetUnderTest, filled_image
from pyiscsi_target.client import parse_url
from pyiscsi_target.client.cdbs import test_unit_ready, write_16
from pyiscsi_target.storage.open import open_store
from pyiscsi_target.storage.request import DiskRequest
from pyiscsi_target.storage.tracking_store import TrackingStore
from scripts.deletion import delete_tree, temporary_directory
from tests.support.servers.server import Server, Setup, serving
from tests.support.storage.images import GIB, KIB, MIB
from tests.support.system.capabilities import LOOP_DEVICES, MOUNTS
from tests.support.system.small_file_system import small_file_system

DISK_BYTES = int(os.environ.get("BACKUP_GIB", "1")) * GIB
SMALL_BYTES = DISK_BYTES // 10 // (8 * MIB) * 8 * MIB
BLOCK_BYTES = 4 * KIB
KEEP = 2  # a longer chain merges the same amount each night


@dataclass(frozen=True)
class _Cost:
    """What one backup took. Reads are those of the disk, and those that check the destination."""

    time_s: float
    cpu_s: float  # of the command and the server together
    read_bytes: int
    space_bytes: int
    peak_bytes: int  # of the command and the server together
    latencies_s: list[float]


def _write(server: Server, size_bytes: int, goes_on: Callable[[int], bool]) -> list[float]:
    """Write 4 KiB at random offsets, at queue depth 1. Returns the latencies."""
    connection = Connection(parse_url(server.url()), digests=False)
    connection.start(test_unit_ready())
    connection.finish_one()  # clears the unit attention of a new session
    latencies_s: list[float] = []
    while goes_on(len(latencies_s)):
        cdb = write_16(random.randrange(size_bytes // BLOCK_BYTES) * 8, 8)
        began_s = time.monotonic()
        connection.start(cdb, data=os.urandom(BLOCK_BYTES))
        connection.finish_one()
        latencies_s.append(time.monotonic() - began_s)
    connection.close()
    return latencies_s


def _counter(pid: int, file: str, name: str) -> int:
    lines = Path(f"/proc/{pid}/{file}").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith(f"{name}:"))


def _cpu_s(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def _used_bytes(destination: Path) -> int:
    """Files on XFS share blocks, so only the file system knows their total."""
    if os.path.ismount(destination.parent):
        return shutil.disk_usage(destination.parent).used
    return sum(path.stat().st_blocks * 512 for path in destination.rglob("*"))


@dataclass(frozen=True)
class _Lab:
    target: TargetUnderTest
    server: Server
    home: Path
    size_bytes: int

    def back_up(
        self, destination: Path, kind: str, *options: str, while_writing: bool = False
    ) -> _Cost:
        pid, config = self.server.process.pid, self.home / "config.toml"
        os.sync()
        read_bytes, used_bytes = _counter(pid, "io", "rchar"), _used_bytes(destination)
        began_s, server_s = time.monotonic(), _cpu_s(pid)
        with subprocess.Popen(
            [
                sys.executable,
                "-m",
                "pyiscsi_target",
                "backup",
                config,
                destination,
                "--format",
                kind,
                *options,
            ],
            env={**os.environ, "PYTHONPATH": str(self.target.source)},
            stdout=subprocess.DEVNULL,
        ) as command:

            def runs(_: int) -> bool:
                return not os.waitid(os.P_PID, command.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)

            latencies_s = _write(self.server, self.size_bytes, runs) if while_writing else []
            _, status, usage = os.wait4(command.pid, 0)
        time_s = time.monotonic() - began_s
        if status:
            raise ValueError(f"the backup to {destination} failed")
        return _Cost(
            time_s,
            usage.ru_utime + usage.ru_stime + _cpu_s(pid) - server_s,
            _counter(pid, "io", "rchar") - read_bytes + usage.ru_inblock * 512,
            _used_bytes(destination) - used_bytes,
            (usage.ru_maxrss + _counter(pid, "status", "VmHWM")) * KIB,
            latencies_s,
        )

    def change_one_percent(self) -> None:
        count = self.size_bytes // 100 // BLOCK_BYTES
        _write(self.server, self.size_bytes, lambda done: done < count)

    def first_and_next(self, destination: Path, kind: str) -> tuple[_Cost, _Cost]:
        first = self.back_up(destination, kind)
        self.change_one_percent()
        return first, self.back_up(destination, kind)


@contextmanager
def _lab(target: TargetUnderTest, size_bytes: int) -> Iterator[_Lab]:
    with temporary_directory(dir=target.directory) as directory:
        home = Path(directory)
        setup = Setup({"disk": {"path": filled_image(home / "disk.img", size_bytes)}})
        with serving(setup, home, command=target.prefix, source=target.source) as server:
            yield _Lab(target, server, home, size_bytes)


def _incremental(name: str, first: _Cost, later: _Cost, baseline_s: float) -> Iterator[Figure]:
    ratio = first.time_s / baseline_s
    yield Figure(
        f"{name}: first backup of {DISK_BYTES // GIB} GiB, relative to cp and sha256sum",
        f"{ratio:.2f}x ({first.time_s:.0f} s)",
    )
    for what, share, amount in (
        ("time", later.time_s / first.time_s, f"{later.time_s:.1f} s"),
        ("reads", later.read_bytes / first.read_bytes, f"{later.read_bytes // MIB} MiB"),
        ("space", later.space_bytes / first.space_bytes, f"{later.space_bytes // MIB} MiB"),
    ):
        title = f"{name}: {what} of the next backup, after 1% changed in random 4 KiB writes"
        yield Figure(title, f"{share:.1%} ({amount})")


def _nightly(lab: _Lab, destination: Path, first: _Cost) -> Iterator[Figure]:
    """Continue a VHDX chain with `--keep`: an ordinary night, and one with the weekly checks."""
    start_s = min(lab.back_up(destination, "vhdx", "--dry-run").cpu_s for _ in range(2))
    for title, options in (
        ("a backup with --keep, including the merge, after 1% changed", ()),
        ("the same with the weekly verification and full read", ("--check-every", "0")),
    ):
        lab.change_one_percent()
        cost = lab.back_up(destination, "vhdx", "--keep", str(KEEP), *options)
        cpu_s, full_s = cost.cpu_s - start_s, first.cpu_s - start_s
        for what, share, amount in (
            ("CPU time", cpu_s / full_s, f"{cpu_s:.1f} of {full_s:.1f} s, plus {start_s:.1f} s"),
            ("reads", cost.read_bytes / first.read_bytes, f"{cost.read_bytes // MIB} MiB"),
        ):
            yield Figure(f"VHDX: {what} of {title}", f"{share:.1%} ({amount})")


def backup(target: TargetUnderTest, run: RunOptions) -> Iterator[Figure]:
    """Back up dedicated servers with one raw disk each."""
    with _lab(target, SMALL_BYTES) as lab:
        os.sync()
        began_s = time.monotonic()
        subprocess.run(["cp", "--reflink=never", "disk.img", "copy"], cwd=lab.home, check=True)
        subprocess.run(["sha256sum", "copy"], cwd=lab.home, check=True, capture_output=True)
        baseline_s = (time.monotonic() - began_s) * DISK_BYTES / SMALL_BYTES  # to save a minute
        small = lab.back_up(lab.home / "backups", "vhdx")
        ends_s = time.monotonic() + run.duration_s
        alone = _write(lab.server, SMALL_BYTES, lambda _: time.monotonic() < ends_s)
        during = lab.back_up(lab.home / "other", "vhdx", while_writing=True).latencies_s
    for name, side in (("without a backup", alone), ("during a full backup", during)):
        median_s, p99_s = statistics.median(side), statistics.quantiles(side, n=100)[-1]
        value = f"{median_s * 1e6:.0f} us, 99th percentile {p99_s * 1e6:.0f} us"
        yield Figure(f"4 KiB write, QD 1, {name}", value)
    with _lab(target, DISK_BYTES) as lab:
        first, later = lab.first_and_next(lab.home / "backups", "vhdx")
        yield from _incremental("VHDX", first, later, baseline_s)
        yield from _nightly(lab, lab.home / "backups", first)
        delete_tree(lab.home / "backups")
        growth = first.peak_bytes / small.peak_bytes
        yield Figure(
            "peak memory of command and server, relative to a tenth of the size",
            f"{growth:.2f}x ({first.peak_bytes // MIB} MiB)",
        )
        if shutil.which("mkfs.xfs") and MOUNTS.is_available and LOOP_DEVICES.is_available:
            with small_file_system(lab.home, "xfs", size_bytes=2 * DISK_BYTES) as mounted:
                costs = lab.first_and_next(mounted / "backups", "raw")
            yield from _incremental("raw on XFS", *costs, baseline_s)


def tracking(target: TargetUnderTest, run: RunOptions) -> Iterator[Figure]:
    """Time what change tracking adds to a write. It is smaller than the noise between two loads."""
    load = run.load(BLOCK_BYTES, 32)
    write_us = min(
        measure(target, generator_client("--write"), load).cpu_us for _ in range(run.rounds)
    )
    offsets, data = [random.randrange(256) * BLOCK_BYTES for _ in range(1000)], (bytes(512),)
    with open_store("ram:", DiskRequest(size_bytes=MIB, base=target.directory)) as store:
        bare_s, tracked_s = (
            min(
                timeit.repeat(lambda w=write: [w(at, data) for at in offsets], number=1, repeat=200)
            )  # type: ignore[misc]
            for write in (store.write_now, TrackingStore(store).write_now)
        )
    added_us = (tracked_s - bare_s) * 1e6 / len(offsets)
    yield Figure(
        "CPU that change tracking adds to a 4 KiB write, QD 32",
        f"{added_us / write_us:.1%} ({added_us:.2f} of {write_us:.1f} us)",
    )


BACKUP_FIGURES: dict[str, Callable[[TargetUnderTest, RunOptions], Iterator[Figure]]] = {
    "backup": backup,
    "tracking": tracking,
}
