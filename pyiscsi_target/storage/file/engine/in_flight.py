"""What one file has in flight, and how long that has been taking."""

from collections.abc import Iterator
from contextlib import contextmanager

from ...base import Buffer, OnComplete, StorageError
from .aio import Operation

QUEUE_DEPTH = 128  # the number of submitted requests that a file accepts


class Request(Operation):
    """A read, or a write if it has `data`. It has no constructor, to save a call per request."""

    __slots__ = ("data", "durable", "load", "on_complete", "outcome", "started_s", "token")

    data: Buffer | None
    durable: bool
    load: int  # what the request subtracts from `DeviceQueue.room` while it is in flight
    on_complete: OnComplete
    outcome: bytes | StorageError | None  # set on completion: the data of a read, an error, or None
    started_s: float
    token: object


class InFlight:
    """Every operation of a file that has not ended. A `with` block counts as one of its `calls`."""

    __slots__ = ("calls", "latency_s", "reallocations", "requests", "syncs")

    def __init__(self) -> None:
        self.requests: dict[Request, None] = {}  # the submitted requests, oldest first
        self.calls = 0  # the number of running syncs and threaded calls of coroutines
        self.reallocations = 0  # how many of `calls` lock the page cache, as punching a hole does
        self.syncs = 0  # how many of `calls` are syncs
        self.latency_s = 0.0  # the recent peak latency, which halves with each operation

    def __enter__(self) -> None:
        self.calls += 1

    def __exit__(self, *exception: object) -> None:
        self.calls -= 1

    @contextmanager
    def reallocating(self) -> Iterator[None]:
        """Count a call that allocates or frees space, and so locks the page cache, as running."""
        self.reallocations += 1
        try:
            yield
        finally:
            self.reallocations -= 1

    def record_latency(self, elapsed_s: float) -> None:
        """Record how long a read or a write took."""
        self.latency_s = max(elapsed_s, self.latency_s / 2)
