"""Quiesces several disks at the same time, for a backup or a snapshot.

A single command can take many seconds, such as a large UNMAP during a backup. The other disks,
which may include a cluster's quorum disk, must not wait for it. A disk that is still busy after
`QUIESCE_S` is *slow*: it stays paused, while the others resume until it has become idle.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import ExitStack, suppress
from time import monotonic

from ...disks.disk import ServedDisk
from ...scsi.task import Task, TaskState

QUIESCE_S = 1.0  # how long idle disks stay paused while they wait for a busy disk


class Pause:
    """Disks that start no commands until they are resumed. Use it with `contextlib.closing`."""

    def __init__(self) -> None:
        self.has_found_slow_disk = False
        self._paused: dict[ServedDisk, ExitStack] = {}

    async def quiesce_slow_first(
        self,
        disks: Sequence[ServedDisk],
        end_s: float,
        meanwhile: Callable[[list[ServedDisk]], Awaitable[None]] | None = None,
    ) -> list[ServedDisk]:
        """Quiesce as many of the disks as possible. Resume the others, and return them.

        Slow disks have until the monotonic time `end_s`, and the call takes at most `QUIESCE_S`
        longer. `meanwhile` is called with the disks that are not busy. That happens repeatedly
        during the wait for slow disks, and once more when those have become idle.
        """
        wanted = [*disks]
        slow = [disk for disk in disks if is_busy_since(disk, monotonic() - QUIESCE_S)]
        while True:
            while slow:
                self.has_found_slow_disk = True
                slow = await self.quiesce(slow, min(QUIESCE_S, end_s - monotonic()))
                if meanwhile is not None:
                    await meanwhile([disk for disk in wanted if disk not in slow])
                if monotonic() >= end_s:
                    break
            self._resume(slow)
            wanted = [disk for disk in wanted if disk not in slow]
            healthy = [disk for disk in wanted if disk not in self._paused]
            slow = await self.quiesce(healthy, QUIESCE_S)
            if not slow or monotonic() >= end_s:
                break
            self._resume(disk for disk in healthy if disk not in slow)
        self._resume(slow)
        return [disk for disk in disks if disk not in self._paused]

    async def quiesce(self, disks: Sequence[ServedDisk], timeout_s: float) -> list[ServedDisk]:
        """Pause all of the disks, and return those that are still busy after the timeout."""
        for disk in disks:
            if disk not in self._paused:
                self._paused[disk] = stack = ExitStack()
                stack.enter_context(disk.unit.tasks.paused())
        running = {disk: list(disk.unit.tasks.running()) for disk in disks}
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                for disk in disks:
                    await disk.unit.tasks.stopped(running[disk])
        return [disk for disk in disks if _any_running(running[disk])]

    def close(self) -> None:
        """Resume all disks."""
        self._resume([*self._paused])

    def _resume(self, disks: Iterable[ServedDisk]) -> None:
        for disk in disks:
            self._paused.pop(disk).close()


def is_busy_since(disk: ServedDisk, time_s: float) -> bool:
    """Return whether the disk's store is working on a command that began by this monotonic time."""
    began_s = disk.unit.tasks.oldest_s()
    return began_s is not None and began_s <= time_s


def _any_running(tasks: Iterable[Task]) -> bool:
    return any(task.state is TaskState.RUNNING for task in tasks)
