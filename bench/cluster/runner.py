"""Run each cluster workload on this server and on its reference alternately."""

import os
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, replace
from functools import cached_property, partial
from pathlib import Path

from bench.clients import MARGIN_S
from bench.cluster.link import SERVER_ADDRESS, gigabit_link
from bench.cluster.servers import (
    LOOPBACK,
    LoadGenerator,
    ServedDisk,
    serve_images,
    serve_images_with_tgtd,
)
from bench.cluster.slices import DEFAULT_WEIGHT, top_level_group
from bench.cluster.storage import SUFFIXES, filled_images, settle
from bench.cluster.workloads import LOG_BYTES, RAW, RBD, Disk, Route, Storage, Workload
from bench.progress import Progress
from bench.sampling import Comparison, RunOptions, Sample
from bench.targets import pinned
from pyiscsi_target.cli.systemd import CPU_WEIGHT
from pyiscsi_target.linux.scheduling import PRIORITY_VARIABLE, RAISED
from scripts.deletion import temporary_directory
from tests.support.servers.server import ROOT
from tests.support.system.meter import Meter
from tests.support.system.process import child, tool

_SERVER_START_S = 2  # for the estimate
_BETWEEN_SNAPSHOTS = "-w 100 -d 32 -c 100"
# The loop ends with its parent, so that a killed benchmark leaves no CPU busy.
_BUSY_LOOP = """
import os, sys
print("running", file=sys.stderr, flush=True)
while os.getppid() == int(sys.argv[1]):
    sum(range(1_000_000))
"""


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


def _with_logs(disks: Sequence[ServedDisk]) -> list[ServedDisk]:
    """Return the first half of a server's disks, with the second half as their logs."""
    count = len(disks) // 2
    return [replace(disk, log=log) for disk, log in zip(disks[:count], disks[count:], strict=True)]


@dataclass(frozen=True)
class ClusterBenchmark:
    """Compares this server with tgtd, or with the checkout `against` if there is one."""

    options: RunOptions
    directory: Path
    against: Path | None
    progress: Progress
    is_alone: bool  # whether there is neither

    @cached_property
    def _generator(self) -> LoadGenerator:
        return LoadGenerator(self.directory, self.options.client_pin)

    def estimate_s(self, workloads: Sequence[Workload]) -> float:
        total_s = sum(storage.setup_s for storage in {workload.storage for workload in workloads})
        for workload in workloads:
            runs = self.options.rounds * len([*workload.formats, *self._their_formats(workload)])
            run_s = self.options.duration_s * workload.duration_factor + workload.storage.reset_s
            total_s += _SERVER_START_S + runs * run_s
            if workload.uses_link:
                total_s += self.options.duration_s  # for the calibration
        return total_s

    def run(self, workloads: Sequence[Workload]) -> None:
        for storage in dict.fromkeys(workload.storage for workload in workloads):
            group = [workload for workload in workloads if workload.storage == storage]
            self.progress.run_group(
                [workload.name for workload in group], partial(self._run_on, storage, group)
            )

    def _uses_tgtd(self, storage: Storage) -> bool:
        return not self.against and not storage.shows_snapshot_cost

    def _their_formats(self, workload: Workload) -> Sequence[str]:
        if self._uses_tgtd(workload.storage) and self.is_alone:
            return ()
        if self._uses_tgtd(workload.storage) and RBD not in workload.formats:
            return (RAW,)
        return workload.formats

    def _run_on(self, storage: Storage, workloads: Sequence[Workload]) -> None:
        tool("cc")  # before the images are made, which takes long
        ours, theirs = set(), set()
        for workload in workloads:
            ours.update(f"this{SUFFIXES[name]}" for name in workload.formats)
            theirs.update(f"other{SUFFIXES[name]}" for name in self._their_formats(workload))
        with filled_images(self.directory, storage, sorted(ours | theirs)) as images:
            if storage.snapshots:
                self._take_snapshots([images / name for name in ours], storage, ROOT)
            if storage.snapshots and self.against:
                self._take_snapshots([images / name for name in theirs], storage, self.against)
            for workload in workloads:
                self.progress.measure(workload.name, partial(self._compare, workload, images))

    def _take_snapshots(self, images: Sequence[Path], storage: Storage, source: Path) -> None:
        with serve_images(images, storage, self.directory, (), source) as disks:
            for disk in disks:
                disk.take_snapshot(1)
                for number in range(2, storage.snapshots + 1):
                    self._generator.run(disk, _BETWEEN_SNAPSHOTS, MARGIN_S)
                    disk.take_snapshot(number)

    @contextmanager
    def _servers(
        self, workload: Workload, images: Path, round_count: int
    ) -> Iterator[list[list[ServedDisk]]]:
        """Start both servers, and yield each round's disks: this server's, then the reference's."""
        storage, route, pin = workload.storage, workload.route, pinned(self.options.server_pin)
        host = SERVER_ADDRESS if workload.uses_link else LOOPBACK
        with ExitStack() as stack:
            endings = [""]
            if workload.disk in (Disk.EMPTY, Disk.ZEROED):
                images = Path(stack.enter_context(temporary_directory(dir=images)))
                endings = [str(number) for number in range(round_count)]

            def paths(stem: str, formats: Sequence[str]) -> list[Path]:
                names = [f"{stem}{end}{SUFFIXES[name]}" for name in formats for end in endings]
                directories = [images]
                if workload.commits_title and not workload.shares_disk:
                    logs = filled_images(images, Storage(LOG_BYTES), names)
                    directories.append(stack.enter_context(logs))
                return [directory / name for directory in directories for name in names]

            prefix = stack.enter_context(_scheduling_group(route, is_service=True)) + pin
            our_images = paths("this", workload.formats)
            ours = serve_images(our_images, storage, self.directory, prefix, ROOT, route, host)
            prefix = (
                stack.enter_context(_scheduling_group(route, is_service=bool(self.against))) + pin
            )
            their_images = paths("other", self._their_formats(workload))
            if not their_images:
                theirs = nullcontext([])
            elif self._uses_tgtd(storage):
                theirs = serve_images_with_tgtd(their_images, storage, prefix, host)
            else:
                if not self.against:
                    storage = replace(storage, snapshots=0)
                source = self.against or ROOT
                theirs = serve_images(
                    their_images, storage, self.directory, prefix, source, route, host
                )
            disks = []
            for server in (ours, theirs):
                served = stack.enter_context(server)
                if workload.shares_disk:
                    served = [replace(disk, log=disk) for disk in served]
                elif workload.commits_title:
                    served = _with_logs(served)
                disks += served
            step = len(endings)
            yield [disks[number % step :: step] for number in range(round_count)]

    def _run_rounds(
        self, workload: Workload, images: Path, round_count: int
    ) -> tuple[list[list[Sample]], str]:
        """Return each round's samples from one pair of servers, and the link's calibration."""
        count = len(workload.formats)
        rounds = []
        plain_tcp = ""
        with ExitStack() as stack:
            link = stack.enter_context(gigabit_link(self.directory)) if workload.uses_link else None
            disks_of_rounds = stack.enter_context(self._servers(workload, images, round_count))
            if link is not None:
                plain_tcp = link.calibrate(self.options.duration_s)
                stack.enter_context(link.at_client())
            for disks in disks_of_rounds:
                # The reference runs between the two formats, so that both are next to it in time.
                order = [disks[0], *disks[count:], *disks[1:count]]
                rounds.append([self._run_once(workload, disk) for disk in order])
        return rounds, plain_tcp

    def _compare(self, workload: Workload, images: Path) -> Iterator[Comparison]:
        rounds: list[list[Sample]] = []
        plain_tcp = ""
        round_count = 1 if workload.restarts_servers else self.options.rounds
        while len(rounds) < self.options.rounds:
            new_rounds, plain_tcp = self._run_rounds(workload, images, round_count)
            rounds += new_rounds
            if workload.restarts_servers:
                settle(images, workload.storage)  # their files have just been deleted
        compared = partial(Comparison, workload.section, duration_factor=workload.duration_factor)
        sides = 2 if self._their_formats(workload) else 1
        pairs = [r[:sides] for r in rounds], [r[::-1][:sides] for r in rounds]
        for name, paired in zip(workload.formats, pairs, strict=False):
            if workload.commits_title:
                commits = [[sample.commits for sample in pair] for pair in paired]
                yield compared(workload.commits_title, name, commits)
            yield compared(workload.title, name, paired, plain_tcp)

    def _run_once(self, workload: Workload, disk: ServedDisk) -> Sample:
        if workload.preparation:
            self._generator.run(disk, workload.preparation, MARGIN_S)
        disk.prepare(workload.disk)
        if workload.disk is Disk.COPIED:
            self._generator.copy_to(disk, workload.storage.image_bytes)
        if disk.log:
            disk.log.prepare(Disk.UNCACHED)
        seconds = self.options.duration_s * workload.duration_factor
        with ExitStack() as stack:
            busy = stack.enter_context(_busy_cpus(workload.route)) if workload.busy_cpus else []
            busy_meters = [stack.enter_context(Meter(pid)) for pid in busy]
            began_s = time.monotonic()
            sample = self._generator.run(
                disk, workload.arguments, seconds, counts_flushes=bool(workload.storage.flush_s)
            )
            elapsed_s = time.monotonic() - began_s
        if disk.restore:
            disk.restore()
        settle(disk.image.parent, workload.storage)
        busy_cpus = sum(meter.cost.cpu_s for meter in busy_meters) / elapsed_s
        return replace(sample, busy_cpus=busy_cpus)
