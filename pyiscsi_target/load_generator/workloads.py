"""The workloads, the disk that they run on, and their results."""

import math
from dataclasses import dataclass, field

from ..client import Initiator, Portal

# The client counts as the bottleneck if it uses the CPU for this share of the time. The share is
# lower at queue depth 1, where it also waits for each response, however fast the target is.
_CPU_BOUND = 0.8
_CPU_BOUND_AT_DEPTH_1 = 0.6
_BUCKETS_PER_FACTOR = 70  # histogram buckets per doubling, which makes a bucket 1% wide
_BUCKETS = 64 * _BUCKETS_PER_FACTOR  # for any 64-bit number of nanoseconds


@dataclass(frozen=True, slots=True)
class Load:
    """A workload that keeps `depth` commands of `block_bytes` bytes in flight."""

    block_bytes: int
    depth: int
    writes: bool = False
    fua: bool = False
    sequential: bool = False
    read_percent: int = 0  # the share of reads in a workload that writes
    label: str = ""  # if set, the title shows this instead of the access pattern

    @property
    def title(self) -> str:
        return f"{self.label or self._pattern}, QD {self.depth}"

    @property
    def name(self) -> str:
        """The workload's identifier in the JSON output, which scripts may match on."""
        return f"{self._pattern}, {self.depth} in flight"

    @property
    def _pattern(self) -> str:
        kib = self.block_bytes >> 10
        size = f"{kib} KiB" if kib < 1024 else f"{kib >> 10} MiB"
        order = "sequential" if self.sequential else "random"
        if self.read_percent:
            return f"{size} {order} read with {100 - self.read_percent}% FUA writes"
        if self.fua:
            return f"{size} {order} FUA write"
        return f"{size} {order} {'write' if self.writes else 'read'}"


LOADS = (
    Load(4096, 1),
    Load(4096, 32),
    Load(65536, 8),
    Load(1 << 20, 4),
    Load(4096, 1, writes=True),
    Load(4096, 32, writes=True),
    Load(1 << 20, 4, writes=True),
    Load(4096, 1, writes=True, fua=True, sequential=True, label="Log: sequential 4 KiB FUA"),
    Load(8192, 32, writes=True, fua=True, label="Checkpoint: random 8 KiB FUA"),
    Load(8192, 32, writes=True, fua=True, read_percent=70, label="OLTP: 8 KiB, 30% FUA writes"),
)


@dataclass(frozen=True, slots=True)
class DiskInfo:
    """A disk's address and geometry, and the initiator to log in as."""

    portal: Portal
    target: str
    lun: int
    block_size: int
    size_bytes: int
    range_bytes: int  # the workloads use only this much, at the start of the disk
    initiator: Initiator


class Latencies:
    """A compact histogram of command latencies, with logarithmic buckets that are 1% wide."""

    def __init__(self) -> None:
        self.count = 0
        self._counts = [0] * _BUCKETS

    def add(self, latency_ns: int) -> None:
        index = int(math.log2(latency_ns) * _BUCKETS_PER_FACTOR) if latency_ns > 1 else 0
        self._counts[index] += 1
        self.count += 1

    def merge(self, other: Latencies) -> None:
        for index, count in enumerate(other._counts):
            self._counts[index] += count
        self.count += other.count

    def percentile_s(self, percent: float) -> float:
        """Return the latency at a percentile. Raises ValueError if the histogram is empty."""
        wanted = math.ceil(self.count * percent / 100)
        seen = 0
        for index, count in enumerate(self._counts):
            seen += count
            if count and seen >= wanted:
                return math.exp2((index + 0.5) / _BUCKETS_PER_FACTOR) / 1e9
        raise ValueError("no command has completed")


@dataclass(slots=True)
class Measured:
    """The results of a workload, accumulated over one or more runs."""

    elapsed_s: float = 0.0
    cpu_s: float = 0.0  # the client's CPU time
    latencies: Latencies = field(default_factory=Latencies)

    @property
    def per_second(self) -> float:
        return self.latencies.count / self.elapsed_s

    def is_client_limited(self, load: Load) -> bool:
        """Whether the client's CPU was a bottleneck, so that the target may be faster."""
        share = _CPU_BOUND_AT_DEPTH_1 if load.depth == 1 else _CPU_BOUND
        return self.cpu_s >= share * self.elapsed_s

    def merge(self, other: Measured) -> None:
        self.elapsed_s += other.elapsed_s
        self.cpu_s += other.cpu_s
        self.latencies.merge(other.latencies)
