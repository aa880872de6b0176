"""Compare a full VHDX that has snapshots with tgtd on a raw file without any."""

import asyncio
import os
import random
import statistics
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from itertools import groupby
from pathlib import Path

from bench.clients import MARGIN_S
from bench.sampling import Figure, RunOptions
from bench.targets import TargetUnderTest, disk_command, filled_image, pinned
from pyiscsi_target.storage.base import ImageKind
from pyiscsi_target.storage.create import NewImage, create_image
from pyiscsi_target.storage.formats import ImageFormat
from pyiscsi_target.storage.images.children import create_child
from pyiscsi_target.storage.open import open_image
from scripts.deletion import temporary_directory
from tests.support.servers.server import TARGET, Server, Setup, serving
from tests.support.servers.tgtd import tgtd
from tests.support.storage.images import GIB, KIB, MIB
from tests.support.system.process import run_tool

IMAGE_BYTES = 4 * GIB
DEEP_BYTES = 2 * GIB  # the part of the disk that is used with many snapshots
SNAPSHOTS = 32
WRITES_PER_SNAPSHOT = 100
LARGE_BYTES = 128 * GIB  # of a sparse parent with a little data in each of a child's blocks
ROUNDS_MIN = 3  # the first round of a long chain also loads its bitmaps


@dataclass(frozen=True)
class Workload:
    title: str
    arguments: str  # of `cluster_load`
    goal: float | None  # the minimum ratio to tgtd
    disk: str  # workloads with the same name share a child, which is new in each round
    is_cached: bool = False
    preparation: str = ""  # the arguments of a run that is not measured


_SCATTERED = "-b 8192 -w 100"
_DEEP = f"-d 32 -r {DEEP_BYTES}"
WORKLOADS = (
    Workload("1 snapshot: checkpoint, 8 KiB FUA, QD 32", "-b 8192 -w 100 -f -d 32", 0.4, "db"),
    Workload("1 snapshot: OLTP, 30% FUA writes, QD 32", "-b 8192 -w 30 -f -d 32", 0.4, "db"),
    Workload(
        "1 snapshot, after those writes: uncached 8 KiB read, QD 32", "-b 8192 -d 32", 1.0, "db"
    ),
    Workload("1 snapshot: random 8 KiB FUA, QD 1", "-b 8192 -w 100 -f", None, "single"),
    Workload("1 snapshot: random 8 KiB write-back, QD 32", f"{_SCATTERED} -d 32", 0.5, "random"),
    Workload("1 snapshot: random 8 KiB write-back, QD 1", _SCATTERED, 0.5, "scattered"),
    Workload(
        "1 snapshot: uncached 8 KiB, 30% write-back, QD 32", "-b 8192 -w 30 -d 32", 0.8, "mixed"
    ),
    Workload(
        "1 snapshot: sequential 1 MiB write-back, QD 8", f"-b {MIB} -w 100 -s -d 8", 1.2, "copy"
    ),
    Workload(
        "1 snapshot, after 5,000 scattered writes: uncached 64 KiB read, QD 8",
        "-b 65536 -d 8",
        None,
        "fragmented",
        preparation=f"{_SCATTERED} -d 32 -c 5000 -t 60",
    ),
    *(
        Workload(
            f"1 snapshot, {condition}: scattered writes, QD {depth}",
            f"{_SCATTERED} -d {depth} {arguments}",
            None,
            disk,
        )
        for condition, depth, arguments, disk in (
            ("a flush after each write", 1, "-F 1", "flush-1"),
            ("a flush after 100 writes", 1, "-F 100", "flush-100"),
            (f"{LARGE_BYTES // GIB} GiB disk", 32, "", "large"),
            ("disks on two drives", 32, "", "two-drives"),
            ("threads only", 32, "", "threads"),
        )
    ),
    Workload(
        "1 snapshot, a flush after each write: sequential 4 KiB", "-w 100 -s -F 1", None, "log"
    ),
    # Like a guest that boots from a golden image, this returns to the same areas.
    Workload(
        "1 snapshot: 4 KiB in 128 MiB, 30% write-back, QD 8",
        f"-w 30 -d 8 -r {128 * MIB}",
        None,
        "boot",
    ),
    Workload("1 snapshot: sequential 4 KiB write-back, QD 1", "-w 100 -s", None, "sequential"),
    Workload(f"{SNAPSHOTS} snapshots: uncached 8 KiB read, QD 32", f"-b 8192 {_DEEP}", 0.7, "deep"),
    Workload(
        f"{SNAPSHOTS} snapshots: cached 4 KiB read, QD 32", _DEEP, 1.0, "deep", is_cached=True
    ),
)


def snapshots(target: TargetUnderTest, run: RunOptions) -> Iterator[Figure]:
    """Measure children of one full image. Snapshots and golden images work in the same way."""
    with temporary_directory(dir=target.directory) as temporary:
        directory = Path(temporary)
        generator, base = directory / "cluster_load", directory / "base.vhdx"
        run_tool(
            ["cc", "-O2", "-o", generator, Path(__file__).parents[1] / "cluster/cluster_load.c"]
        )
        raw = filled_image(directory / "raw.img", IMAGE_BYTES)
        disk_command(target.source, "convert", raw, base)

        def load(arguments: str, server: Server, lun: int) -> float:
            command = [*pinned(run.client_pin), generator, "-p", "-t", str(run.duration_s)]
            command += [*arguments.split(), str(server.address[1]), TARGET, str(lun)]
            return float(run_tool(command, timeout_s=run.duration_s + MARGIN_S).stdout.split()[0])

        def iops(workload: Workload, server: Server, lun: int, pattern: str) -> float:
            if workload.preparation:
                load(workload.preparation, server, lun)
            for file in directory.glob(pattern):
                _set_cache(file, is_cached=workload.is_cached)
            result = load(workload.arguments, server, lun)
            for file in directory.glob(pattern):  # or its write-back would slow the other server
                with file.open("rb") as opened:
                    os.fsync(opened.fileno())
            return result

        round_count = max(run.rounds, ROUNDS_MIN)
        with tgtd([raw], command=target.prefix) as theirs:
            for disk, workloads in groupby(WORKLOADS, lambda workload: workload.disk):
                with _serving_children(target, base, disk, round_count) as (ours, luns):
                    for workload in workloads:
                        rounds = [
                            (
                                iops(workload, ours, lun, "*.vhdx"),
                                iops(workload, theirs, 1, "*.img"),
                            )
                            for lun in luns
                        ]
                        yield _figure(workload, rounds)


@contextmanager
def _serving_children(
    target: TargetUnderTest, base: Path, disk: str, round_count: int
) -> Iterator[tuple[Server, list[int]]]:
    """Serve new children for the workloads of `disk`, and yield the LUN of each round."""
    parent = base
    luns = list(range(round_count))
    if disk == "deep":  # it is only read
        parent = _long_chain(base)
        luns = [0] * round_count
    elif disk == "large":
        parent = _large_parent(base.with_stem("large"))
    settings = {"io_route": "threads"} if disk == "threads" else {}
    with ExitStack() as stack:
        if disk == "large":
            stack.callback(parent.unlink)
        disks = {}
        for lun in sorted(set(luns)):
            create_child(child := base.with_stem(f"{disk}{lun}"), parent)
            stack.callback(child.unlink)
            disks[child.stem] = {"path": child, **settings}
        if disk == "two-drives":
            other = stack.enter_context(temporary_directory(dir="/dev/shm"))
            disks["other"] = {"path": Path(other, "other.img"), "size": MIB}
        state = Path(stack.enter_context(temporary_directory(dir=base.parent)))
        with serving(Setup(disks), state, command=target.prefix, source=target.source) as server:
            yield server, luns


def _large_parent(path: Path) -> Path:
    """Create a parent so large that most writes to its child allocate a block."""

    async def write() -> None:
        async with open_image(path, read_only=False) as disk:
            for offset in range(0, LARGE_BYTES, 2 * MIB):
                await disk.write(offset, [b"\1" * (4 * KIB)])

    create_image(path, NewImage(ImageFormat.VHDX, ImageKind.DYNAMIC, LARGE_BYTES))
    asyncio.run(write())
    return path


def _long_chain(parent: Path) -> Path:
    """Add layers with a few scattered writes each, and return the last one."""
    source = random.Random(1)

    async def write(path: Path) -> None:
        async with open_image(path, read_only=False) as disk:
            offsets = source.sample(range(0, DEEP_BYTES, 4 * KIB), WRITES_PER_SNAPSHOT)
            await asyncio.gather(*(disk.write(at, [source.randbytes(4 * KIB)]) for at in offsets))

    for number in range(1, SNAPSHOTS):
        create_child(child := parent.with_name(f"layer{number}.vhdx"), parent)
        asyncio.run(write(child))
        parent = child
    return parent


def _set_cache(image: Path, *, is_cached: bool) -> None:
    with image.open("rb", buffering=0) as file:
        os.fsync(file.fileno())
        if not is_cached:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            return
        buffer, end = bytearray(MIB), 0
        while end < DEEP_BYTES + 64 * MIB:
            try:  # the layers are mostly holes
                end = file.seek(end, os.SEEK_DATA) + file.readinto(buffer)
            except OSError:
                return


def _figure(workload: Workload, rounds: Sequence[tuple[float, float]]) -> Figure:
    ratio = statistics.median(ours / theirs for ours, theirs in rounds)
    iops = statistics.median(ours for ours, _ in rounds)
    title, goal = f"VHDX, {workload.title}, relative to tgtd", workload.goal
    value = f"{ratio:.2f}x ({iops:.0f} IOPS)"
    return Figure(title, value, f">= {goal}x", ratio >= goal) if goal else Figure(title, value)
