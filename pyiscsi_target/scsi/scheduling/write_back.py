"""Limits a disk's write-back data to what its drive writes in a few seconds.

The page cache accepts in seconds what a hard disk or a flash drive needs minutes to write, so the
next flush could take longer than initiators wait. Dirty data is therefore counted in *batches*. A
full batch is flushed in the background. If the next one fills up before that flush has ended,
further writes wait, as QUEUED tasks.

A batch has two limits: its bytes, and the *regions* that it touches, each of which costs a hard
disk one seek. Both start small, and follow what the drive has been seen to write.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from enum import IntEnum
from math import inf
from time import monotonic

from ...storage.base import StorageError
from ..task import Task, TaskAborted
from .queue_slots import RoundRobinQueue

# How long the flush of a batch should take. A commit to another disk on the same drive sends
# several requests, each of which may have to wait for such a flush.
FLUSH_S = 0.7
SLOW_FLUSH_S = 1.0  # a longer flush lowers the limits
PAGE_BYTES, REGION_PAGES = 4096, 256
_WHOLE_REGION = (1 << REGION_PAGES) - 1
MIN_REGIONS, MIN_BYTES = 32, 8 << 20
# A cheap SSD can slow down to 35 MB/s without warning. Two such batches then take 30 s.
MAX_BYTES = 512 << 20
MAX_GROWTH = 16  # of the limits in one step, because a small batch says little about a drive
# A drive that writes a batch of this many regions at both rates is an SSD, and its small writes are
# not counted. Its large ones are, because a cheap SSD slows down once its own cache is full.
SSD_REGIONS, SSD_REGIONS_PER_S, SSD_BYTES_PER_S = 512, 2000, 50e6
SMALL_WRITE_BYTES = 64 << 10


class Change(IntEnum):
    """The kinds of change, each of which has its own batch.

    Some stores zero or copy a range without writing it. That must not make their drive look fast.
    """

    DATA = 0
    ZEROES = 1
    KERNEL_COPY = 2


@dataclass(slots=True)
class _Batch:
    """The dirty data of one kind of change since the last flush began."""

    max_regions: float = MIN_REGIONS
    max_bytes: float = MIN_BYTES
    regions: dict[int, int] = field(default_factory=dict)  # each with a bit for each dirty page
    size_bytes: int = 0  # a page that is rewritten counts once
    began_s: float = 0.0  # the time of the first write

    def add(self, offset_bytes: int, length_bytes: int) -> None:
        if not self.regions:
            self.began_s = monotonic()
        page, end = offset_bytes // PAGE_BYTES, (offset_bytes + length_bytes - 1) // PAGE_BYTES + 1
        while page < end:
            region, first = page // REGION_PAGES, page % REGION_PAGES
            pages = ((1 << end - page) - 1) << first & _WHOLE_REGION
            dirty = self.regions.get(region, 0)
            self.regions[region] = dirty | pages
            self.size_bytes += (pages & ~dirty).bit_count() * PAGE_BYTES
            page += REGION_PAGES - first

    @property
    def fill(self) -> float:
        """How full the batch is. It is full at 1."""
        return max(len(self.regions) / self.max_regions, self.size_bytes / self.max_bytes)

    def adapt(self, flushed: "_Batch", flush_s: float, ended_s: float) -> None:
        """Set the limits by how long the flush of an earlier batch took."""
        if flush_s > SLOW_FLUSH_S:
            self.max_regions, self.max_bytes = MIN_REGIONS, MIN_BYTES
        scale = FLUSH_S / max(flush_s, FLUSH_S / MAX_GROWTH)
        # A flush looks too fast if the kernel or an earlier flush has written part of the batch.
        # All that is certain is that the drive has written the batch since its first write.
        age_s = ended_s - flushed.began_s
        if scale * age_s > SLOW_FLUSH_S:
            scale = SLOW_FLUSH_S / age_s
        self.max_regions = max(self.max_regions, len(flushed.regions) * scale)
        self.max_bytes = min(max(self.max_bytes, flushed.size_bytes * scale), MAX_BYTES)

    def proves_ssd(self, flush_s: float, ended_s: float) -> bool:
        """Return whether neither a hard disk nor a flash drive could have flushed this so soon."""
        regions = len(self.regions)
        return (
            regions >= SSD_REGIONS
            and regions >= SSD_REGIONS_PER_S * (ended_s - self.began_s)
            and self.size_bytes >= SSD_BYTES_PER_S * flush_s
        )


class WriteBack:
    """The write-back limit of one disk. Nothing is limited until `start` is called.

    A write that will leave dirty data calls `acquire`, and then `add` once the store has accepted
    the data. It holds room in the batch until `release`.
    """

    def __init__(self) -> None:
        self.min_bytes: float = inf  # shorter writes are neither counted nor delayed
        self.has_room = True  # whether a write may start now
        self.admitted: dict[Task, int] = {}  # the writes that hold room, with their bytes
        self.flushing_since_s: float | None = None  # when the running background flush began
        self._admitted_bytes = 0
        self._batches = [_Batch() for _ in Change]
        self._flushed_fills: list[float] = []  # of the batches whose flushes are running
        self._flush: Callable[[], Awaitable[None]] | None = None
        self._background: asyncio.Task[None] | None = None
        self._is_paused = False
        self._waiting = RoundRobinQueue()

    def start(self, flush: Callable[[], Awaitable[None]]) -> None:
        """Limit the writes to a store that has just been opened, and may be on another drive."""
        self._flush, self.min_bytes = flush, 1
        self._batches = [_Batch() for _ in Change]
        self._update()

    async def stop(self) -> None:
        """End the limit, and wait until the store can be closed."""
        self._flush, self.min_bytes = None, inf
        self._update()
        await self.wait_until_idle()

    def set_paused(self, is_paused: bool) -> None:
        """Set whether the disk is quiesced. No background flush starts while it is."""
        self._is_paused = is_paused
        self._update()

    async def wait_until_idle(self) -> None:
        """Wait until the running background flush, if any, has ended."""
        if self._background is not None:
            await asyncio.wait([self._background])

    async def run_flush(self, flush: Callable[[], Awaitable[None]]) -> None:
        """Start `flush` as the next background flush, unless the disk is paused or closed."""
        await self.wait_until_idle()
        if not (self._flush is None or self._background or self._is_paused):
            self._start_flush(flush)

    async def acquire(self, task: Task, length_bytes: int) -> bool:
        """Wait until the batch has room, and take it. Raises TaskAborted.

        Returns False if the wait was interrupted (`stop_waiting`).
        """
        if task.aborted:
            raise TaskAborted
        if not self.has_room:
            return await self._waiting.wait(task, length_bytes)
        self.take(task, length_bytes)
        return True

    def take(self, task: Task, length_bytes: int) -> None:
        """Take room for a write without waiting."""
        if length_bytes:
            self.admitted[task] = length_bytes
            self._admitted_bytes += length_bytes
            if self._is_room_taken():
                self.has_room = False

    def release(self, task: Task) -> None:
        """Give up the room that a task holds, if any."""
        self._admitted_bytes -= self.admitted.pop(task, 0)
        if not self.has_room:
            self._update()

    def add(self, offset_bytes: int, length_bytes: int, change: Change = Change.DATA) -> None:
        """Count a change that the store has accepted, and has not made durable."""
        if length_bytes >= self.min_bytes:
            batch = self._batches[change]
            batch.add(offset_bytes, length_bytes)
            # This is `batch.fill >= 1`, inlined for the fast path.
            if batch.size_bytes >= batch.max_bytes or len(batch.regions) >= batch.max_regions:
                self._update()

    @contextmanager
    def flushing(self) -> Iterator[None]:
        """Begin new batches for a flush in the block. If it succeeds, adapt their limits."""
        flushed, fill, began_s = self._batches, self._fill(), monotonic()
        self._batches = [_Batch(batch.max_regions, batch.max_bytes) for batch in flushed]
        self._flushed_fills.append(fill)
        self._update()
        try:
            yield
            if self._flush is not None:
                self._adapt(flushed, began_s, monotonic())
        finally:
            self._flushed_fills.remove(fill)
            self._update()

    def _adapt(self, flushed: list[_Batch], began_s: float, ended_s: float) -> None:
        flush_s = ended_s - began_s
        for batch, earlier in zip(self._batches, flushed, strict=True):
            batch.adapt(earlier, flush_s, ended_s)
        if flush_s > SLOW_FLUSH_S:
            self.min_bytes = 1
        elif flushed[Change.DATA].proves_ssd(flush_s, ended_s):
            self.min_bytes = SMALL_WRITE_BYTES
        elif self.min_bytes < SMALL_WRITE_BYTES:
            # A larger batch may revisit its regions, and then could not prove that this is an SSD.
            batch = self._batches[Change.DATA]
            batch.max_regions = min(batch.max_regions, SSD_REGIONS)

    def _fill(self) -> float:
        return 0.0 if self._flush is None else max(batch.fill for batch in self._batches)

    def _is_room_taken(self) -> bool:
        """Return whether the batch will be full once the admitted writes have been added."""
        batch = self._batches[Change.DATA]
        return batch.size_bytes + self._admitted_bytes >= batch.max_bytes

    def _update(self) -> None:
        """Start a flush if one is due, and admit as many waiting writes as there is room for."""
        is_full = self._fill() >= 1
        is_idle = not (self._flushed_fills or self._background or self._is_paused)
        if is_full and is_idle and self._flush is not None:
            self._start_flush(self._flush)
        is_taken = self._is_room_taken()
        # Each flush of an initiator empties the batch, even while earlier ones are running.
        is_behind = sum(self._flushed_fills[1:]) >= 1
        self.has_room = self._flush is None or not (is_full or is_taken or is_behind)
        while self.has_room and self._waiting.waiters:
            self.take(*self._waiting.next())

    def _start_flush(self, flush: Callable[[], Awaitable[None]]) -> None:
        self.flushing_since_s = monotonic()
        self._background = asyncio.create_task(self._flush_in_background(flush))

    async def _flush_in_background(self, flush: Callable[[], Awaitable[None]]) -> None:
        try:
            # After an error, the initiator's next flush fails too (`BackingStore.write_back`).
            if self._flush is not None:
                with suppress(StorageError), self.flushing():
                    await flush()
        finally:
            self._background = self.flushing_since_s = None
            self._update()
