"""The requests that begin and end a restore of several disks.

`begin_restore` marks all of the disks (`disks.restore_marker`), and `end_restore` removes their
markers. If the command fails or dies after it has changed a disk, all of them go offline instead.
"""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from functools import partial

from ...disks.disk import ServedDisk
from ...disks.operation_locks import Scope
from ...disks.restore_marker import RestoreMarker, Stage, is_being_restored
from ...disks.served import ServedDisks
from ...storage.base import StorageError
from ...util.threads import run_in_thread
from ..control import ControlError, Json
from ..control.dispatcher import Handler
from ..control.requests import BeginRestoreRequest, DiskRequest, EndRestoreRequest
from .snapshots import unknown_disk

_POLL_S = 0.05


class RestoreGroupRequests:
    """Marks the disks of a restore, and watches the command that restores them."""

    def __init__(self, disks: ServedDisks) -> None:
        self._disks = disks
        self._watchers: dict[frozenset[str], asyncio.Task[None]] = {}
        self.handlers: dict[str, Handler] = {
            "can_rescue": self._can_rescue,
            "begin_restore": self._begin,
            "end_restore": self._end,
        }

    async def _can_rescue(self, request: DiskRequest) -> Json:
        """Report whether a disk has lost files that `disk rescue` can put back."""
        (disk,) = self._served([request.disk])
        lost = await run_in_thread(disk.find_lost_files)
        return {"can_rescue": bool(lost) and all(file.other_remedy is None for file in lost)}

    async def _begin(self, request: BeginRestoreRequest) -> Json:
        """Mark the disks that a command is about to restore."""
        disks = self._served(request.disks)
        try:
            for disk in disks:
                marker = RestoreMarker(disk.backend)
                await run_in_thread(partial(marker.announce, request.command, request.arguments))
        except StorageError as error:
            await _settle(disks, is_complete=False)
            raise ControlError(f'disk "{disk.name}": {error}') from error
        self._stop_watching(request.disks)
        self._watchers[frozenset(request.disks)] = asyncio.create_task(self._watch(disks))
        return {}

    async def _end(self, request: EndRestoreRequest) -> Json:
        """Remove the markers of a restore, or take its disks offline if it is half done."""
        self._stop_watching(request.disks)
        try:
            await _settle(self._served(request.disks), is_complete=request.is_complete)
        except StorageError as error:
            raise ControlError(str(error)) from error
        return {}

    def _served(self, names: Sequence[str]) -> list[ServedDisk]:
        for name in names:
            if name not in self._disks.by_name:
                raise unknown_disk(name, self._disks.by_name)
        return [self._disks.by_name[name] for name in names]

    def _stop_watching(self, names: Sequence[str]) -> None:
        if (watcher := self._watchers.pop(frozenset(names), None)) is not None:
            watcher.cancel()

    async def _watch(self, disks: Sequence[ServedDisk]) -> None:
        """End the restore if its command dies."""
        names = frozenset(disk.name for disk in disks)
        state_dir = disks[0].backend.records.store.directory

        def is_running() -> bool:
            return any(is_being_restored(state_dir, name) for name in names)

        while await run_in_thread(is_running):  # noqa: ASYNC110 - a lock has no event to wait for
            await asyncio.sleep(_POLL_S)
        async with self._disks.locks.hold(Scope.of(names), "ending an interrupted restore"):
            del self._watchers[names]
            with suppress(StorageError):  # the markers stay, and take effect at the next start
                await _settle(disks, is_complete=False)


async def _settle(disks: Sequence[ServedDisk], *, is_complete: bool) -> None:
    """Remove the markers if all disks or none have changed. Otherwise, take the disks offline."""
    markers = {disk: RestoreMarker(disk.backend) for disk in disks}
    stages = await run_in_thread(lambda: {disk: markers[disk].stage() for disk in disks})
    marked = [disk for disk in disks if stages[disk] is not None]
    is_unchanged = all(stages[disk] == Stage.WAITING for disk in marked)
    for disk in marked:
        if is_complete or is_unchanged:
            await run_in_thread(markers[disk].remove)
        elif disk.store is not None:
            disk.mark_not_ready(await run_in_thread(markers[disk].interruption))
            await disk.end()
            disk.start_opening()
