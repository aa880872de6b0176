"""What all measurements share: their options, their results, and how one load is sampled."""

import statistics
from collections.abc import Sequence
from dataclasses import dataclass

from bench.clients import (
    Client,
    Load,
)
from bench.targets import TargetUnderTest
from tests.support.system.meter import Meter

_CPU_TICK_S = 0.01  # a `Meter` reports less than this as 0


@dataclass(frozen=True)
class Sample:
    """The result of one load on one server."""

    operations_per_s: float
    cpu_us: float  # of the server, per operation
    peak_bytes: int
    p99_ms: float = 0  # the 99th percentile latency, if the client reports it
    busy_cpus: float = 0  # how many CPUs the busy processes got, if there are any
    flushes: float = 0  # of the drive, per operation, if it is emulated
    commits: Sample | None = None  # of a log that was written at the same time


def measure(target: TargetUnderTest, client: Client, load: Load, disk: int = 0) -> Sample:
    target.warm_cache(disk)
    with Meter(target.pid) as meter:
        throughput = client(target.url(disk), load)
    operations = max(throughput.total_bytes // load.block_bytes, 1)
    cpu_us = meter.cost.cpu_s * 1e6 / operations
    return Sample(throughput.operations_per_s, cpu_us, meter.cost.peak_bytes)


def ratio_text(ratios: Sequence[float]) -> str:
    """Format the median and the range of the rounds. A second decimal would show only noise."""
    return f"{statistics.median(ratios):.1f} ({min(ratios):.1f} to {max(ratios):.1f})"


@dataclass(frozen=True)
class Comparison:
    """One workload on one kind of disk: in each round, this server's sample and the reference's.

    Without a reference, each round has only the first, and there are no ratios.
    """

    section: str
    title: str
    disk: str
    rounds: Sequence[Sequence[Sample]]
    plain_tcp: str = ""  # the throughput and the round trip of an emulated link, if there is one
    duration_factor: float = 1  # how many times as long as usual each run was

    @property
    def ratios(self) -> list[float]:
        if len(self.rounds[0]) == 1:
            return []
        return [ours.operations_per_s / theirs.operations_per_s for ours, theirs in self.rounds]

    def medians(self, field: str) -> list[float]:
        """Return the median of a field of `Sample` for this server and for the reference."""
        return [
            statistics.median(getattr(sample, field) for sample in side)
            for side in zip(*self.rounds, strict=True)
        ]

    def __str__(self) -> str:
        if not self.ratios:
            return f"{self.disk} {self.medians('operations_per_s')[0]:.0f} IOPS"
        return f"{self.disk} {ratio_text(self.ratios)}"


@dataclass(frozen=True)
class CpuComparison:
    """One operation on one kind of disk: in each round, its CPU seconds and the reference's."""

    section: str
    title: str
    disk: str
    rounds: Sequence[tuple[float, float]]

    @property
    def ratios(self) -> list[float]:
        return [ours_s / max(theirs_s, _CPU_TICK_S) for ours_s, theirs_s in self.rounds]

    def __str__(self) -> str:
        return f"{self.title}, {self.disk}: {ratio_text(self.ratios)}"


@dataclass(frozen=True)
class Figure:
    """The result of any other measurement."""

    title: str
    value: str

    def __str__(self) -> str:
        return f"{self.title}: {self.value}"


@dataclass(frozen=True)
class RunOptions:
    """How long and how often to measure."""

    rounds: int
    duration_s: float
    client_pin: str  # a CPU list for `taskset`, or empty
    server_pin: str

    def load(self, block_bytes: int, depth: int) -> Load:
        return Load(block_bytes, depth, self.duration_s, self.client_pin)
