"""Decides how much a maintenance job may write before it flushes.

While a drive writes back a job's data, the commits and the reservation changes of all other disks
on it wait. A hard disk needs seconds for what an SSD writes in milliseconds, so no fixed limit
suits both. Each batch is therefore sized by how long the flush of the previous one took.

The *cost* of a write is its length plus its distance from the previous write, up to the equivalent
of one seek. A limit that was found with sequential data therefore also holds for scattered data.
"""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from math import inf
from time import monotonic

from ..util.progress import on_activity

# How long one flush should take. It is short because a commit on another disk sends several
# requests to the drive, each of which may have to wait for such a flush.
FLUSH_S = 0.125
# How long one flush of a sequential copy to a new file should take. The drive serves other disks
# between two such flushes, so they can be longer, which saves time on an SSD.
COPY_FLUSH_S = 0.25
# How long one flush should take on a drive that no disk waits for. A cheap drive needs more than
# `FLUSH_S` for any flush, so its batches would never grow. A limit remains, because the drives of
# two file systems cannot always be told apart.
SEPARATE_FLUSH_S = 2.0
SEEK_BYTES = 512 << 10  # about what a hard disk could have written during a seek
MIN_COST_BYTES = 8 << 20  # smaller batches would not help a drive whose every flush is slow
# A batch is at most this many times as large as the previous one, because background write-back can
# make a flush look fast.
_MAX_GROWTH = 2


class FlushBatch:
    """Counts what a job has written to one file since its last flush.

    The job calls `add` for each write, and once the batch `is_full`, flushes within `flushing`.
    Each flush should take `flush_s`. However fast the drive is, a batch is full at `max_bytes` or
    at `max_writes`.
    """

    def __init__(
        self, max_bytes: int = 256 << 20, max_writes: float = inf, *, flush_s: float = FLUSH_S
    ) -> None:
        self._flush_s = flush_s
        self._max_bytes = max_bytes
        self._max_writes = max_writes
        self._max_cost_bytes: float = MIN_COST_BYTES
        self._bytes = self._writes = self._cost_bytes = 0
        self._position_bytes = 0  # the end of the previous write

    def add(self, offset_bytes: int, length_bytes: int) -> None:
        """Count a write."""
        distance_bytes = abs(offset_bytes - self._position_bytes)
        self._position_bytes = offset_bytes + length_bytes
        self._cost_bytes += length_bytes + min(distance_bytes, SEEK_BYTES)
        self._bytes += length_bytes
        self._writes += 1
        on_activity.get()()

    @property
    def is_full(self) -> bool:
        return (
            self._cost_bytes >= self._max_cost_bytes
            or self._bytes >= self._max_bytes
            or self._writes >= self._max_writes
        )

    def flushing(self) -> AbstractContextManager[None]:
        """Begin the next batch, and return a context that times the flush of the previous one.

        Another thread may enter the context, while this one adds more writes.
        """
        cost_bytes = self._cost_bytes
        self._bytes = self._writes = self._cost_bytes = 0
        return self._timed(cost_bytes)

    @contextmanager
    def _timed(self, cost_bytes: int) -> Iterator[None]:
        began_s = monotonic()
        yield
        took_s = max(monotonic() - began_s, self._flush_s / _MAX_GROWTH)
        self._max_cost_bytes = max(MIN_COST_BYTES, cost_bytes * self._flush_s / took_s)
