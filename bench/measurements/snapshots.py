"""Compare a full VHDX that has snapshots with tgtd on a raw file without any."""

import asyncio
import os
import random
import statistics
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from bench.clients import MARGIN_S
from bench.sampling import Figure, RunOptions
from bench.targets import TargetUnderTest, disk_command, filled_image, pinned
from pyiscsi_target.storage.images.children import create_child
from pyiscsi_target.storage.open import open_image
from tests.support.servers.server import TARGET, Server, Setup, serving
from tests.support.servers.tgtd import tgtd
from tests.support.storage.images import GIB, KIB, MIB
from tests.support.system.process import run_tool

IMAGE_BYTES = 4 * GIB
DEEP_BYTES = 2 * GIB  # the part of the disk that is used with many snapshots
SNAPSHOTS = 32
WRITES_PER_SNAPSHOT = 100
ROUNDS_MIN = 3  # the first round of a long chain also loads its bitmaps


@dataclass(frozen=True)
class Workload:
    title: str
    arguments: str  # of `cluster_load`
    goal: float | None  # the minimum ratio to tgtd
    disk: str  # workloads with the same name share a child
    is_cached: bool = False


_DEEP = f"-d 32 -r {DEEP_BYTES}"
WORKLOADS = (
    Workload("1 snapshot: checkpoint, 8 KiB FUA, QD 32", "-b 8192 -w 100 -f -d 32", 0.4, "db"),
    Workload("1 snapshot: OLTP, 30% FUA writes, QD 32", "-b 8192 -w 30 -f -d 32", 0.4, "db"),
    Workload(
        "1 snapshot, after those writes: uncached 8 KiB read, QD 32", "-b 8192 -d 32", 1.0, "db"
    ),
    Workload("1 snapshot: random 8 KiB FUA, QD 1", "-b 8192 -w 100 -f", None, "single"),
    Workload("1 snapshot: random 8 KiB write-back, QD 32", "-b 8192 -w 100 -d 32", None, "random"),
    Workload(
        "1 snapshot, after those writes: uncached 64 KiB read, QD 8",
        "-b 65536 -d 8",
        None,
        "random",
    ),
    Workload("1 snapshot: random 8 KiB write-back, QD 1", "-b 8192 -w 100", None, "scattered"),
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
    with tempfile.TemporaryDirectory(dir=target.directory) as temporary:
        directory = Path(temporary)
        generator, base = directory / "cluster_load", directory / "base.vhdx"
        run_tool(
            ["cc", "-O2", "-o", generator, Path(__file__).parents[1] / "cluster/cluster_load.c"]
        )
        raw = filled_image(directory / "raw.img", IMAGE_BYTES)
        disk_command(target.source, "convert", raw, base)
        children = {workload.disk: directory / f"{workload.disk}.vhdx" for workload in WORKLOADS}
        for name, child in children.items():
            parent = _long_chain(base) if name == "deep" else base
            disk_command(target.source, "create", child, "--parent", parent)
        setup = Setup({name: {"path": path} for name, path in children.items()})
        images = list(directory.glob("*.vhdx"))

        def iops(workload: Workload, server: Server, lun: int, files: Sequence[Path]) -> float:
            for file in files:
                _set_cache(file, is_cached=workload.is_cached)
            command = [*pinned(run.client_pin), generator, *workload.arguments.split(), "-p"]
            command += ["-t", str(run.duration_s), str(server.address[1]), TARGET, str(lun)]
            return float(run_tool(command, timeout_s=run.duration_s + MARGIN_S).stdout.split()[0])

        with (
            serving(setup, directory, command=target.prefix, source=target.source) as ours,
            tgtd([raw], command=target.prefix) as theirs,
        ):
            for workload in WORKLOADS:
                lun = list(children).index(workload.disk)
                rounds = [
                    (iops(workload, ours, lun, images), iops(workload, theirs, 1, [raw]))
                    for _ in range(max(run.rounds, ROUNDS_MIN))
                ]
                yield _figure(workload, rounds)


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
