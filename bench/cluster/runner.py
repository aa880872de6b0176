"""Prepare the images and servers for the cluster workloads, and run them."""

import os
import statistics
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from bench.clients import MARGIN_S
from bench.cluster.slices import DEFAULT_WEIGHT, top_level_group
from bench.cluster.workloads import LARGE, LOG_BYTES, Disk, Route, Storage, Workload
from bench.progress import Progress
from bench.sampling import RunOptions
from bench.targets import disk_command, filled_image, pinned
from pyiscsi_target.cli.systemd import CPU_WEIGHT
from pyiscsi_target.util.scheduling import PRIORITY_VARIABLE, RAISED
from scripts.deletion import temporary_directory
from tests.support.servers.server import ROOT, TARGET, Server, Setup, serving
from tests.support.servers.tgtd import tgtd
from tests.support.storage.images import MIB, sparse_image
from tests.support.system.meter import Meter
from tests.support.system.process import child, run_tool
from tests.support.system.slow_flush import slow_flush_file_system

FORMATS = {"raw": ".img", "VHDX": ".vhdx"}
_NEW_DISKS = (Disk.EMPTY, Disk.ZEROED)
# A script instead of a module, because it must also work with an older checkout.
_THREADS_ONLY = """
import runpy, sys
from pyiscsi_target.storage.file.engine.calls import PositionedCalls
PositionedCalls.runs_inline = False
del sys.argv[:3]
runpy.run_module(sys.argv[0], run_name="__main__")
"""
_PREFIXES = {
    Route.NO_IO_URING: (sys.executable, "-m", "tests.support.system.seccomp"),
    Route.THREADS: (sys.executable, "-c", _THREADS_ONLY),
}
# The loop ends with its parent, so that a killed benchmark leaves no CPU busy.
_BUSY_LOOP = """
import os, sys
print("running", file=sys.stderr, flush=True)
while os.getppid() == int(sys.argv[1]):
    sum(range(1_000_000))
"""


@dataclass(frozen=True)
class Run:
    iops: float
    cpu_us: float  # of the server, per command
    p99_ms: float
    busy_cpus: float = 0  # how many CPUs the busy processes got


@dataclass(frozen=True)
class Comparison:
    """One workload on one format: for each round, this server's run and the reference's."""

    workload: Workload
    format: str
    rounds: Sequence[tuple[Run, Run]]

    @property
    def ratios(self) -> list[float]:
        return [ours.iops / theirs.iops for ours, theirs in self.rounds]

    @property
    def ratio(self) -> float:
        return statistics.median(self.ratios)

    def medians(self, field: str) -> tuple[float, float]:
        """Return the median of a field of `Run` for this server and for the reference."""
        ours, theirs = (
            statistics.median(getattr(run, field) for run in side)
            for side in zip(*self.rounds, strict=True)
        )
        return ours, theirs

    def __str__(self) -> str:
        ours, theirs = self.medians("iops")
        return f"{self.format} {self.ratio:.2f}x ({ours:.0f} to {theirs:.0f} IOPS)"


@dataclass(frozen=True)
class Luns:
    """The disks of one format on a running server, as (LUN, image)."""

    server: Server
    filled: tuple[int, Path]
    unused: list[tuple[int, Path]]  # new thin disks

    def prepare(self, disk: Disk) -> int:
        """Bring a disk into this state, and return its LUN."""
        lun, image = self.unused.pop() if disk in _NEW_DISKS else self.filled
        with image.open("rb") as file:
            os.fsync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            while disk is Disk.CACHED and file.read(8 * MIB):
                pass
        if disk is Disk.ZEROED:
            writes = [f"--cmd=write -P 0 {at} {MIB}" for at in range(0, LOG_BYTES, MIB)]
            options = ["--format=raw", "--cache=none", *writes, "--cmd=flush"]
            run_tool(["qemu-io", *options, self.server.url(lun)])
        return lun


@contextmanager
def _scheduling_group(route: Route, *, is_service: bool = False) -> Iterator[list[str]]:
    """Yield a prefix that runs a command in a new control group, if the route has those."""
    if route in (Route.SLICES, Route.PRIORITY):
        is_raised = is_service and route is Route.PRIORITY
        with top_level_group(CPU_WEIGHT if is_raised else DEFAULT_WEIGHT) as prefix:
            yield [*prefix, "env", f"{PRIORITY_VARIABLE}={RAISED}"] if is_raised else prefix
    else:
        yield []


@contextmanager
def _busy_cpus(route: Route) -> Iterator[list[int]]:
    """Run a CPU-bound process for each CPU, and yield their IDs."""
    with _scheduling_group(route) as prefix, ExitStack() as stack:
        command = [*prefix, sys.executable, "-S", "-c", _BUSY_LOOP, str(os.getpid())]
        processes = [stack.enter_context(child(command)) for _ in os.sched_getaffinity(0)]
        for process in processes:
            process.wait_for_line("running")
        yield [process.pid for process in processes]


def _fill(images: Sequence[Path], size_bytes: int) -> None:
    """Create fully allocated images with the same content."""
    raw = [filled_image(image, size_bytes) for image in images if image.suffix == ".img"]
    source = raw[0] if raw else filled_image(images[0].with_name("source.img"), size_bytes)
    for image in images:
        if image not in raw:
            disk_command(ROOT, "convert", source, image)


@contextmanager
def _filled_images(parent: Path, storage: Storage, names: Sequence[str]) -> Iterator[list[Path]]:
    def populate(directory: Path) -> None:
        _fill([directory / name for name in names], storage.image_bytes)

    with ExitStack() as stack:
        directory = Path(stack.enter_context(temporary_directory(dir=parent)))
        if storage.flush_s:
            directory = stack.enter_context(
                slow_flush_file_system(
                    directory,
                    flush_s=storage.flush_s,
                    size_bytes=8 * storage.image_bytes,
                    populate=populate,
                    mount_options=storage.mount_options,
                )
            )
        else:
            populate(directory)
        yield [directory / name for name in names]


@contextmanager
def _this_server(
    filled: Sequence[Path],
    new_count: int,
    parent: Path,
    pin: Sequence[str],
    route: Route,
    source: Path,
) -> Iterator[list[Luns]]:
    """Serve the filled images, and for each of them `new_count` new ones in its format."""
    with ExitStack() as stack:
        directory = Path(stack.enter_context(temporary_directory(dir=parent)))
        groups = [
            [image, *(directory / f"new{number}{image.suffix}" for number in range(new_count))]
            for image in filled
        ]
        images = [image for group in groups for image in group]
        disks = {
            f"disk{lun}": {"path": path} | ({} if path in filled else {"size": LARGE.image_bytes})
            for lun, path in enumerate(images)
        }
        if route is Route.TWO_DRIVES:
            other = Path(stack.enter_context(temporary_directory(dir="/dev/shm")), "other.img")
            disks["other"] = {"path": other, "size": MIB}
        prefix = [*pin, *_PREFIXES.get(route, ())]
        with serving(Setup(disks), directory, command=prefix, source=source) as server:
            numbered = [[(images.index(image), image) for image in group] for group in groups]
            yield [Luns(server, first, rest) for first, *rest in numbered]


@contextmanager
def _tgtd(
    filled: Path, new_count: int, parent: Path, prefix: Sequence[str]
) -> Iterator[list[Luns]]:
    with temporary_directory(dir=parent) as temporary:
        new = (Path(temporary, f"new{number}.img") for number in range(new_count))
        images = [filled, *(sparse_image(path, LARGE.image_bytes) for path in new)]
        with tgtd(images, command=prefix) as server:
            first, *rest = enumerate(images, 1)
            yield [Luns(server, first, rest)]


@dataclass(frozen=True)
class ClusterBenchmark:
    """Compares this server with tgtd, or with the checkout `against` if there is one."""

    options: RunOptions
    directory: Path
    formats: Sequence[str]
    against: Path | None
    progress: Progress

    @property
    def _generator(self) -> Path:
        return self.directory / "cluster_load"

    def run(self, workloads: Sequence[Workload]) -> None:
        for storage in dict.fromkeys(workload.storage for workload in workloads):
            group = [workload for workload in workloads if workload.storage == storage]
            self.progress.run_group(
                [workload.name for workload in group], partial(self._run_on, storage, group)
            )

    def _run_on(self, storage: Storage, workloads: Sequence[Workload]) -> None:
        run_tool(["cc", "-O2", "-o", self._generator, Path(__file__).with_name("cluster_load.c")])
        suffixes = [FORMATS[name] for name in self.formats]
        names = [f"this{suffix}" for suffix in suffixes]
        names += [f"other{suffix}" for suffix in (suffixes if self.against else [".img"])]
        with _filled_images(self.directory, storage, names) as images:
            for route in dict.fromkeys(workload.route for workload in workloads):
                group = [workload for workload in workloads if workload.route is route]
                with self._servers(images, group) as (ours, theirs):
                    for workload in group:
                        compare = partial(self._compare, workload, ours, theirs)
                        self.progress.measure(workload.name, compare)

    @contextmanager
    def _servers(
        self, images: Sequence[Path], workloads: Sequence[Workload]
    ) -> Iterator[tuple[list[Luns], list[Luns]]]:
        new_count = self.options.rounds * sum(workload.disk in _NEW_DISKS for workload in workloads)
        pin = pinned(self.options.server_pin)
        route = workloads[0].route
        our_images, their_images = images[: len(self.formats)], images[len(self.formats) :]
        common = (new_count, self.directory)
        with (
            _scheduling_group(route, is_service=True) as our_group,
            _scheduling_group(route, is_service=bool(self.against)) as their_group,
            _this_server(our_images, *common, our_group + pin, route, ROOT) as ours,
            _this_server(their_images, *common, their_group + pin, route, self.against)
            if self.against
            else _tgtd(their_images[0], *common, their_group + pin) as theirs,
        ):
            yield ours, theirs

    def _compare(
        self, workload: Workload, ours: list[Luns], theirs: list[Luns]
    ) -> Iterator[Comparison]:
        # The reference runs between the two formats, so that both are next to it in time.
        order = [ours[0], *theirs, *ours[1:]]
        rounds = [
            [self._run_once(workload, luns) for luns in order] for _ in range(self.options.rounds)
        ]
        pairs = [(r[0], r[1]) for r in rounds], [(r[-1], r[-2]) for r in rounds]
        for name, paired in zip(self.formats, pairs, strict=False):
            yield Comparison(workload, name, paired)

    def _run_once(self, workload: Workload, luns: Luns) -> Run:
        lun = luns.prepare(workload.disk)
        seconds = self.options.duration_s * workload.duration_factor
        command = [*pinned(self.options.client_pin), self._generator, *workload.arguments.split()]
        command += ["-p", "-t", str(seconds), str(luns.server.address[1]), TARGET, str(lun)]
        with ExitStack() as stack:
            busy = stack.enter_context(_busy_cpus(workload.route)) if workload.busy_cpus else []
            busy_meters = [stack.enter_context(Meter(pid)) for pid in busy]
            began_s = time.monotonic()
            meter = stack.enter_context(Meter(luns.server.process.pid))
            output = run_tool(command, timeout_s=seconds + MARGIN_S).stdout
            elapsed_s = time.monotonic() - began_s
        busy_cpus = sum(one.cost.cpu_s for one in busy_meters) / elapsed_s
        iops, commands, _, p99_us = map(float, output.split())
        return Run(iops, meter.cost.cpu_s * 1e6 / commands, p99_us / 1000, busy_cpus)
