"""Range locks, which serialize overlapping commands unless both only read.

The page cache lets a read copy a page while a write changes it. Without a lock, a node that polls
another node's heartbeat could therefore get a torn block, which is partly old and partly new. The
same locks make COMPARE AND WRITE and ORWRITE atomic.

Commands that write lock their blocks exclusively, and those that only read share them. Conflicting
locks are granted in the order in which they were requested.

A write overtakes a stale read (see `task_set`), so that a read that hangs does not block the node
that has taken over. The data of that read may then be torn, so it must be retried if it is
answered at all. That happens after a PREEMPT without AND ABORT.

The blocks of an ODX token conflict with writes too, so every write to them passes through `hold`,
which revokes the token.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from ..sense import ScsiError, retry_command
from ..task import Task
from ..tokens import Tokens
from .task_set import TaskSet, Waiters


class RangeLocks:
    """The range locks of a logical unit. A range is `first` up to but not including `end`.

    A command that finishes without waiting takes no lock. It only checks `conflicts`.
    """

    __slots__ = ("_exclusive_count", "_tasks", "locks", "tokens")

    def __init__(self, tasks: TaskSet) -> None:
        self._tasks = tasks
        self.locks: dict[Task | None, tuple[int, int, bool]] = {}  # held or requested, oldest first
        self._exclusive_count = 0
        self.tokens = Tokens(self._tokens_changed)

    def _tokens_changed(self) -> None:
        """Keep a placeholder in `locks` while the disk has valid ODX tokens.

        The fast path calls `conflicts`, which checks for tokens, only if `locks` is not empty.
        """
        if self.tokens.starts:
            self.locks[None] = 0, 0, False
        else:
            self.locks.pop(None, None)

    def conflicts(self, first: int, end: int, writes: bool) -> bool:
        """Return whether a command for this range would have to wait, or to revoke a token."""
        if writes or self._exclusive_count:
            for its_first, its_end, its_writes in self.locks.values():
                if its_first < end and first < its_end and (writes or its_writes):
                    return True
            if self.tokens.starts and writes:
                return self.tokens.overlap(first, end)
        return False

    def take(self, task: Task, first: int, end: int) -> None:
        """Add the lock of a task without waiting. The task holds it once no older one conflicts."""
        writes = task.row.writes
        self.locks[task] = first, end, writes
        self._exclusive_count += writes

    def release(self, task: Task) -> None:
        """Release the lock of a task."""
        self._exclusive_count -= self.locks.pop(task)[2]
        if self._tasks.lock_waiters:
            self._tasks.wake_lock_waiters(task)

    @asynccontextmanager
    async def hold(self, task: Task, first: int, end: int) -> AsyncIterator[None]:
        """Lock a range during the `async with` block. A task holds one lock at a time.

        Raises TaskAborted, or the command's error if it is a stale write or an overtaken read.
        """
        must_wait = self.conflicts(first, end, task.row.writes)
        self.take(task, first, end)
        try:
            self._tasks.check_may_continue(task)
            while must_wait and (blocker := self._blocker_of(task)):
                waiters = self._tasks.lock_waiters.setdefault(blocker, Waiters())
                task.on_abort = waiters.wake
                await waiters.wait()
                task.on_abort = None
                self._tasks.check_may_continue(task)
            if self.tokens.starts and task.row.writes:
                self.tokens.revoke(first, end)
            yield
        except ScsiError:  # an overtaken read may miscompare falsely, so it is retried instead
            if not task.is_overtaken:
                raise
        finally:
            self.release(task)
        if task.is_overtaken:
            raise retry_command()

    def _blocker_of(self, task: Task) -> Task | None:
        """Return the task to wait for: the last one before this task whose lock conflicts.

        Stale reads are marked as overtaken instead. Writes to the same block form a chain, in which
        each release wakes only the next write.
        """
        first, end, writes = self.locks[task]
        blocker = None
        for other, (its_first, its_end, its_writes) in self.locks.items():
            if other is task:
                break
            if its_first < end and first < its_end and (writes or its_writes) and other:
                if other.is_stale_read:
                    other.is_overtaken = True
                else:
                    blocker = other
        return blocker
