"""Measure the longest wait of a read while snapshots of large chains or many disks change."""

import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from bench.load_generator import Connection
from bench.sampling import Figure, RunOptions
from bench.targets import TargetUnderTest
from pyiscsi_target.admin.control import ask
from pyiscsi_target.client import parse_url
from pyiscsi_target.client.cdbs import read_16
from pyiscsi_target.storage.base import ImageKind
from pyiscsi_target.storage.create import NewImage, create_image
from pyiscsi_target.storage.formats import ImageFormat
from scripts.deletion import temporary_directory
from tests.support.servers.server import Setup, serving
from tests.support.storage.images import GIB
from tests.support.storage.large_chains import large_chain
from tests.support.system.meter import cpu_seconds

CHAINS = (  # title, suffix, size, snapshots, disks
    ("200 GiB VHDX with 4 half-full snapshots", ".vhdx", 200 * GIB, 4, 1),
    ("four such disks together", ".vhdx", 200 * GIB, 4, 4),
    ("almost empty 2040 GiB VHD", ".vhd", 2040 * GIB, 1, 1),
    ("1 GiB VHDX with 48 snapshots", ".vhdx", GIB, 48, 1),
)
STEPS = (("taking", "snapshot"), ("restoring", "restore"), ("deleting", "delete-snapshot"))
FEW_DISKS, MANY_DISKS = 10, 100


class Duration(NamedTuple):
    longest_wait_s: float
    total_s: float


def snapshot_pause(target: TargetUnderTest, run: RunOptions) -> Iterator[Figure]:
    """The files are sparse, and a host reads from the first disk every 2 ms."""
    for title, suffix, size_bytes, snapshots, disks in CHAINS:
        with temporary_directory(dir=target.directory) as home:
            names = [f"data{number}" for number in range(disks)]
            for name in names:
                large_chain(Path(home, name + suffix), size_bytes, snapshots)
            steps = _time_steps(target, Path(home), names, suffix, lambda pid: time.monotonic())
        waits_s = {step: duration.longest_wait_s for step, duration in steps.items()}
        yield Figure(
            f"Longest wait for a snapshot, {title}",
            ", ".join(f"{step} {wait_s:.2f} s" for step, wait_s in waits_s.items()),
        )
    yield from _many_disks(target)


def _many_disks(target: TargetUnderTest) -> Iterator[Figure]:
    """Measure in the server's CPU time, which depends little on the drive and on other load."""
    results = {}
    for count in (FEW_DISKS, MANY_DISKS):
        with temporary_directory(dir=target.directory) as home:
            names = [f"data{number}" for number in range(count)]
            for name in names:
                create_image(
                    Path(home, f"{name}.vhdx"), NewImage(ImageFormat.VHDX, ImageKind.DYNAMIC, GIB)
                )
            results[count] = _time_steps(target, Path(home), names, ".vhdx", cpu_seconds)
    for step, many in results[MANY_DISKS].items():
        few = results[FEW_DISKS][step]
        yield Figure(
            f"Server CPU time while a read waits, {step} a snapshot of {MANY_DISKS} empty disks",
            f"{many.longest_wait_s:.2f} s (whole request: {many.total_s:.2f} s;"
            f" with {FEW_DISKS} disks: {few.total_s:.2f} s)",
        )


def _time_steps(
    target: TargetUnderTest,
    home: Path,
    names: list[str],
    suffix: str,
    clock: Callable[[int], float],
) -> dict[str, Duration]:
    """Run the `STEPS` while a host reads. The `clock` receives the server's process ID."""
    # By default, a snapshot needs free space for 10% of each of these large disks.
    setup = Setup({name: {"path": name + suffix, "space_warning": 0} for name in names})
    durations: dict[str, Duration] = {}
    with (
        serving(setup, home, command=target.prefix, source=target.source) as server,
        ThreadPoolExecutor() as pool,
    ):
        connection = Connection(parse_url(server.url()), digests=False)
        pid = server.process.pid

        def wait_for_read() -> float:
            began_s = clock(pid)
            connection.start(read_16(0, 1), read_bytes=512)
            connection.finish_one()
            return clock(pid) - began_s

        for step, request in STEPS:
            arguments = {"disks": names, "snapshot": "new", "force": True}
            start_s = clock(pid)
            change, waits_s = pool.submit(ask, home / "state", request, **arguments), [0.0]
            while not change.done():
                waits_s.append(wait_for_read())
                time.sleep(0.002)
            change.result()
            durations[step] = Duration(max(waits_s), clock(pid) - start_s)
        connection.close()
    return durations
