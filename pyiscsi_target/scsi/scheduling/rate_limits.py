"""Rate limits: the commands and bytes per second that a disk or an initiator gets.

A command is throttled before it runs. A waiting write has therefore changed nothing, and a node
that is fenced meanwhile cannot write afterwards. Commands that neither read nor write blocks are
not throttled, so a cluster can take over a slow disk immediately.
"""

import asyncio
import time

from ..task import Task, TaskAborted, Throttle
from .queue_slots import RoundRobinQueue
from .slow_path import Reason, SlowPath

# How far commands may run ahead of the limit after a pause. This also compensates for late timers.
BURST_S = 0.02


class RateLimit:
    """A limit of `max_iops` commands and `max_throughput` bytes per second. None is unlimited.

    The limit tracks the time until which the admitted commands have used it up. The next command is
    admitted `BURST_S` before that time, whatever its size. Waiting commands are served round robin.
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
        """Change the limits, including for commands that are already waiting."""
        if (max_iops, max_throughput) == (self.max_iops, self.max_throughput):
            return
        self.max_iops, self.max_throughput = max_iops, max_throughput
        # Forget what was charged at the old rate.
        self._commands_until_s = self._bytes_until_s = 0.0
        if self._timer is not None:
            self._timer.cancel()
            self._admit_waiting()

    @property
    def is_free(self) -> bool:
        """Whether a command may run now."""
        return not self._waiting.waiters and self._free_at_s() <= time.monotonic()

    def _free_at_s(self) -> float:
        return max(self._commands_until_s, self._bytes_until_s) - BURST_S

    def count(self, length: int) -> None:
        """Charge a command with `length` bytes of data to the limit."""
        now_s = time.monotonic()
        if self.max_iops is not None:
            self._commands_until_s = max(self._commands_until_s, now_s) + 1 / self.max_iops
        if self.max_throughput is not None:
            self._bytes_until_s = max(self._bytes_until_s, now_s) + length / self.max_throughput

    async def acquire(self, task: Task, length: int) -> bool:
        """Wait until the command may run, and charge it. Raises TaskAborted.

        Returns False if the wait was interrupted (`stop_waiting`).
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
        self._timer = asyncio.get_running_loop().call_at(at_s, self._admit_waiting, at_s)

    def _admit_waiting(self, due_s: float = 0.0) -> None:
        """Admit waiting commands until the limit is used up again.

        `due_s` is when the timer was due. It can fire early by the resolution of the clock.
        """
        self._timer = None
        while self._waiting.waiters:
            if self._free_at_s() > max(time.monotonic(), due_s):
                self._set_timer()
                return
            _, length = self._waiting.next()
            self.count(length)


class RateLimits:
    """The limits for the commands of a disk: first the initiator's, then the disk's own."""

    __slots__ = ("_slow_path", "disk")

    def __init__(self, slow_path: SlowPath) -> None:
        self.disk = RateLimit()
        self._slow_path = slow_path

    def change(
        self, max_iops: int | None, max_throughput: int | None, *, of_initiators: bool
    ) -> None:
        """Change the disk's limits. `of_initiators` is whether any initiator has a limit too."""
        self.disk.change(max_iops, max_throughput)
        if of_initiators or max_iops is not None or max_throughput is not None:
            self._slow_path.require(Reason.RATE_LIMIT)
        else:
            self._slow_path.release(Reason.RATE_LIMIT)

    def apply_to(self, task: Task) -> bool:
        """Return whether the task's initiator is limited on this disk."""
        return any(limit.max_iops or limit.max_throughput for limit in self._of(task))

    def try_acquire(self, task: Task, length: int) -> bool:
        """If the command may run now, charge it to the limits and return True."""
        limits = self._of(task)
        if not all(limit.is_free for limit in limits):
            return False
        for limit in limits:
            limit.count(length)
        return True

    async def acquire(self, task: Task, length: int) -> None:
        """Wait until the command may run, and charge it. Raises TaskAborted."""
        for limit in self._of(task):
            if not await limit.acquire(task, length):
                return

    def _of(self, task: Task) -> list[Throttle]:
        own = task.nexus.limit
        return [self.disk] if own is None else [own, self.disk]
