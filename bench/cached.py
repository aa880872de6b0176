"""The workloads that run on images in the page cache, and their goals."""

import statistics
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from bench.clients import (
    Client,
    Load,
    perf_random,
    perf_sequential,
    qemu_read,
    qemu_write,
    qemu_write_flush,
    qemu_write_fua,
)
from bench.sampling import RunOptions, Sample, measure
from bench.targets import WRITE_THROUGH, TargetUnderTest
from tests.support.storage.images import KIB, MIB


@dataclass(frozen=True)
class CachedWorkload:
    """A load that runs on both servers alternately. `goal` is the minimum median ratio, if any."""

    name: str
    title: str
    client: Client
    block_bytes: int
    depth: int
    goal: float | None
    disk: int = 0

    def load(self, duration_s: float, pin: str) -> Load:
        return Load(self.block_bytes, self.depth, duration_s, pin)


WORKLOADS = (
    CachedWorkload("read-4k-q1", "4 KiB random read, QD 1", perf_random, 4 * KIB, 1, 1.6),
    CachedWorkload("read-4k-q4", "4 KiB random read, QD 4", perf_random, 4 * KIB, 4, 1.6),
    CachedWorkload("read-4k-q32", "4 KiB random read, QD 32", perf_random, 4 * KIB, 32, 3.0),
    CachedWorkload("read-64k-q16", "64 KiB read, QD 16", perf_sequential, 64 * KIB, 16, 1.8),
    CachedWorkload("read-256k-q8", "256 KiB read, QD 8", perf_sequential, 256 * KIB, 8, 2.2),
    CachedWorkload("read-1m-q8", "1 MiB read, QD 8", qemu_read, MIB, 8, None),
    CachedWorkload("write-4k-q1", "4 KiB write, QD 1", qemu_write, 4 * KIB, 1, None),
    CachedWorkload("write-4k-q4", "4 KiB write, QD 4", qemu_write, 4 * KIB, 4, None),
    CachedWorkload("write-4k-q32", "4 KiB write, QD 32", qemu_write, 4 * KIB, 32, 2.2),
    CachedWorkload("write-64k-q16", "64 KiB write, QD 16", qemu_write, 64 * KIB, 16, 3.8),
    CachedWorkload("write-1m-q8", "1 MiB write, QD 8", qemu_write, MIB, 8, 2.0),
    CachedWorkload("commit-fua", "4 KiB write with FUA, QD 1", qemu_write_fua, 4 * KIB, 1, 1.0),
    CachedWorkload(
        "commit-flush",
        "4 KiB write, then SYNCHRONIZE CACHE, QD 1",
        qemu_write_flush,
        4 * KIB,
        1,
        1.0,
    ),
    *(
        CachedWorkload(
            f"write-through-4k-q{depth}",
            f"4 KiB write-through, QD {depth}",
            qemu_write,
            4 * KIB,
            depth,
            None,
            WRITE_THROUGH,
        )
        for depth in (1, 4, 32)
    ),
)


@dataclass(frozen=True)
class Paired:
    """The samples of a workload: for each round, this server's and the reference's."""

    workload: CachedWorkload
    rounds: Sequence[tuple[Sample, Sample]]

    @property
    def ratios(self) -> list[float]:
        return [ours.operations_per_s / theirs.operations_per_s for ours, theirs in self.rounds]

    @property
    def ratio(self) -> float:
        return statistics.median(self.ratios)

    @property
    def goal_met(self) -> bool | None:
        return None if self.workload.goal is None else self.ratio >= self.workload.goal

    def __str__(self) -> str:
        return f"{self.ratio:.2f}x"


def compare(
    workload: CachedWorkload, targets: Sequence[TargetUnderTest], run: RunOptions
) -> Iterator[Paired]:
    """Run the workload on both servers alternately."""
    load = workload.load(run.duration_s, run.client_pin)
    rounds = []
    for _ in range(run.rounds):
        ours, theirs = (measure(target, workload.client, load, workload.disk) for target in targets)
        rounds.append((ours, theirs))
    yield Paired(workload, rounds)
