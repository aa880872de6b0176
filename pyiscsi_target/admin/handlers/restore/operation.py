"""The one operation that restores disks. The package's docstring has the whole sequence.

In `async with Restore(...)`, the caller calls `begin`, writes the disks, and calls `complete`.
"""

from asyncio import CancelledError
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, suppress
from enum import Enum, auto
from functools import partial
from typing import Any, NamedTuple, Self

from ....disks.disk import ServedDisk
from ....disks.identity.records import state_errors
from ....disks.served import ServedDisks
from ....disks.stored.restore_marker import RestoreMarker, remove_markers, set_markers
from ....storage.base import StorageError
from ....storage.file.file_mark import file_mark
from ....util.tasks import uninterrupted
from ....util.threads import run_in_thread


class TrustedHosts(Enum):
    """The hosts that a restore does not make stale."""

    NONE = auto()  # even a connected host may still have a disk mounted that is not ready
    RESPONDING = auto()  # the operator says that the connected hosts have unmounted the disks
    ALL = auto()  # the hosts will return to checkpoints that match the restored content


class DiskBefore(NamedTuple):
    """What a restore must know about a disk to notice a change, and to undo `Restore.begin`."""

    file: str | None  # the file mark of its image
    seed: str
    is_marked: bool  # an earlier restore was interrupted
    stale_hosts: list[str]
    recovery_ends_s: float


class Restore:
    """The restore of these disks, whose locks the caller holds. Its methods raise StorageError.

    Only this class changes `ServedDisk.is_restoring` in a server.
    """

    def __init__(
        self,
        served: ServedDisks,
        names: Sequence[str],
        before: Mapping[str, DiskBefore] | None = None,
        *,
        has_written: bool = False,
    ) -> None:
        """With `before`, this continues a backup restore that began in another process."""
        self.before = dict(before or {})
        self._has_written = has_written  # in place; `_has_changed` notices a replaced image
        self._served = served
        self._disks = [served.by_name[name] for name in names]
        self._trusted = TrustedHosts.NONE
        self._marked = {*self.before}
        self._to_reopen: set[ServedDisk] = set()
        self._pause = AsyncExitStack()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: object, error: object, traceback: object) -> None:
        # After a cancellation, a thread may still be replacing an image.
        has_begun = any(disk.is_restoring for disk in self._disks)
        await self.end(is_writer_running=has_begun and isinstance(error, CancelledError))

    async def begin(
        self,
        pause: AbstractAsyncContextManager[object],
        require_unused: Callable[[], None],
        trusted: TrustedHosts,
        arguments: dict[str, Any] | None,
        seeds: Mapping[str, str] | None = None,
    ) -> None:
        """Prepare for the first write, and stay in the `pause` until the end.

        `arguments` are those of the action that repeats the restore, or None if a single atomic
        step replaces everything, which needs no marker. `seeds` has the seed of each disk's copy in
        a backup.
        """
        self._trusted = trusted
        for disk in self._disks:
            await self._stop_retrying(disk)
            self.before[disk.name] = await self._examine(disk)
        self._marked = self._marked_before()
        with state_errors():
            recovered = await self._served.never_served(seeds or {})
        ping = None
        if trusted is TrustedHosts.RESPONDING:
            ping = await self._served.ping(disk.name for disk in self._disks)
        async with AsyncExitStack() as paused:
            await paused.enter_async_context(pause)
            require_unused()
            for name in recovered:
                self._served.hosts.begin_recovery(self.before[name].seed)
            if trusted is not TrustedHosts.ALL:
                for disk in self._disks:
                    self._served.hosts.mark_replaced(disk.unit, ping)
            await self._save_hosts()
            if arguments is not None:
                self._marked = {disk.name for disk in self._disks}
                markers = [RestoreMarker(disk.backend) for disk in self._disks]
                await uninterrupted(run_in_thread(partial(set_markers, markers, arguments)))
            for disk in self._disks:
                disk.is_restoring = True
            self._pause = paused.pop_all()

    async def withhold(self) -> None:
        """Make the disks NOT READY and leave the pause, which the writing would outlast."""
        for disk in self._disks:
            disk.unit.withhold()
        await self._pause.aclose()

    def before_write(self) -> None:
        """Call this before a disk changes in place. The restore can then no longer be undone."""
        self._has_written = True

    async def complete(self) -> None:
        """Remove the markers. The data of all disks must be durable."""
        self._has_written = True
        await uninterrupted(self._complete(self._remaining()))

    async def end(self, *, is_writer_running: bool) -> None:
        """Release the disks, except for those that are still marked, which go offline."""
        self._has_written |= is_writer_running
        async with self._pause:
            await uninterrupted(self._end(self._remaining()))

    # Beginning

    async def _stop_retrying(self, disk: ServedDisk) -> None:
        """Stop the attempts to open a disk that is not ready, which would race with the writer."""
        if await disk.stop_retrying():
            self._to_reopen.add(disk)

    async def _examine(self, disk: ServedDisk) -> DiskBefore:
        file = await _file_mark_of(disk)
        is_marked = await run_in_thread(RestoreMarker(disk.backend).reconcile)
        hosts = disk.unit.stale_hosts
        return DiskBefore(file, hosts.seed, is_marked, [*hosts.causes], hosts.recovery_ends_s)

    def _marked_before(self) -> set[str]:
        return {name for name, before in self.before.items() if before.is_marked}

    async def _save_hosts(self) -> None:
        with state_errors():
            await self._served.hosts.save()

    # Ending

    def _remaining(self) -> list[ServedDisk]:
        """Return the disks, except for those that a reload has removed."""
        return [disk for disk in self._disks if disk not in self._served.removed]

    async def _end(self, disks: Sequence[ServedDisk]) -> None:
        is_changed = await self._has_changed(disks)
        if not is_changed:
            await self._undo(disks)
        for disk in disks:
            await self._close_or_reopen(disk)
        for disk in disks:
            disk.unit.end_restore(is_changed=is_changed)

    async def _has_changed(self, disks: Sequence[ServedDisk]) -> bool:
        if self._has_written:
            return True
        for disk in disks:
            before = self.before.get(disk.name)
            if before is None:  # `begin` has failed before it reached this disk
                continue
            if before.seed != disk.unit.stale_hosts.seed:
                return True
            if before.file != await _file_mark_of(disk):
                return True
        return False

    async def _complete(self, disks: Sequence[ServedDisk]) -> None:
        if self._trusted is TrustedHosts.ALL:
            for disk in disks:
                disk.unit.stale_hosts.clear_all()
        await self._save_hosts()  # a host that has tried to write meanwhile has become stale too
        await self._remove_markers(disks)

    async def _undo(self, disks: Sequence[ServedDisk]) -> None:
        """Undo `begin` as far as possible. The caller reports the error that has led here."""
        examined = [disk for disk in disks if disk.name in self.before]
        for disk in examined:
            before = self.before[disk.name]
            disk.unit.stale_hosts.undo_replacement(before.stale_hosts, before.recovery_ends_s)
        newly_marked = self._marked - self._marked_before()
        with suppress(StorageError):
            await self._remove_markers([disk for disk in disks if disk.name in newly_marked])
        with suppress(StorageError):
            await self._save_hosts()

    async def _remove_markers(self, disks: Sequence[ServedDisk]) -> None:
        markers = [RestoreMarker(disk.backend) for disk in disks if disk.name in self._marked]
        await run_in_thread(partial(remove_markers, markers))
        self._marked -= {disk.name for disk in disks}

    async def _close_or_reopen(self, disk: ServedDisk) -> None:
        """Close a disk that is still marked, and try again to open one that is not ready."""
        await self._stop_retrying(disk)
        disk.is_restoring = False
        if disk.name in self._marked and disk.store is not None:
            disk.mark_not_ready(await run_in_thread(RestoreMarker(disk.backend).interruption))
            await disk.end()
            self._to_reopen.add(disk)
        if disk in self._to_reopen and not disk.unit.store.is_ready:
            disk.start_opening()
            await disk.first_attempt()


async def _file_mark_of(disk: ServedDisk) -> str | None:
    if disk.path is None:
        return None
    return await run_in_thread(partial(file_mark, disk.path))
