"""Limits a disk's write-back data to what its drive writes in a few seconds.

The page cache accepts in seconds what a hard disk or a flash drive needs minutes to write, so the
next flush could take longer than initiators wait. Dirty data is therefore counted in batches
(`drive_estimate`). A full batch is flushed in the background. If the next one fills up before that
flush has ended, the commands that can leave dirty data wait, as QUEUED tasks.

While large writes take turns with commits (`storage.file.engine.large_writes`), only enough of them
for two turns run. The others wait here too, so that a fence or a quiesce does not wait for them.
"""

import asyncio
from collections.abc import Awaitable, Callable
from math import inf
from time import monotonic

from ...storage.base import LARGE_WRITE_BYTES, DirtyWatcher
from ...storage.file.drives import Drive
from ..task import Task, TaskAborted
from .drive_estimate import Batch, DriveEstimate
from .queue_slots import RoundRobinQueue, Slots

Flush = Callable[[], Awaitable[None]]  # reports its own errors


class WriteBack:
    """The write-back limit of one disk. Nothing is limited until `start` is called.

    A task reserves room in the batch for the data that it may write, from `acquire` to `release`.
    """

    def __init__(self) -> None:
        self.has_room = True  # whether any write may start now
        self.reserved: dict[Task, int] = {}  # the bytes of each task that has reserved room
        self.flushing_since_s: float | None = None  # when the running background flush began
        self._reserved_bytes = 0
        self._estimate: DriveEstimate | None = None  # None while nothing is limited
        self._flush: Flush
        self._requested: Flush | None = None  # takes the place of the next background flush
        self._background: asyncio.Task[None] | None = None
        self._is_paused = False
        self._waiting = RoundRobinQueue()
        self._turn_bytes: Callable[[], int]
        self._turns = Slots(0)  # for large writes that have reserved room; see `_turns_for`

    def start(
        self, flush: Flush, drive: Drive | None, turn_bytes: Callable[[], int]
    ) -> DirtyWatcher:
        """Limit the writes to a file that has just been opened, and return the file's watcher."""
        self._flush = flush
        self._turn_bytes = turn_bytes
        self._estimate = DriveEstimate(drive, self._update)
        self._update()
        return self._estimate

    async def stop(self) -> None:
        """End the limit, and wait until the file can be closed."""
        self._estimate = self._requested = None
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

    def request_flush(self, flush: Flush) -> None:
        """Run `flush`, which must sync the file, as the next background flush of an open disk."""
        if self._estimate is not None:
            self._requested = flush
            self._update()

    def allows(self, length_bytes: int) -> bool:
        """Return whether a task that may write this much finds room, and a turn if it needs one."""
        if self.is_exempt(length_bytes):
            return True
        is_small = length_bytes < LARGE_WRITE_BYTES
        return self.has_room and (is_small or self._turns_for(length_bytes).has_room())

    def try_acquire(self, task: Task, length_bytes: int) -> bool:
        """Reserve room if that requires no waiting. Return whether the task may write."""
        if not (self.allows(length_bytes) and self._try_reserve(task, length_bytes)):
            return False
        return self.reserved.get(task, 0) < LARGE_WRITE_BYTES or self._turns.try_acquire(task)

    def _turns_for(self, length_bytes: int) -> Slots:
        turn_bytes = self._turn_bytes()
        self._turns.limit = max(2, 2 * turn_bytes / length_bytes) if turn_bytes else inf
        return self._turns

    def _try_reserve(self, task: Task, length_bytes: int) -> bool:
        if self.is_exempt(length_bytes):
            return True
        if not self.has_room:
            return False
        self.reserved[task] = length_bytes
        self._reserved_bytes += length_bytes
        self._update_room()
        return True

    async def acquire(self, task: Task, length_bytes: int) -> bool:
        """Wait for room, and reserve it. Return False after `stop_waiting`. Raises TaskAborted."""
        if task.aborted:
            raise TaskAborted
        is_reserved = self._try_reserve(task, length_bytes)
        if not (is_reserved or await self._waiting.wait(task, length_bytes)):
            return False
        if self.reserved.get(task, 0) >= LARGE_WRITE_BYTES:
            await self._turns_for(length_bytes).acquire(task)
        return True

    def release(self, task: Task) -> None:
        """Give up the room and the turn that a task has, if any."""
        self._turns.release(task)
        self._reserved_bytes -= self.reserved.pop(task, 0)
        if not self.has_room:
            self._update()

    def is_exempt(self, length_bytes: int) -> bool:
        """Return whether a write of this length may start even if there is no room."""
        return self._estimate is None or length_bytes < self._estimate.shortest_counted_bytes

    def _update_room(self) -> None:
        self.has_room = self._estimate is None or self._estimate.has_room(self._reserved_bytes)

    def _update(self) -> None:
        """Start a flush if one is due, and admit as many waiting tasks as there is room for."""
        if self._estimate is not None and (self._requested or self._estimate.is_full()):
            self._start_flush(self._estimate)
        self._update_room()
        while self.has_room and self._waiting.waiters:
            self._try_reserve(*self._waiting.next())

    def _start_flush(self, estimate: DriveEstimate) -> None:
        if not (self._background or self._is_paused):
            flush = self._requested or self._flush
            self._requested = None
            self.flushing_since_s = monotonic()
            self._background = asyncio.create_task(self._flush_in_background(flush, estimate))

    async def _flush_in_background(self, flush: Flush, estimate: DriveEstimate) -> None:
        full_batch = estimate.batch if estimate.is_full() else None
        try:
            await flush()
        finally:
            # A file that has failed starts no more syncs, and writes must not wait for one.
            if estimate.batch is full_batch:
                estimate.batch = Batch(estimate.batch.is_probe)
            self._background = self.flushing_since_s = None
            self._update()
