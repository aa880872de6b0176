"""Queue slots, which limit how many commands a disk works on, and round-robin queuing.

Waiting commands are served round robin, so an initiator with a deep queue does not delay the few
commands of another one for long. Rate limits use the same kind of queue.

A command that is waiting for a slot has not reached the store. If it is aborted, it ends
immediately and frees its memory. A disk that hangs therefore never holds more commands than it has
slots, however often its initiators reconnect, and a PREEMPT waits only for writes that have a slot.
"""

import asyncio
from collections import deque
from functools import partial
from time import monotonic

from ...storage.base import THREADS_PER_STORE, BackingStore
from ..task import Task, TaskAborted, TaskAttribute

SLOTS_MAX = 128  # of a fast disk, whose commands mostly need no thread

_Waiter = tuple[Task, int, asyncio.Future[bool]]  # with the length of its data


class RoundRobinQueue:
    """Waiting commands, served round robin by initiator and LUN."""

    __slots__ = ("waiters",)

    def __init__(self) -> None:
        self.waiters: dict[tuple[str, int], deque[_Waiter]] = {}

    async def wait(self, task: Task, length: int = 0) -> bool:
        """Wait until `next` selects the task. Raises TaskAborted.

        Returns False if `stop_waiting` has ended the wait instead.
        """
        key = task.nexus.initiator_name, task.lun
        selected: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        waiter = task, length, selected
        queue = self.waiters.setdefault(key, deque())
        if task.attribute == TaskAttribute.HEAD_OF_QUEUE:  # it blocks all other tasks of the disk
            queue.appendleft(waiter)
        else:
            queue.append(waiter)
        task.on_abort = partial(self._remove, key, waiter)
        was_selected = await selected
        if task.aborted:
            raise TaskAborted
        return was_selected

    def next(self) -> tuple[Task, int]:
        """Wake the next task, and return it with the length of its data."""
        key = next(iter(self.waiters))
        queue = self.waiters.pop(key)
        task, length, selected = queue.popleft()
        if queue:
            self.waiters[key] = queue  # behind the others
        task.on_abort = None
        selected.set_result(True)
        return task, length

    def _remove(self, key: tuple[str, int], waiter: _Waiter) -> None:
        queue = self.waiters[key]
        queue.remove(waiter)
        if not queue:
            del self.waiters[key]
        task, _, selected = waiter
        task.on_abort = None
        selected.set_result(False)


def stop_waiting(task: Task) -> None:
    """Interrupt the current wait of a task, if there is one."""
    if task.on_abort is not None:
        task.on_abort()


class QueueSlots:
    """A fair semaphore for the commands that a disk works on.

    A slow disk has as many slots as its store has threads. A fast one has more, because some
    commands need no thread, and no thread should have to wait for its next command.
    """

    __slots__ = ("_count", "_queue", "taken")

    def __init__(self, count: int = THREADS_PER_STORE) -> None:
        self.taken: dict[Task, float] = {}  # with the time of acquisition, oldest first
        self._count = count
        self._queue = RoundRobinQueue()

    def has_room(self, store: BackingStore | None = None) -> bool:
        """Return whether a slot is free and no task is waiting for it."""
        return not self._queue.waiters and self._free(store) > 0

    def is_contended(self) -> bool:
        """Return whether all slots are taken or a task is waiting, regardless of the store."""
        return len(self.taken) >= SLOTS_MAX or len(self._queue.waiters) > 0

    def try_acquire(self, task: Task, store: BackingStore | None = None) -> bool:
        """Take a slot if that requires no waiting."""
        if not self.has_room(store):
            return False
        self.taken[task] = monotonic()
        return True

    async def acquire(self, task: Task, store: BackingStore | None = None) -> None:
        """Wait for a slot and take it. Raises TaskAborted."""
        if task.aborted:
            raise TaskAborted
        if self.try_acquire(task, store):
            return
        try:
            if not await self._queue.wait(task):
                self.taken[task] = monotonic()
        except TaskAborted:
            self.release(task, store)  # it may have been given one just before the abort
            raise

    def release(self, task: Task, store: BackingStore | None = None) -> float:
        """Release the task's slot and pass free slots on. Return when it was taken, or else 0."""
        taken_s = self.taken.pop(task, 0.0)
        if self._queue.waiters:
            for _ in range(self._free(store)):
                if self._queue.waiters:
                    self.taken[self._queue.next()[0]] = monotonic()
        return taken_s

    def _free(self, store: BackingStore | None) -> int:
        taken = len(self.taken)
        if store is None or taken < self._count:
            return self._count - taken
        return min(store.free_slots, SLOTS_MAX - taken)
