"""Control socket handlers for crash-consistent snapshots of disks that are being served.

The disks are quiesced together and their sessions stay connected. The pause is brief for VHD and
VHDX, and lasts as long as the copy for raw files. `storage.images.snapshots` changes the files.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TypeVar

from ...disks.in_parallel import for_each
from ...disks.served import ServedDisks
from ...log import log_event
from ...scsi.logical_unit import LogicalUnit
from ...scsi.scheduling.task_set import IO_IN_PROGRESS, QUIESCE_TIMEOUT_S, quiesce_together
from ...scsi.transport_ids import device_name
from ...storage.base import StorageError
from ...storage.file.locks import Locks
from ...storage.images.orphans import NO_IMAGES, Images
from ...storage.images.snapshot_changes import DELETE, RESTORE, TAKE, SnapshotChange
from ...storage.images.snapshot_deletion import delete_snapshot, require_deletable
from ...storage.images.snapshots import COPY_LIMIT_BYTES, snapshot_path, snapshot_size
from ...util.threads import run_in_thread, shielded
from ..control import OR_FORCE, ControlError, Json
from ..control.dispatcher import Handler
from ..control.requests import SnapshotRequest

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class _Change:
    """A request that changes the files of disks."""

    event: str
    files: SnapshotChange
    replaces: bool = False  # the content: needs `force` if initiators are connected


def _changes(merge_limit_bytes: int | None) -> dict[str, _Change]:
    """Return the snapshot requests by name."""
    delete = replace(
        DELETE,
        require=partial(require_deletable, merge_limit_bytes=merge_limit_bytes),
        apply=partial(delete_snapshot, merge_limit_bytes=merge_limit_bytes),
    )
    return {
        "snapshot": _Change("snapshot_taken", TAKE),
        "restore": _Change("snapshot_restored", RESTORE, replaces=True),
        "delete-snapshot": _Change("snapshot_deleted", delete),
    }


_log = logging.getLogger(__name__)


class SnapshotRequests:
    """Requests about snapshots."""

    def __init__(
        self,
        disks: ServedDisks,
        merge_limit_bytes: int | None = COPY_LIMIT_BYTES,
        others: Images = NO_IMAGES,
    ) -> None:
        """`merge_limit_bytes` limits how much a deletion may copy while I/O is paused.

        `others` are the configured images that are not among `disks`.
        """
        self._disks = disks
        self._others = others
        self.handlers: dict[str, Handler] = {
            request: partial(self._change, change)
            for request, change in _changes(merge_limit_bytes).items()
        }

    async def _change(self, change: _Change, request: SnapshotRequest) -> Json:
        """Take, restore or delete a `snapshot` of all `disks` at one point in time.

        With `dry_run`, only check the request and return the result of `_preview`.
        """
        images, name = await self._images(request), _name_of(request)
        may_disturb = not change.replaces or request.force
        disks = self._disks.by_name.values()
        files = {disk.path: disk.config.image_format for disk in disks if disk.path is not None}
        for disk, image in images.items():
            # A restore replaces the content, so it also repairs a disk that cannot be opened.
            if not change.replaces and (reason := self._disks.by_name[disk].why_not_ready):
                raise ControlError(f'disk "{disk}": {reason}')
            check = partial(change.files.check, image, name, {**self._others, **files})
            await _in_thread(check, disk)
        if request.dry_run:
            return await self._preview(change, images, name, may_disturb)
        for disk in images:
            self._check_use(disk, may_disturb)
        flushed = [
            disk for disk in images if not change.replaces or self._disks.units[disk].store.is_ready
        ]
        async with quiesced(self._disks, list(images), flushed):
            for disk in images:
                self._check_use(disk, may_disturb)
            replaced: list[str] = []
            try:
                await self._apply(change, images, name, replaced)
            finally:  # last, so that it covers every write that arrived during the pause
                for disk in replaced:
                    self._disks.units[disk].content_replaced()
        log_event(_log, logging.INFO, change.event, snapshot=name, disks=", ".join(images))
        return {"snapshot": name, "disks": list(images)}

    async def _preview(
        self, change: _Change, images: Mapping[str, Path], name: str, may_disturb: bool
    ) -> Json:
        """Return the response to a dry run.

        `users` lists the initiators of each disk, and `harmful` the reasons why `force` is needed.
        For a restore, `sizes` has each disk's current size (0 if unavailable) and its new size.
        """
        units = self._disks.units
        harmful = [] if may_disturb else list(filter(None, map(self._use_of, images)))
        users = {disk: initiators_of(units[disk]) for disk in images}
        answer: Json = {"snapshot": name, "disks": list(images), "users": users, "harmful": harmful}
        if not change.replaces:
            return answer
        sizes = {}
        for disk, image in images.items():
            store = units[disk].store
            size = await _in_thread(partial(snapshot_size, image, snapshot_path(image, name)), disk)
            sizes[disk] = {
                "before_bytes": store.size_bytes if store.is_ready else 0,
                "size_bytes": size,
            }
        return {**answer, "sizes": sizes}

    async def _apply(
        self, change: _Change, images: Mapping[str, Path], name: str, replaced: list[str]
    ) -> None:
        """Change the files of each disk in turn. Raises ControlError.

        Disks whose content is replaced are appended to `replaced`, even if they fail to reopen.
        """
        done: list[str] = []
        # The file alone may not determine the size: see `storage.vhd.sizes`.
        sizes = {disk: self._disks.units[disk].store.size_bytes for disk in images}

        def apply(disk: str, image: Path, locks: Locks) -> None:
            more = {"size_bytes": sizes[disk]} if change.files is TAKE else {}
            change.files.apply(image, name, locks, **more)
            if change.replaces:
                replaced.append(disk)

        for disk, image in images.items():
            try:
                await self._disks.by_name[disk].exchange(
                    partial(apply, disk, image), keeps_content=not change.replaces
                )
            except StorageError as error:
                if (undo := change.files.undo) is not None:
                    done = [
                        other
                        for other in done
                        if not await self._undo(other, partial(undo, images[other], name))
                    ]
                others = f"; disks already changed: {', '.join(done)}" if done else ""
                raise ControlError(f'disk "{disk}": {error}{others}') from error
            done.append(disk)

    async def _undo(self, disk: str, undo: Callable[[Locks], object]) -> bool:
        """Revert the change to one disk. Return whether that succeeded."""
        try:
            await self._disks.by_name[disk].exchange(undo, keeps_content=True)
        except StorageError as error:
            log_event(_log, logging.ERROR, "snapshot_not_undone", disk=disk, reason=error)
            return False
        return True

    async def _images(self, request: SnapshotRequest) -> dict[str, Path]:
        """Return the image files of the disks in the request. Raises ControlError."""
        images = {}
        for name in request.disks:
            if name not in self._disks.units:
                raise unknown_disk(name, self._disks.units)
            image = await _in_thread(self._disks.by_name[name].image, name)
            if image is None:
                raise ControlError(
                    f'disk "{name}" cannot have snapshots because it is not stored in an image file'
                )
            images[name] = image
        return images

    def _check_use(self, disk: str, may_disturb: bool) -> None:
        if not may_disturb and (use := self._use_of(disk)) is not None:
            raise ControlError(use)

    def _use_of(self, disk: str) -> str | None:
        """Return an error message if the disk is in use, otherwise None."""
        unit = self._disks.units[disk]
        initiators = initiators_of(unit)
        if not initiators and self._disks.by_name[disk].tracker.is_being_copied:
            return f'disk "{disk}" is being backed up, and the backup would fail; wait{OR_FORCE}'
        if not initiators:
            return None
        owners = [host for host in initiators if host in reserved_by(unit)]
        who = f"{owners[0]}, which has reserved it" if owners else " and ".join(initiators)
        return f'disk "{disk}" is in use by {who}; disconnect it first{OR_FORCE}'


@asynccontextmanager
async def quiesced(
    disks: ServedDisks, names: Sequence[str], flushed: Sequence[str] = ()
) -> AsyncIterator[float]:
    """Quiesce the disks in `names` together, and flush those in `flushed`.

    Initiators are waiting, so one deadline covers both steps for all disks. It is yielded, as an
    event loop time, so that the caller's work can respect it too. Raises ControlError.
    """
    units = disks.units
    end_s = asyncio.get_running_loop().time() + QUIESCE_TIMEOUT_S
    left = set(flushed)

    async def flush(name: str) -> None:
        try:
            await shielded(units[name].store.flush())
        except StorageError as error:
            raise ControlError(f'disk "{name}": {error}') from error
        left.remove(name)

    async with AsyncExitStack() as stack:
        try:
            await stack.enter_async_context(quiesce_together([units[name].tasks for name in names]))
            async with asyncio.timeout_at(end_s):
                await for_each(flushed, flush)
        except TimeoutError:
            slow = [name for name in names if any(units[name].tasks.running())]
            raise ControlError(f'disk "{[*slow, *left, *names][0]}" {IO_IN_PROGRESS}') from None
        yield end_s


def initiators_of(unit: LogicalUnit) -> list[str]:
    """Return the names of the initiators that have a session with the disk."""
    return sorted({nexus.initiator_name for nexus in unit.attentions.nexuses})


def reserved_by(unit: LogicalUnit) -> set[str]:
    """Return the names of the initiators that hold a persistent or SPC-2 reservation."""
    state, holder = unit.reservations, unit.reserved_by
    names = {device_name(key[0]) for key in state.registrations if state.is_holder(key)}
    return names if holder is None else {*names, holder.initiator_name}


def unknown_disk(name: object, known: Iterable[str]) -> ControlError:
    return ControlError(f'there is no disk "{name}"; the server has: {", ".join(known)}')


def _name_of(request: SnapshotRequest) -> str:
    name = request.snapshot
    try:
        snapshot_path(Path("disk"), name)
    except StorageError as error:
        raise ControlError(str(error)) from error
    return name


async def _in_thread(call: Callable[[], T], disk: str) -> T:
    """Access files in a thread, because their file system may hang. Raises ControlError."""
    try:
        async with asyncio.timeout(QUIESCE_TIMEOUT_S):
            return await run_in_thread(call)
    except TimeoutError:
        message = "a directory that contains disks is not responding; try again when it recovers"
        raise ControlError(f'disk "{disk}" was not changed: {message}') from None
    except StorageError as error:
        raise ControlError(f'disk "{disk}": {error}') from error
