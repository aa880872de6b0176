"""A compact latency histogram with logarithmic buckets that are 1% wide."""

import math
from array import array

_BUCKETS_PER_FACTOR = 100  # per factor of e, which makes a bucket 1% wide
_BUCKETS = 28 * _BUCKETS_PER_FACTOR  # from 1 ns to more than 20 minutes


class Latencies:
    """A histogram of command latencies."""

    def __init__(self) -> None:
        self.count = 0
        self._counts = array("Q", bytes(8 * _BUCKETS))

    def add(self, latency_ns: int) -> None:
        index = int(math.log(latency_ns) * _BUCKETS_PER_FACTOR) if latency_ns > 1 else 0
        self._counts[min(index, _BUCKETS - 1)] += 1
        self.count += 1

    def merge(self, other: "Latencies") -> None:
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
                return math.exp((index + 0.5) / _BUCKETS_PER_FACTOR) / 1e9
        raise ValueError("no command has completed")
