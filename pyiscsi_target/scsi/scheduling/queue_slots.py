"""Commands that wait, and the order in which they go on: hosts take turns.

So a host with a long queue does not delay the few commands of another one for long. Commands wait
for their time (`rate_limits`) and for a place on the disk (`QueueSlots`).

A command that waits for a place has not begun: the disk knows nothing of it. If it is aborted, it
is gone at once, with its memory. So a disk that hangs never holds more commands than it has places,
however often its hosts come back. And a PREEMPT waits only for the writes that have a place.
"""

import asyncio
from collections import deque
from functools import partial
from time import monotonic

from ...storage.base import THREADS_PER_STORE, BackingStore
from ..task import Task, TaskAborted, TaskAttribute

# Commands that a disk works on without threads of ours: the kernel syncs files by itself.
MOST_AT_A_TIME = 128

_Waiting = tuple[Task, int, asyncio.Future[bool]]  # with the length of its data


class RoundRobinQueue:
    """Waiting commands. Initiators take turns, and so do the disks for which one waits."""

    __slots__ = ("_queues",)

    def __init__(self) -> None:
        self._queues: dict[tuple[str, int], deque[_Waiting]] = {}  # by initiator and LUN

    def __bool__(self) -> bool:
        return bool(self._queues)

    async def wait(self, task: Task, length: int = 0) -> bool:
        """Return when it is the command's turn. Raises TaskAborted.

        Returns False if nothing may hold the command up any more: see `stop_waiting`.
        """
        whose = task.nexus.initiator_name, task.lun
        goes_on: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        waiting = task, length, goes_on
        queue = self._queues.setdefault(whose, deque())
        if task.attribute == TaskAttribute.HEAD_OF_QUEUE:  # all others of the disk wait for it
            queue.appendleft(waiting)
        else:
            queue.append(waiting)
        task.on_abort = partial(self._stop, whose, waiting)
        is_its_turn = await goes_on
        if task.aborted:
            raise TaskAborted
        return is_its_turn

    def next(self) -> tuple[Task, int]:
        """Let the next command go on. Returns it, with the length of its data."""
        whose = next(iter(self._queues))
        queue = self._queues.pop(whose)
        task, length, goes_on = queue.popleft()
        if queue:
            self._queues[whose] = queue  # behind the others
        task.on_abort = None
        goes_on.set_result(True)
        return task, length

    def _stop(self, whose: tuple[str, int], waiting: _Waiting) -> None:
        queue = self._queues[whose]
        queue.remove(waiting)
        if not queue:
            del self._queues[whose]
        task, _, goes_on = waiting
        task.on_abort = None
        goes_on.set_result(False)


def stop_waiting(task: Task) -> None:
    """Let a command that executes go on now if it waits for its turn."""
    if task.on_abort is not None:
        task.on_abort()


class QueueSlots:
    """The commands that a disk works on at a time.

    A slow disk has as many places as its store has threads. A fast one has more: some commands need
    no thread, and no thread should wait for its next command. `taken` has the commands with the
    time at which each began, oldest first.
    """

    __slots__ = ("_count", "_turns", "taken")

    def __init__(self, count: int = THREADS_PER_STORE) -> None:
        self.taken: dict[Task, float] = {}
        self._count = count
        self._turns = RoundRobinQueue()

    def take(self, task: Task, store: BackingStore | None = None) -> bool:
        """Take a place if there is one, and nobody waits for it."""
        if not self.has_room(store):
            return False
        self.taken[task] = monotonic()
        return True

    def has_room(self, store: BackingStore | None = None) -> bool:
        """Whether there is a place, and nobody waits for it."""
        return not self._turns and self._free(store) > 0

    async def turn(self, task: Task, store: BackingStore | None = None) -> None:
        """Return when the command has a place. Raises TaskAborted."""
        if task.aborted:
            raise TaskAborted
        if self.take(task, store):
            return
        try:
            if not await self._turns.wait(task):
                self.taken[task] = monotonic()
        except TaskAborted:
            self.leave(task, store)  # it may have got one just before
            raise

    def leave(self, task: Task, store: BackingStore | None = None) -> None:
        """Give a place back, if the command has one, and let the next commands begin."""
        self.taken.pop(task, None)
        for _ in range(self._free(store)):
            if not self._turns:
                break
            self.taken[self._turns.next()[0]] = monotonic()

    def _free(self, store: BackingStore | None) -> int:
        taken = len(self.taken)
        if store is None or taken < self._count:
            return self._count - taken
        return min(store.room_for_calls, MOST_AT_A_TIME - taken)
