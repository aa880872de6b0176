"""The workloads that run on images in the page cache, with libiscsi's and QEMU's clients."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from bench.clients import (
    Client,
    perf_random,
    perf_sequential,
    qemu_read,
    qemu_write,
    qemu_write_flush,
    qemu_write_fua,
)
from bench.sampling import Comparison, RunOptions, measure
from bench.targets import WRITE_THROUGH, TargetUnderTest
from tests.support.storage.images import KIB, MIB


@dataclass(frozen=True)
class CachedWorkload:
    """A load that runs on both servers alternately."""

    name: str
    title: str
    client: Client
    block_bytes: int
    depth: int
    disk: int = 0
    section: str = "cached"


WORKLOADS = (
    CachedWorkload("read-4k-q1", "4 KiB random read, QD 1", perf_random, 4 * KIB, 1),
    CachedWorkload("read-4k-q4", "4 KiB random read, QD 4", perf_random, 4 * KIB, 4),
    CachedWorkload("read-4k-q32", "4 KiB random read, QD 32", perf_random, 4 * KIB, 32),
    CachedWorkload("read-64k-q16", "64 KiB read, QD 16", perf_sequential, 64 * KIB, 16),
    CachedWorkload("read-256k-q8", "256 KiB read, QD 8", perf_sequential, 256 * KIB, 8),
    CachedWorkload("read-1m-q8", "1 MiB read, QD 8", qemu_read, MIB, 8),
    CachedWorkload("write-4k-q1", "4 KiB write, QD 1", qemu_write, 4 * KIB, 1),
    CachedWorkload("write-4k-q4", "4 KiB write, QD 4", qemu_write, 4 * KIB, 4),
    CachedWorkload("write-4k-q32", "4 KiB write, QD 32", qemu_write, 4 * KIB, 32),
    CachedWorkload("write-64k-q16", "64 KiB write, QD 16", qemu_write, 64 * KIB, 16),
    CachedWorkload("write-1m-q8", "1 MiB write, QD 8", qemu_write, MIB, 8),
    CachedWorkload("commit-fua", "4 KiB write with FUA, QD 1", qemu_write_fua, 4 * KIB, 1),
    CachedWorkload(
        "commit-flush", "4 KiB write, then SYNCHRONIZE CACHE, QD 1", qemu_write_flush, 4 * KIB, 1
    ),
    *(
        CachedWorkload(
            f"write-through-4k-q{depth}",
            f"4 KiB write-through, QD {depth}",
            qemu_write,
            4 * KIB,
            depth,
            WRITE_THROUGH,
        )
        for depth in (1, 4, 32)
    ),
)


def compare(
    workload: CachedWorkload, targets: Sequence[TargetUnderTest], run: RunOptions
) -> Iterator[Comparison]:
    """Run the workload on the servers alternately."""
    load = run.load(workload.block_bytes, workload.depth)
    rounds = []
    for _ in range(run.rounds):
        samples = [measure(target, workload.client, load, workload.disk) for target in targets]
        rounds.append(samples)
    yield Comparison(workload.section, workload.title, "raw", rounds)
