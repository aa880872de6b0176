"""The workloads of a failover cluster: uncached reads, FUA writes, a reservation, several nodes.

`cluster_load.c` generates them with the login keys of Microsoft's initiator. This server gets each
workload on a raw file and on a dynamic VHDX file. tgtd serves raw files only, so it is the
reference for both.
"""

import os
import statistics
import sys
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path

from bench.clients import MARGIN_S
from bench.measurements.image_formats import disk_command
from bench.report import MARK
from bench.sampling import RunOptions
from bench.targets import filled_image, pinned
from tests.support.markdown import table
from tests.support.servers.server import ROOT, TARGET, Server, Setup, serving
from tests.support.servers.tgtd import tgtd
from tests.support.storage.images import GIB, MIB, sparse_image
from tests.support.system.meter import Meter
from tests.support.system.process import run_tool

IMAGE_BYTES = 3 * GIB  # so large that a run finds few of its blocks in the page cache again
QUICK_IMAGE_BYTES = 512 * MIB
WORKING_SET_BYTES = 256 * MIB
FORMATS = {"raw": ".img", "VHDX": ".vhdx"}
ENGINES = {
    "io_uring allowed": (),
    "io_uring denied": (sys.executable, "-m", "tests.support.system.seccomp"),
}


class Disk(Enum):
    FILLED = auto()  # fully allocated, and evicted from the page cache before each run
    EMPTY = auto()  # a new thin disk for each run


@dataclass(frozen=True)
class Workload:
    """`arguments` are those of `cluster_load`. `goal` is the minimum ratio to tgtd."""

    name: str
    title: str
    arguments: str
    goal: float
    disk: Disk = Disk.FILLED
    duration_factor: int = 1


_OLTP = "-b 8192 -w 30 -f"
WORKLOADS = (
    Workload("log", "log: sequential 4 KiB FUA, QD 1", "-w 100 -f -s", 1.1),
    Workload("fua-q4", "random 4 KiB FUA, QD 4", "-w 100 -f -d 4", 1.4),
    Workload("checkpoint", "checkpoint: 8 KiB FUA, QD 32", "-b 8192 -w 100 -f -d 32", 1.5),
    Workload("miss-q1", "uncached 8 KiB read, QD 1", "-b 8192", 1.3),
    Workload("miss-q32", "uncached 8 KiB read, QD 32", "-b 8192 -d 32", 1.3),
    Workload("miss-64k", "uncached 64 KiB read, QD 16", "-b 65536 -d 16", 1.1),
    Workload("oltp", "OLTP: uncached 8 KiB, 30% FUA writes, QD 32", f"{_OLTP} -d 32", 1.3),
    Workload("oltp-2", "OLTP from 2 nodes, QD 16 each", f"{_OLTP} -n 2 -d 16", 1.3),
    Workload("oltp-8", "OLTP from 8 nodes, QD 4 each", f"{_OLTP} -n 8 -d 4", 1.2),
    Workload("new-log", "empty disk: sequential 4 KiB FUA, QD 1", "-w 100 -f -s", 1.0, Disk.EMPTY),
    Workload(
        "new-checkpoint",
        "empty disk: random 8 KiB FUA, QD 32",
        "-b 8192 -w 100 -f -d 32",
        1.0,
        Disk.EMPTY,
    ),
    Workload(
        "warm-up",
        f"8 KiB read, QD 32, {WORKING_SET_BYTES // MIB} MiB that start uncached",
        f"-b 8192 -d 32 -r {WORKING_SET_BYTES}",
        1.0,
        duration_factor=2,
    ),
)


@dataclass(frozen=True)
class Run:
    iops: float
    cpu_us: float  # of the server, per command


@dataclass(frozen=True)
class Comparison:
    """One workload on one format: for each round, this server's run and the reference's."""

    workload: Workload
    engine: str
    format: str
    rounds: Sequence[tuple[Run, Run]]

    @property
    def ratios(self) -> list[float]:
        return [ours.iops / theirs.iops for ours, theirs in self.rounds]

    @property
    def ratio(self) -> float:
        return statistics.median(self.ratios)

    @property
    def goal_met(self) -> bool:
        return self.ratio >= self.workload.goal


@dataclass(frozen=True)
class Luns:
    """The disks of one format on a running server, as (LUN, image)."""

    server: Server
    filled: tuple[int, Path]
    empty: list[tuple[int, Path]]


def _evict(image: Path) -> None:
    with image.open("rb") as file:
        os.fsync(file.fileno())
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def _measure(generator: Path, workload: Workload, luns: Luns, options: RunOptions) -> Run:
    lun, image = luns.filled if workload.disk is Disk.FILLED else luns.empty.pop()
    _evict(image)
    seconds = options.duration_s * workload.duration_factor
    arguments = [*workload.arguments.split(), "-p", "-t", str(seconds)]
    where = [str(luns.server.address[1]), TARGET, str(lun)]
    with Meter(luns.server.process.pid) as meter:
        command = [*pinned(options.client_pin), generator, *arguments, *where]
        iops, commands, *_ = run_tool(command, timeout_s=seconds + MARGIN_S).stdout.split()
    return Run(float(iops), meter.cost.cpu_s * 1e6 / float(commands))


def _filled_images(directory: Path, suffixes: Sequence[str], size_bytes: int) -> list[Path]:
    directory.mkdir()
    raw = filled_image(directory / "filled.img", size_bytes)
    for suffix in {*suffixes} - {raw.suffix}:
        disk_command(ROOT, "convert", raw, raw.with_suffix(suffix))
    return [raw.with_suffix(suffix) for suffix in suffixes]


@contextmanager
def _this_server(
    filled: Sequence[Path], empty_count: int, source: Path, prefix: Sequence[str]
) -> Iterator[list[Luns]]:
    """Serve the filled images, and for each of them `empty_count` new ones in its format."""
    with tempfile.TemporaryDirectory(dir=filled[0].parent) as temporary:
        directory = Path(temporary)
        groups = [
            [image, *(directory / f"new{number}{image.suffix}" for number in range(empty_count))]
            for image in filled
        ]
        images = [image for group in groups for image in group]
        disks = {
            f"disk{lun}": {"path": path} | ({} if path in filled else {"size": IMAGE_BYTES})
            for lun, path in enumerate(images)
        }
        with serving(Setup(disks), directory, command=prefix, source=source) as server:
            numbered = [[(images.index(image), image) for image in group] for group in groups]
            yield [Luns(server, first, rest) for first, *rest in numbered]


@contextmanager
def _tgtd(filled: Path, empty_count: int, prefix: Sequence[str]) -> Iterator[list[Luns]]:
    with tempfile.TemporaryDirectory(dir=filled.parent) as temporary:
        new = (
            sparse_image(Path(temporary, f"new{n}.img"), IMAGE_BYTES) for n in range(empty_count)
        )
        images = [filled, *new]
        with tgtd(images, command=prefix) as server:
            first, *rest = enumerate(images, 1)
            yield [Luns(server, first, rest)]


def compare(
    workloads: Sequence[Workload],
    engines: Sequence[str],
    options: RunOptions,
    directory: Path,
    *,
    image_bytes: int,
    against: Path | None,
    server_pin: str,
    report: Callable[[str], None],
) -> Iterator[Comparison]:
    """Compare this server with tgtd, or with the checkout `against` if there is one."""
    generator = directory / "cluster_load"
    run_tool(["cc", "-O2", "-o", generator, Path(__file__).with_name("cluster_load.c")])
    suffixes = list(FORMATS.values())
    our_images = _filled_images(directory / "cluster-this", suffixes, image_bytes)
    their_images = _filled_images(
        directory / "cluster-other", suffixes if against else suffixes[:1], image_bytes
    )
    empty_count = options.rounds * sum(workload.disk is Disk.EMPTY for workload in workloads)
    pin = pinned(server_pin)
    for engine in engines:
        with ExitStack() as stack:
            prefix = [*pin, *ENGINES[engine]]
            ours = stack.enter_context(_this_server(our_images, empty_count, ROOT, prefix))
            theirs = stack.enter_context(
                _this_server(their_images, empty_count, against, pin)
                if against
                else _tgtd(their_images[0], empty_count, pin)
            )
            # The reference runs between the two formats, so that both are next to it in time.
            order = [ours[0], *theirs, ours[1]]
            for workload in workloads:
                rounds = [
                    [_measure(generator, workload, luns, options) for luns in order]
                    for _ in range(options.rounds)
                ]
                pairs = [(r[0], r[1]) for r in rounds], [(r[-1], r[-2]) for r in rounds]
                for name, paired in zip(FORMATS, pairs, strict=True):
                    result = Comparison(workload, engine, name, paired)
                    report(f"{workload.name}, {name}, {engine}: {result.ratio:.2f}x")
                    yield result
    for image in {*our_images, *their_images}:
        image.unlink()


def summary_table(results: Sequence[Comparison], *, with_goals: bool) -> str:
    """Make a table with one row per workload and one ratio per engine and format."""
    columns = dict.fromkeys(f"{result.format}, {result.engine}" for result in results)
    rows = []
    for workload in dict.fromkeys(result.workload for result in results):
        own = [result for result in results if result.workload == workload]
        goal = [f"{workload.goal}x", MARK[all(result.goal_met for result in own)]]
        ratios = [f"{result.ratio:.2f}x" for result in own]
        rows.append([workload.title, *ratios, *(goal if with_goals else ())])
    return table(["workload", *columns, *(("goal", "met") if with_goals else ())], rows)


def detail_table(reference: str, results: Sequence[Comparison]) -> str:
    """Make a table of the IOPS, the CPU time and each round's ratio."""
    rows = []
    for result in results:
        sides = list(zip(*result.rounds, strict=True))
        rows.append(
            [
                result.workload.name,
                f"{result.format}, {result.engine}",
                *(f"{statistics.median(run.iops for run in side):.0f}" for side in sides),
                *(f"{statistics.median(run.cpu_us for run in side):.0f}" for side in sides),
                " ".join(f"{ratio:.2f}" for ratio in result.ratios),
            ]
        )
    head = ["workload", "disk", "IOPS", reference, "CPU us per command", reference, "each round"]
    return table(head, rows)
