"""What all measurements share: their options, their results, and how one load is sampled."""

from dataclasses import dataclass

from bench.clients import (
    Client,
    Load,
)
from bench.targets import TargetUnderTest
from tests.support.system.meter import Meter


@dataclass(frozen=True)
class Sample:
    """The result of one load on one server."""

    operations_per_s: float
    cpu_us: float  # of the server, per operation
    peak_bytes: int


def measure(target: TargetUnderTest, client: Client, load: Load, disk: int = 0) -> Sample:
    target.warm_cache(disk)
    with Meter(target.pid) as meter:
        throughput = client(target.url(disk), load)
    operations = max(throughput.total_bytes // load.block_bytes, 1)
    cpu_us = meter.cost.cpu_s * 1e6 / operations
    return Sample(throughput.operations_per_s, cpu_us, meter.cost.peak_bytes)


@dataclass(frozen=True)
class Figure:
    """A single number with its goal. `goal_met` is None if there is no goal."""

    title: str
    value: str
    goal: str = ""
    goal_met: bool | None = None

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
