"""Quiesces several disks at the same time, for a backup, a snapshot or a restore.

A single command can take many seconds, such as a large UNMAP during a backup. The other disks,
which may include a cluster's quorum disk, must not wait for it. A disk that is still busy after
`QUIESCE_S` is *slow*: it stays paused, while the others resume until it has become idle.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import ExitStack, asynccontextmanager, closing, suppress
from time import monotonic

from ...disks.disk import ServedDisk
from ...disks.in_parallel import for_each
from ...disks.served import ServedDisks
from ...scsi.scheduling.task_set import IO_IN_PROGRESS, QUIESCE_TIMEOUT_S
from ...scsi.task import Task, TaskState
from ..control.messages import DiskError

QUIESCE_S = 1.0  # how long idle disks stay paused while they wait for a busy disk
_EARLY_FLUSH_FACTOR = 4  # the flush before a pause may take this many times as long as the pause
# How often to try quiescing the slow disks first. One attempt may not be enough, because another
# disk can begin a long command during the wait for a slow disk.
_SLOW_FIRST_ATTEMPTS = 2


class Pause:
    """Disks that start no commands until they are resumed. Use it with `contextlib.closing`."""

    def __init__(self) -> None:
        self.has_found_slow_disk = False
        self._paused: dict[ServedDisk, ExitStack] = {}
        self._limits_s: dict[ServedDisk, float] = {}  # when each disk's pause should have ended
        self._timers: dict[ServedDisk, asyncio.TimerHandle] = {}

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
                self._limits_s[disk] = monotonic() + QUIESCE_TIMEOUT_S
        running = {disk: list(disk.unit.tasks.running()) for disk in disks}
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                for disk in disks:
                    await disk.unit.tasks.stopped(running[disk])
        return [disk for disk in disks if _any_running(running[disk])]

    def resume_at_limit(self, disk: ServedDisk) -> None:
        """Let a disk whose own step has ended resume without the others, if they take too long."""
        delay_s = self._limits_s[disk] - monotonic()
        self._timers[disk] = asyncio.get_running_loop().call_later(delay_s, self._resume, [disk])
        self._paused[disk].callback(self._timers[disk].cancel)

    def keep(self, disk: ServedDisk) -> bool:
        """Revoke `resume_at_limit`. Returns False if the disk has already resumed."""
        if disk in self._timers:
            self._timers[disk].cancel()
        return disk in self._paused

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


class _StillBusy(DiskError):
    """A disk's commands or its flush did not end in time."""

    def __init__(self, disk: str) -> None:
        super().__init__(disk, f"it {IO_IN_PROGRESS}", f'disk "{disk}" {IO_IN_PROGRESS}')


@asynccontextmanager
async def quiesced(
    disks: ServedDisks, names: Sequence[str], flushed: Sequence[str] = ()
) -> AsyncIterator[Pause]:
    """Quiesce all disks in `names`, and flush those in `flushed`. Raises ControlError.

    Initiators are waiting, so both steps together may pause a disk for `QUIESCE_TIMEOUT_S` at most.
    Slow disks are quiesced first, while the others keep running. That can fail, because the others
    may begin long commands or fill their caches, so the last resort is to pause all disks together.
    """
    served = [disks.by_name[name] for name in names]
    with closing(Pause()) as pause:
        if len(served) < 2 or not await _try_slow_first(disks, pause, served, flushed):
            end_s = monotonic() + QUIESCE_TIMEOUT_S
            if busy := await pause.quiesce(served, QUIESCE_TIMEOUT_S):
                raise _StillBusy(busy[0].name)
            await _flush(disks, flushed, end_s)
        yield pause


async def _try_slow_first(
    disks: ServedDisks, pause: Pause, served: Sequence[ServedDisk], flushed: Sequence[str]
) -> bool:
    """Quiesce and flush the disks, slow ones first. If that fails, resume them and return False.

    Raises ControlError instead if pausing all of them together would have failed too.
    """
    began_s = monotonic()
    flushable = set(flushed)

    async def flush_meanwhile(idle: list[ServedDisk]) -> None:
        """Flush the idle disks while waiting for slow ones, to shorten the flush in the pause."""
        names = [disk.name for disk in idle if disk.name in flushable]
        await _flush(disks, names, slow_end_s)

    for _ in range(_SLOW_FIRST_ATTEMPTS):
        end_s = monotonic() + QUIESCE_TIMEOUT_S
        slow_end_s = end_s - QUIESCE_S
        try:
            if not await pause.quiesce_slow_first(served, slow_end_s, flush_meanwhile):
                await _flush(disks, flushed, end_s)
                return True
        except _StillBusy:
            if not pause.has_found_slow_disk:
                raise
        pause.close()
        # Let the commands that were held back during the pause run.
        await asyncio.sleep(QUIESCE_S)
        for disk in served:
            if is_busy_since(disk, began_s):
                raise _StillBusy(disk.name)
        await flush_early(disks, flushed)
    return False


async def flush_early(disks: ServedDisks, names: Sequence[str]) -> None:
    """Flush the disks while hosts keep working, which leaves little for the flush in the pause."""
    await _flush(disks, names, monotonic() + _EARLY_FLUSH_FACTOR * QUIESCE_TIMEOUT_S)


async def _flush(disks: ServedDisks, names: Sequence[str], end_s: float) -> None:
    """Flush the disks concurrently, until the monotonic time `end_s`. Raises ControlError."""
    left = [*names]

    async def flush(name: str) -> None:
        # `shield` would log a traceback if this flush failed after another disk's.
        flushing = asyncio.gather(disks.units[name].flush(), return_exceptions=True)
        (error,) = await asyncio.shield(flushing)
        if error is not None:
            await disks.hosts.try_to_save()  # the operator may respond by killing the server
            raise DiskError(name, str(error)) from error
        left.remove(name)

    try:
        async with asyncio.timeout(end_s - monotonic()):
            await for_each(names, flush)
    except TimeoutError:
        raise _StillBusy([*left, *names][0]) from None
