"""What one file has in flight, and how much more it should get."""

from collections.abc import Iterator
from contextlib import contextmanager

from ...base import THREADS_PER_STORE, Buffer, OnComplete, StorageError
from .aio import Operation

QUEUE_DEPTH = 128
SLOW_SYNC_DEPTH = 32  # a slow sync serves any number of writes, so a short queue would waste it
SLOW_S = 0.1  # above this latency, the queue is shortened so that a PREEMPT waits for less


class Request(Operation):
    """A read, or a write if it has `data`. It has no constructor, to save a call per request."""

    __slots__ = ("data", "durable", "load", "on_complete", "outcome", "started_s", "token")

    data: Buffer | None
    durable: bool
    load: int  # its part of `DeviceQueue.room`
    on_complete: OnComplete
    outcome: bytes | StorageError | None  # once it is complete
    started_s: float
    token: object


class InFlight:
    """Every operation of a file that has not ended. A `with` block counts as one of its `calls`."""

    __slots__ = ("_transfer_latency_s", "calls", "depth", "latency_s", "reallocations", "requests")

    def __init__(self) -> None:
        self.requests: dict[Request, None] = {}  # those of the request queue, oldest first
        self.calls = 0  # syncs, and the calls of coroutines
        self.reallocations = 0  # those of `calls` that lock the page cache, such as punching a hole
        self.depth = QUEUE_DEPTH  # the number of requests that the file should get
        self.latency_s = 0.0  # of recent operations; a peak decays by half with each one
        self._transfer_latency_s = 0.0  # the same, without those that include a sync

    def __enter__(self) -> None:
        self.calls += 1

    def __exit__(self, *exception: object) -> None:
        self.calls -= 1

    @contextmanager
    def reallocating(self) -> Iterator[None]:
        """Count one of `reallocations` during the block."""
        self.reallocations += 1
        try:
            yield
        finally:
            self.reallocations -= 1

    def record_latency(self, elapsed_s: float, durable: bool = False) -> None:
        """Record how long a read or a write took, and adjust `depth`."""
        self.latency_s = max(elapsed_s, self.latency_s / 2)
        self._transfer_latency_s = max(0.0 if durable else elapsed_s, self._transfer_latency_s / 2)
        if self._transfer_latency_s > SLOW_S:
            self.depth = THREADS_PER_STORE
        else:
            self.depth = SLOW_SYNC_DEPTH if self.latency_s > SLOW_S else QUEUE_DEPTH
