"""Measure the routes of Windows, macOS and ZFS on Linux, whose system calls stand in for theirs.

The figures show what each route costs in the server. `prove-windows.ps1` measures a real Windows.
"""

import statistics
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import mkdtemp

from bench.cluster.servers import LoadGenerator, ServedDisk
from bench.cluster.workloads import SMALL, Disk
from bench.sampling import Figure, RunOptions
from bench.targets import TargetUnderTest, filled_image
from scripts.deletion import temporary_directory
from tests.support.servers.server import Setup, serving
from tests.support.servers.tgtd import tgtd
from tests.support.storage.images import MIB
from tests.support.system import other_platforms

MISS_IMAGE_BYTES = 64 * MIB


@dataclass(frozen=True)
class Workload:
    title: str
    arguments: str  # of `cluster_load`
    disk: Disk = Disk.CACHED


WORKLOADS = (
    Workload("cached 4 KiB read, QD 32", "-d 32"),
    Workload("cached 4 KiB write, QD 32", "-w 100 -d 32"),
    Workload("cached 4 KiB write, QD 1", "-w 100"),
    Workload("cached 4 KiB, 30% write-back writes, QD 32", "-w 30 -d 32"),
    Workload("log", "-w 100 -f -s", Disk.UNCACHED),
    Workload("OLTP", "-b 8192 -w 30 -f -d 32", Disk.UNCACHED),
)


@dataclass(frozen=True)
class Lab:
    """Starts servers with one raw image each, and measures them."""

    target: TargetUnderTest
    run: RunOptions
    directory: Path
    servers: ExitStack
    generator: LoadGenerator

    def serve(
        self, platform: str, route: str, size_bytes: int, miss_percent: int = 0
    ) -> ServedDisk:
        directory = Path(mkdtemp(dir=self.directory))
        image = filled_image(directory / "disk.img", size_bytes)
        setup = Setup({"disk": {"path": image, "io_route": route}})
        script = [sys.executable, "-P", other_platforms.__file__, platform, str(miss_percent)]
        command = [*self.target.prefix, *script]
        server = serving(setup, directory, command=command, source=self.target.source)
        return ServedDisk(self.servers.enter_context(server), 0, image)

    def serve_tgtd(self, size_bytes: int) -> ServedDisk:
        image = filled_image(self.directory / "tgtd.img", size_bytes)
        server = tgtd([image], command=self.target.prefix)
        return ServedDisk(self.servers.enter_context(server), 1, image)

    def median_iops(self, workload: Workload, servers: Sequence[ServedDisk]) -> list[float]:
        """Run the workload on the servers alternately, and return the result of each."""
        rounds = [[self._iops(workload, disk) for disk in servers] for _ in range(self.run.rounds)]
        return [statistics.median(results) for results in zip(*rounds, strict=True)]

    def _iops(self, workload: Workload, disk: ServedDisk) -> float:
        disk.prepare(workload.disk)
        return self.generator.run(disk, workload.arguments, self.run.duration_s).operations_per_s


@contextmanager
def _lab(target: TargetUnderTest, run: RunOptions) -> Iterator[Lab]:
    with temporary_directory(dir=target.directory) as temporary, ExitStack() as servers:
        generator = LoadGenerator(Path(temporary), run.client_pin)
        yield Lab(target, run, Path(temporary), servers, generator)


def windows_routes(target: TargetUnderTest, run: RunOptions) -> Iterator[Figure]:
    """Compare both of Windows' routes with tgtd."""
    with _lab(target, run) as lab:
        servers = (
            lab.serve("windows", "inline", SMALL.image_bytes),
            lab.serve_tgtd(SMALL.image_bytes),
            lab.serve("windows", "auto", SMALL.image_bytes),
        )
        for workload in WORKLOADS:
            inline, reference, threads = lab.median_iops(workload, servers)
            ratio = inline / reference
            yield Figure(
                f"Windows' inline route, measured on Linux: {workload.title}, relative to tgtd",
                f"{ratio:.2f}x ({inline:.0f} IOPS; threads: {threads / reference:.2f}x)",
            )


def cache_misses(target: TargetUnderTest, run: RunOptions) -> Iterator[Figure]:
    """Compare the routes that cannot predict a cache miss with threads, on a simulated drive."""
    workload = Workload("4 KiB read, QD 32", "-d 32")
    latency_ms = other_platforms.MISS_S * 1000
    for percent in (100, 10):
        with _lab(target, run) as lab:
            routes = {
                "Windows' inline route": lab.serve("windows", "inline", MISS_IMAGE_BYTES, percent),
                "ZFS and macOS": lab.serve("zfs", "auto", MISS_IMAGE_BYTES, percent),
            }
            reference = lab.serve("windows", "auto", MISS_IMAGE_BYTES, percent)
            threads, *results = lab.median_iops(workload, [reference, *routes.values()])
        for name, iops in zip(routes, results, strict=True):
            yield Figure(
                f"Cache misses of {latency_ms:g} ms, simulated on Linux: {name}, {percent}% misses,"
                f" {workload.title}, relative to threads",
                f"{iops / threads:.2f}x ({iops:.0f} IOPS)",
            )
