"""Range locks, which make COMPARE AND WRITE and ORWRITE atomic.

These two commands lock their blocks exclusively. All others take shared locks and run concurrently,
even if they overlap. Locks are granted in the order in which they were requested.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from ..task import Task, TaskAborted
from .slow_path import Reason, SlowPath
from .task_set import Waiters


class RangeLocks:
    """The range locks of a logical unit. A range is `first` up to but not including `end`.

    A command that finishes without waiting takes no lock. It only checks `conflicts`.
    """

    __slots__ = ("_ranges", "_slow_path", "_waiters", "exclusive_count")

    def __init__(self, slow_path: SlowPath) -> None:
        self._ranges: dict[Task, tuple[int, int, bool]] = {}  # held or requested, oldest first
        self._slow_path = slow_path
        self._waiters = Waiters()
        self.exclusive_count = 0

    def conflicts(self, first: int, end: int, exclusive: bool, task: Task | None = None) -> bool:
        """Return whether a lock would have to wait: for one older than that of `task`, or any."""
        if exclusive or self.exclusive_count:
            for other, (its_first, its_end, its_exclusive) in self._ranges.items():
                if other is task:
                    break
                if (exclusive or its_exclusive) and its_first < end and first < its_end:
                    return True
        return False

    @asynccontextmanager
    async def hold(
        self, task: Task, first: int, end: int, *, exclusive: bool = False
    ) -> AsyncIterator[None]:
        """Hold a lock during the block. A task holds one at a time. Raises TaskAborted."""
        self._ranges[task] = first, end, exclusive
        if exclusive:
            self.exclusive_count += 1
            self._slow_path.require(Reason.EXCLUSIVE_LOCK, task)
        try:
            while not task.aborted and self.conflicts(first, end, exclusive, task):
                await self._waiters.wait()
            if task.aborted:
                raise TaskAborted
            yield
        finally:
            self.release(task)

    def share(self, task: Task, first: int, end: int) -> None:
        """Take a shared lock without waiting. For the fast path, where no lock is exclusive."""
        self._ranges[task] = first, end, False

    def release(self, task: Task) -> None:
        """Release the lock of a task."""
        _, _, exclusive = self._ranges.pop(task)
        if self.exclusive_count:  # otherwise no task is waiting
            self._waiters.wake()
        if exclusive:
            self.exclusive_count -= 1
            self._slow_path.release(Reason.EXCLUSIVE_LOCK, task)

    def wake(self) -> None:
        """Wake the waiting tasks, so that they notice an abort."""
        self._waiters.wake()
