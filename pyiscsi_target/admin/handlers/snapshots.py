"""Snapshots of disks that are being served: all disks at the same instant, and no session ends.

Commands wait meanwhile: an instant for VHD and VHDX, as long as the copy takes for raw files.
`storage.images.snapshots` does the work on the files.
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
from ...scsi.scheduling.task_set import HOLD_TIMEOUT_S, STILL_WORKS, hold_together
from ...scsi.transport_ids import device_name
from ...storage.base import StorageError
from ...storage.file.locks import Locks
from ...storage.images.orphans import NO_IMAGES, Images
from ...storage.images.snapshot_changes import DELETE, RESTORE, TAKE, SnapshotChange
from ...storage.images.snapshot_deletion import delete_snapshot
from ...storage.images.snapshots import COPY_LIMIT_BYTES, snapshot_path
from ...util.threads import run_in_thread, shielded
from ..control import ControlError, Handler, Json, one_at_a_time

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class _Change:
    """A request that changes the files of disks.

    If it `replaces` the content, hosts are told, and the request needs `force` if there are any.
    """

    event: str
    files: SnapshotChange
    replaces: bool = False


def _changes(merge_limit_bytes: int | None) -> dict[str, _Change]:
    """The requests, by name."""
    delete = partial(delete_snapshot, merge_limit_bytes=merge_limit_bytes)
    return {
        "snapshot": _Change("snapshot_taken", TAKE),
        "restore": _Change("snapshot_restored", RESTORE, replaces=True),
        "delete-snapshot": _Change("snapshot_deleted", replace(DELETE, apply=delete)),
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
        """`merge_limit_bytes`: how much the deletion of a snapshot may copy; hosts wait for it.

        `others`: images of the config that are not among `disks`.
        """
        self._disks = disks
        self._others = others
        self.handlers: dict[str, Handler] = {
            request: one_at_a_time(disks.changing, partial(self._change, change))
            for request, change in _changes(merge_limit_bytes).items()
        }

    async def _change(self, change: _Change, request: Json) -> Json:
        """Take, restore or delete a `snapshot` of all `disks` at the same instant.

        `dry_run`: only check it. Then `users` has the initiators that use each disk, and `harmful`
        says which disks need `force`, and why.
        """
        images, name = await self._images(request), _name_of(request)
        may_disturb = not change.replaces or bool(request.get("force"))
        is_dry = bool(request.get("dry_run"))
        disks = self._disks.by_name.values()
        files = {disk.path: disk.config.image_format for disk in disks if disk.path is not None}
        for disk, image in images.items():
            check = partial(change.files.check, image, name, {**self._others, **files})
            try:
                async with asyncio.timeout(HOLD_TIMEOUT_S):
                    await _in_thread(check, disk)
            except TimeoutError:
                message = "a folder with disks does not answer; try again when it does"
                raise ControlError(f"disk {disk!r} is unchanged: {message}") from None
            if not is_dry:
                self._check_use(disk, may_disturb)
        if is_dry:
            harmful = [] if may_disturb else list(filter(None, map(self._use_of, images)))
            users = {disk: initiators_of(self._disks.units[disk]) for disk in images}
            return {"snapshot": name, "disks": list(images), "users": users, "harmful": harmful}
        # A restore replaces the content, so it also helps disks that cannot be opened.
        flushed = [
            disk
            for disk in images
            if change.files is not RESTORE or self._disks.units[disk].store.is_ready
        ]
        async with held(self._disks, list(images), flushed):
            for disk in images:
                self._check_use(disk, may_disturb)
            replaced: list[str] = []
            try:
                await self._apply(change, images, name, replaced)
            finally:  # at the end, for all that has come while the disks were held
                for disk in replaced:
                    self._disks.units[disk].content_replaced()
        log_event(_log, logging.INFO, change.event, snapshot=name, disks=", ".join(images))
        return {"snapshot": name, "disks": list(images)}

    async def _apply(
        self, change: _Change, images: Mapping[str, Path], name: str, replaced: list[str]
    ) -> None:
        """Change the files of one disk after the other. Raises ControlError.

        Disks that get other content are added to `replaced`, even if they cannot be opened again.
        """
        done: list[str] = []
        # The file alone may tell another size: see `storage.vhd.sizes`.
        sizes = {disk: self._disks.units[disk].store.size_bytes for disk in images}

        def apply(disk: str, image: Path, locks: Locks) -> None:
            more = {"size_bytes": sizes[disk]} if change.files is TAKE else {}
            change.files.apply(image, name, locks, **more)
            if change.replaces:
                replaced.append(disk)

        for disk, image in images.items():
            try:
                await self._disks.by_name[disk].exchange(partial(apply, disk, image))
            except StorageError as error:
                if (undo := change.files.undo) is not None:
                    done = [
                        other
                        for other in done
                        if not await self._undo(other, partial(undo, images[other], name))
                    ]
                others = f"; disks that are changed: {', '.join(done)}" if done else ""
                raise ControlError(f"disk {disk!r}: {error}{others}") from error
            done.append(disk)

    async def _undo(self, disk: str, undo: Callable[[Locks], object]) -> bool:
        """Whether the change could be reverted."""
        try:
            await self._disks.by_name[disk].exchange(undo)
        except StorageError as error:
            log_event(_log, logging.ERROR, "snapshot_not_undone", disk=disk, reason=error)
            return False
        return True

    async def _images(self, request: Json) -> dict[str, Path]:
        """The files of the disks that the request names. Raises ControlError."""
        names = request.get("disks")
        if not isinstance(names, list) or not names:
            raise ControlError("the request names no disks")
        images = {}
        for name in map(str, names):
            if name not in self._disks.units:
                raise unknown_disk(name, self._disks.units)
            image = await _in_thread(self._disks.by_name[name].image, name)
            if image is None:
                raise ControlError(
                    f"disk {name!r} cannot have snapshots: it has no file of its own"
                )
            images[name] = image
        return images

    def _check_use(self, disk: str, may_disturb: bool) -> None:
        if not may_disturb and (use := self._use_of(disk)) is not None:
            raise ControlError(use)

    def _use_of(self, disk: str) -> str | None:
        """Who uses the disk, and what to do about it. None: nobody."""
        unit = self._disks.units[disk]
        hosts = initiators_of(unit)
        if not hosts:
            return None
        owners = [host for host in hosts if host in reserved_by(unit)]
        who = f"{owners[0]}, which has reserved it" if owners else " and ".join(hosts)
        return (
            f"disk {disk!r} is in use by {who}; log out there, or use"
            " --force and make that host read the disk again"
        )


@asynccontextmanager
async def held(
    disks: ServedDisks, names: Sequence[str], flushed: Sequence[str] = ()
) -> AsyncIterator[float]:
    """Hold the commands of all these disks at the same time, and flush those that need it.

    Hosts wait meanwhile, so both together have one limit for all disks: the block gets the time of
    the event loop at which hosts lose their patience. Raises ControlError.
    """
    units = disks.units
    end_s = asyncio.get_running_loop().time() + HOLD_TIMEOUT_S
    left = set(flushed)

    async def flush(name: str) -> None:
        try:
            await shielded(units[name].store.flush())
        except StorageError as error:
            raise ControlError(f"disk {name!r}: {error}") from error
        left.remove(name)

    async with AsyncExitStack() as stack:
        try:
            await stack.enter_async_context(hold_together([units[name].tasks for name in names]))
            async with asyncio.timeout_at(end_s):
                await for_each(flushed, flush)
        except TimeoutError:
            slow = [name for name in names if any(units[name].tasks.begun())]
            raise ControlError(f"disk {[*slow, *left, *names][0]!r} {STILL_WORKS}") from None
        yield end_s


def initiators_of(unit: LogicalUnit) -> list[str]:
    """The names of the initiators that have a session with the disk."""
    return sorted({nexus.initiator_name for nexus in unit.attentions.nexuses})


def reserved_by(unit: LogicalUnit) -> set[str]:
    """The names of the initiators that have reserved the disk, in the old or in the new way."""
    state, holder = unit.reservations, unit.reserved_by
    names = {device_name(key[0]) for key in state.registrations if state.is_holder(key)}
    return names if holder is None else {*names, holder.initiator_name}


def unknown_disk(name: object, known: Iterable[str]) -> ControlError:
    return ControlError(f"no disk {name!r}; the server has: {', '.join(known)}")


def _name_of(request: Json) -> str:
    name = str(request.get("snapshot"))
    try:
        snapshot_path(Path("disk"), name)
    except StorageError as error:
        raise ControlError(str(error)) from error
    return name


async def _in_thread(call: Callable[[], T], disk: str) -> T:
    """Look at files in a thread, because their file system may hang. Raises ControlError."""
    try:
        return await run_in_thread(call)
    except StorageError as error:
        raise ControlError(f"disk {disk!r}: {error}") from error
