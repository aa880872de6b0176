"""Limits on how many commands and bytes per second a disk or an initiator gets.

A command waits for its limits before it begins, as it does for faults on purpose. So a write that
waits has changed nothing, and a node that loses the disk meanwhile cannot write any more. Commands
that neither read nor write blocks do not wait: a cluster can take over a slow disk at once.
"""

import asyncio
import time

from ..task import Task, TaskAborted
from .queue_slots import RoundRobinQueue
from .task_set import TaskSet

# How far commands may be ahead of the limit after a pause. It also makes up for late timers.
BURST_S = 0.02


class RateLimit:
    """At most `max_iops` commands and `max_throughput` bytes per second. None: no limit.

    A limit remembers until when the commands that have begun use it up. The next one begins
    `BURST_S` before that time, however large it is.

    If several initiators wait, or commands for several disks, they take turns.
    """

    __slots__ = (
        "__weakref__",
        "_bytes_until_s",
        "_commands_until_s",
        "_timer",
        "_waiting",
        "max_iops",
        "max_throughput",
    )

    def __init__(self) -> None:
        self.max_iops: int | None = None
        self.max_throughput: int | None = None
        self._commands_until_s = self._bytes_until_s = 0.0
        self._waiting = RoundRobinQueue()
        self._timer: asyncio.TimerHandle | None = None  # set while commands wait

    def change(self, max_iops: int | None, max_throughput: int | None) -> None:
        """Use other limits from now on, also for the commands that wait."""
        if (max_iops, max_throughput) == (self.max_iops, self.max_throughput):
            return
        self.max_iops, self.max_throughput = max_iops, max_throughput
        self._commands_until_s = self._bytes_until_s = 0.0  # they were counted at the old rate
        if self._timer is not None:
            self._timer.cancel()
            self._let_begin()

    @property
    def is_free(self) -> bool:
        """Whether a command may begin now."""
        return not self._waiting and self._free_at_s() <= time.monotonic()

    def _free_at_s(self) -> float:
        return max(self._commands_until_s, self._bytes_until_s) - BURST_S

    def count(self, length: int) -> None:
        """Count a command that begins now, with `length` bytes of data."""
        now_s = time.monotonic()
        if self.max_iops is not None:
            self._commands_until_s = max(self._commands_until_s, now_s) + 1 / self.max_iops
        if self.max_throughput is not None:
            self._bytes_until_s = max(self._bytes_until_s, now_s) + length / self.max_throughput

    async def turn(self, task: Task, length: int) -> bool:
        """Return when the command may begin, and count it. Raises TaskAborted.

        Returns False if nothing limits the command any more: see `RoundRobinQueue.wait`.
        """
        if task.aborted:
            raise TaskAborted
        if self.is_free:
            self.count(length)
            return True
        if self._timer is None:
            self._set_timer()
        return await self._waiting.wait(task, length)

    def _set_timer(self) -> None:
        at_s = self._free_at_s()
        self._timer = asyncio.get_running_loop().call_at(at_s, self._let_begin, at_s)

    def _let_begin(self, due_s: float = 0.0) -> None:
        """Let commands begin until the limit is used up again.

        `due_s`: when the timer was due. It may come a little earlier, as the clock's resolution is.
        """
        self._timer = None
        while self._waiting:
            if self._free_at_s() > max(time.monotonic(), due_s):
                self._set_timer()
                return
            _, length = self._waiting.next()
            self.count(length)


class RateLimits:
    """The limits for the commands of a disk: first that of the initiator, then that of the disk.

    They count as a barrier of the task set. So `execute` looks here only if there are some.
    """

    __slots__ = ("_exist", "_tasks", "disk")

    def __init__(self, tasks: TaskSet) -> None:
        self.disk = RateLimit()
        self._exist = False
        self._tasks = tasks

    def change(
        self, max_iops: int | None, max_throughput: int | None, *, of_initiators: bool
    ) -> None:
        """Change the limits of the disk. `of_initiators`: whether initiators may have some."""
        self.disk.change(max_iops, max_throughput)
        exist = of_initiators or max_iops is not None or max_throughput is not None
        self._tasks.barriers += exist - self._exist
        self._exist = exist

    def apply_to(self, task: Task) -> bool:
        """Whether the initiator of the task has any limit on this disk."""
        return any(one.max_iops or one.max_throughput for one in self._of(task))

    def admit(self, task: Task, length: int) -> bool:
        """Whether the command may begin now. If so, it is counted."""
        limits = self._of(task)
        if not all(limit.is_free for limit in limits):
            return False
        for limit in limits:
            limit.count(length)
        return True

    async def turn(self, task: Task, length: int) -> None:
        """Return when the command may begin, and count it. Raises TaskAborted."""
        for limit in self._of(task):
            if not await limit.turn(task, length):
                return

    def _of(self, task: Task) -> list[RateLimit]:
        own: RateLimit | None = task.nexus.limit
        return [self.disk] if own is None else [own, self.disk]
