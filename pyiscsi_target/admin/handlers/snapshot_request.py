"""The snapshot requests, for served disks and for image files alike.

A change is checked for every disk before it is applied to any. If taking a snapshot still fails,
the snapshots already taken are deleted.

A restore reverts a disk's reservations only after its data is durable. In the other order, a kill
in between would let a node that was fenced since the snapshot write to the current data.
"""

import logging
from collections.abc import Callable, Collection, Mapping
from contextlib import AbstractAsyncContextManager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Protocol, TypeVar

from ...disks.in_parallel import for_each
from ...disks.reservations import encode_record
from ...log import log_event
from ...scsi.logical_unit import LogicalUnit
from ...storage.base import StorageError
from ...storage.deletion_mark import deletion_mark
from ...storage.file.locks import Locks
from ...storage.images.merge import Progress
from ...storage.images.orphans import ChildIndex, Images, require_no_orphans
from ...storage.images.prepared_child import PreparedChild
from ...storage.images.snapshot_changes import DELETE, RESTORE, TAKE, SnapshotChange
from ...storage.images.snapshot_deletion import Deletion, plan_deletion
from ...storage.images.snapshot_marks import Label, read_label, replace_label
from ...storage.images.snapshot_tree import record_restore
from ...storage.images.snapshots import (
    existing_snapshot,
    mapped_errors,
    require_schedulable,
    snapshot_size,
)
from ...storage.snapshot_names import snapshot_path
from ...storage.space import Reserves
from ...util.errors import ErrorKind, ExpectedError, UsageError
from ...util.tasks import uninterrupted
from ..control import OR_FORCE, ControlError, Json
from ..control.messages import on_progress, without_override
from ..control.requests import ChangeSnapshotRequest, SnapshotRequest, describe_disks
from ..control.responses import SnapshotResponse, SnapshotSizes
from .snapshot_reservations import ReservationRestore, recorded_reservations

T = TypeVar("T")

_log = logging.getLogger(__name__)

CHANGES = {"snapshot": TAKE, "restore": RESTORE, "delete-snapshot": DELETE}
"""By the name of the request."""

Children = Mapping[str, PreparedChild]
"""By the name of the disk, for those that have one."""


@dataclass(slots=True)
class ChangedDisks:
    """How far a request has got."""

    begun: list[str] = field(default_factory=list)
    done: list[str] = field(default_factory=list)


changed_disks: ContextVar[ChangedDisks | None] = ContextVar("changed_disks", default=None)
"""A command sets this to learn what Ctrl-C has left of a request that ran in its own process."""


class SnapshotDisks(Protocol):
    """The disks that a snapshot request applies to, by name."""

    is_served: bool
    """Whether initiators may be waiting while the disks are paused."""

    async def reserves(self) -> Reserves:
        """Return the space that must stay free for initiators."""

    async def image(self, disk: str, change: SnapshotChange) -> Path:
        """Return the disk's image file. Raises ExpectedError if the disk cannot be changed."""

    def configured_images(self) -> Images:
        """Return the images that a change must neither delete nor orphan."""

    def size_bytes(self, disk: str) -> int | None:
        """Return the disk's current size, or None if it is unavailable."""

    def unit(self, disk: str) -> LogicalUnit | None:
        """Return what has the disk's reservations. An image file without a config has none."""

    async def target_ports(self, disk: str) -> Collection[int]:
        """Return the ports that restored registrations can refer to. Raises ExpectedError."""

    def users(self, disk: str) -> list[str]:
        """Return the initiators that have a session with the disk."""

    def why_in_use(self, disks: Collection[str]) -> list[str]:
        """Return the reasons why replacing the disks' content needs `force`."""

    async def read(self, disk: str, call: Callable[[], T]) -> T:
        """Make a blocking call that changes nothing. Raises ExpectedError."""

    def paused(
        self, images: Mapping[str, Path], change: SnapshotChange, name: str
    ) -> AbstractAsyncContextManager[Children]:
        """Make the images consistent, and keep them so during the block. Raises ExpectedError."""

    async def exchange(
        self, disk: str, step: Callable[[Locks], object], *, keeps_content: bool
    ) -> None:
        """Run a blocking step on the closed image of a paused disk. Raises StorageError."""

    async def measure(self, disk: str, deletion: Deletion, progress: Progress) -> None:
        """Check that there is enough space for a deletion. Raises ExpectedError."""

    async def delete(self, disk: str, deletion: Deletion, progress: Progress) -> None:
        """Carry out a measured deletion, while the disk is not paused. Raises ExpectedError."""


async def change_snapshots(
    disks: SnapshotDisks, change: SnapshotChange, request: SnapshotRequest
) -> SnapshotResponse:
    """Take, restore or delete a snapshot of several disks at one point in time, or preview that."""
    name = request.snapshot
    index = ChildIndex(disks.configured_images())
    images = {disk: await disks.image(disk, change) for disk in request.disks}
    reserves = await disks.reserves()
    options = {"reserves": reserves, **({"is_served": disks.is_served} if change is TAKE else {})}
    for disk, image in images.items():
        if change is TAKE and request.job:
            await disks.read(disk, partial(require_schedulable, image, reserves))
        unit = disks.unit(disk)
        if change is TAKE and (unit is None or unit.read_only):  # a writable disk has no children
            await disks.read(disk, partial(require_no_orphans, image, index=index))
        await disks.read(disk, partial(change.check, image, name, index, **options))
    if change is DELETE:
        await _delete(disks, images, request, reserves)
    reservations = await _read_reservations(disks, images, request) if change is RESTORE else {}
    unrecorded = _why_unrecorded(reservations, request)

    def harmful() -> list[str]:
        needs_force = change is RESTORE and not request.force
        return disks.why_in_use(images) if needs_force else []

    def report() -> SnapshotResponse:
        response = SnapshotResponse(snapshot=name, disks=[*images])
        if reservations:
            response.reservations = {
                disk: restore.compare() for disk, restore in reservations.items()
            }
        return response

    if request.dry_run:
        response = report()
        response.users = {disk: disks.users(disk) for disk in images}
        if change is RESTORE:
            response.sizes = await _sizes(disks, images, name)
        response.harmful = [*unrecorded, *harmful()]
        return response
    if change is DELETE:
        return report()
    if unrecorded:  # one option overrides both reasons, so neither may hide the other
        reasons = [*map(without_override, harmful()[:1]), *unrecorded]
        raise ControlError("; also, ".join(reasons)).of_kind(ErrorKind.INVALID)
    if reasons := harmful():
        raise ControlError(reasons[0]).of_kind(ErrorKind.IN_USE)
    async with disks.paused(images, change, name) as children:
        if reasons := harmful():  # an initiator has logged in meanwhile
            raise ControlError(reasons[0]).of_kind(ErrorKind.IN_USE)
        await _apply(disks, change, images, children, reservations, request)
    response = report()
    for disk, image in images.items() if change is RESTORE else ():
        with suppress(ExpectedError):  # the restore has succeeded
            await disks.read(disk, partial(record_restore, image, name))
    return response


async def _read_reservations(
    disks: SnapshotDisks, images: Mapping[str, Path], request: SnapshotRequest
) -> dict[str, ReservationRestore]:
    """Read the snapshot's reservations for each disk of a restore. Raises ExpectedError."""
    restores = {}
    for disk, image in images.items():
        if (unit := disks.unit(disk)) is not None:
            recorded = await disks.read(
                disk, partial(recorded_reservations, image, request.snapshot)
            )
            restores[disk] = restore = ReservationRestore(unit, recorded)
            if request.with_reservations and restore.state.registrations:
                restore.target_ports = await disks.target_ports(disk)
        elif request.with_reservations:
            raise UsageError(
                "reservations are stored by the server, not in the image; to restore them, specify"
                " the config with --config"
            )
    return restores


def _why_unrecorded(
    reservations: Mapping[str, ReservationRestore], request: SnapshotRequest
) -> list[str]:
    """Return the reason why a restore needs `force` to clear unknown reservations, if it does."""
    unrecorded = [disk for disk, restore in reservations.items() if restore.recorded is None]
    if not unrecorded or not request.with_reservations or request.force:
        return []
    return [
        f'snapshot "{request.snapshot}" has no readable record of the reservations of'
        f" {describe_disks(unrecorded)}, so they would be cleared; restore only the data{OR_FORCE}"
    ]


async def change_labels(disks: SnapshotDisks, request: ChangeSnapshotRequest) -> Json:
    """Change a snapshot's description or exemption, and return each disk's former `labels`."""
    name = request.snapshot

    def find(image: Path) -> tuple[Path, Label]:
        snapshot = existing_snapshot(image, name)
        if deletion_mark(snapshot).exists():
            raise ControlError(f'snapshot "{name}" is partly deleted; delete it again')
        return snapshot, read_label(snapshot)

    def write(snapshot: Path, label: Label) -> None:
        if request.description is not None:
            label = label._replace(description=request.description)
        if request.exempt is not None and (job := label.taken_by):
            owner, exempt_from = ("", job) if request.exempt else (job, "")
            label = label._replace(job=owner, exempt_from=exempt_from)
        with mapped_errors(snapshot):
            replace_label(snapshot, label)

    found = {
        disk: await disks.read(disk, partial(find, await disks.image(disk, RESTORE)))
        for disk in request.disks
    }
    if request.exempt is False and not any(label.taken_by for _, label in found.values()):
        raise ControlError(f'snapshot "{name}" was not taken by a job, so it cannot expire')
    for disk, (snapshot, label) in () if request.dry_run else found.items():
        await disks.read(disk, partial(write, snapshot, label))
    labels = {disk: label._replace(reservations=None) for disk, (_, label) in found.items()}
    return {"labels": {disk: label._asdict() for disk, label in labels.items()}}


async def _delete(
    disks: SnapshotDisks, images: Mapping[str, Path], request: SnapshotRequest, reserves: Reserves
) -> None:
    """Measure the deletion on all disks, then carry it out on each in turn. Raises ControlError."""
    name, report = request.snapshot, on_progress.get() or (lambda done, total: None)
    deletions: dict[str, Deletion] = {}
    changed = changed_disks.get() or ChangedDisks()
    done = changed.done

    def progress(done_bytes: int, total_bytes: int) -> None:
        others = {
            other: planned.total_bytes for other, planned in deletions.items() if other != disk
        }
        report(
            done_bytes + sum(others[other] for other in done), total_bytes + sum(others.values())
        )

    for disk, image in images.items():
        deletions[disk] = await disks.read(disk, partial(plan_deletion, image, name, reserves))
        label = await disks.read(disk, partial(read_label, deletions[disk].snapshot))
        if request.job not in ("", label.job):
            message = f'disk "{disk}": snapshot "{name}" is exempt, or was not taken by this job'
            raise ControlError(message).of_kind(ErrorKind.IN_USE)
    if request.dry_run and request.skips_estimate:
        return
    try:
        for disk, deletion in deletions.items():
            await disks.measure(disk, deletion, progress)
        for disk, deletion in () if request.dry_run else deletions.items():
            changed.begun.append(disk)
            await disks.delete(disk, deletion, progress)
            done.append(disk)
    except ExpectedError as error:
        message = str(error) if f'disk "{disk}"' in str(error) else f'disk "{disk}": {error}'
        if await disks.read(disk, deletion_mark(deletion.snapshot).exists):
            message += f'; snapshot "{name}" is partly deleted, so delete it again'
        if done:
            message += f"; disks already changed: {', '.join(done)}"
        raise ControlError(message).of_kind(error.kind) from error


async def _sizes(
    disks: SnapshotDisks, images: Mapping[str, Path], name: str
) -> dict[str, SnapshotSizes]:
    """Return the size of each disk before and after a restore."""
    sizes = {}
    for disk, image in images.items():
        new_bytes = await disks.read(
            disk, partial(snapshot_size, image, snapshot_path(image, name))
        )
        sizes[disk] = SnapshotSizes(before_bytes=disks.size_bytes(disk) or 0, size_bytes=new_bytes)
    return sizes


async def _apply(
    disks: SnapshotDisks,
    change: SnapshotChange,
    images: Mapping[str, Path],
    children: Children,
    reservations: Mapping[str, ReservationRestore],
    request: SnapshotRequest,
) -> None:
    """Change the files of the paused disks. Raises ControlError."""
    name = request.snapshot
    labels = {disk: _new_label(disks.unit(disk), request) for disk in images if change is TAKE}
    changed = changed_disks.get() or ChangedDisks()
    errors: dict[str, StorageError] = {}

    async def apply(disk: str) -> None:
        if errors:
            return
        options = {}
        if change is TAKE:  # the file alone may not determine the size: see `storage.vhd.sizes`
            options = {"size_bytes": disks.size_bytes(disk), "label": labels[disk]}
        step = partial(change.apply, images[disk], name, child=children.get(disk), **options)
        changed.begun.append(disk)
        try:
            await disks.exchange(disk, step, keeps_content=change is not RESTORE)
        except StorageError as error:
            errors[disk] = error
            return
        if request.with_reservations and disk in reservations:
            await uninterrupted(reservations[disk].apply())
        changed.done.append(disk)

    # These mostly wait for flushes. A restore cannot be undone, so it stops at the first error.
    together = [*children] if change is TAKE else []
    if together:  # image files have no event loop
        await uninterrupted(for_each(together, apply))
    for disk in images:
        if disk not in together:
            await apply(disk)
    if errors:
        done = changed.done
        if (undo := change.undo) is not None:
            done = [
                changed_disk
                for changed_disk in done
                if not await _undo(disks, changed_disk, partial(undo, images[changed_disk], name))
            ]
        disk, error = next(iter(errors.items()))
        others = f"; disks already changed: {', '.join(done)}" if done else ""
        raise ControlError(f'disk "{disk}": {error}{others}') from error


def _new_label(unit: LogicalUnit | None, request: SnapshotRequest) -> Label:
    """Return the label for a snapshot of a paused disk."""
    record = None if unit is None else encode_record(unit.reservations)
    return Label(request.description, request.job, reservations=record)


async def _undo(disks: SnapshotDisks, disk: str, undo: Callable[[Locks], object]) -> bool:
    """Revert the change to one disk. Return whether that succeeded."""
    try:
        await disks.exchange(disk, undo, keeps_content=True)
    except StorageError as error:
        log_event(_log, logging.ERROR, "snapshot_not_undone", disk=disk, reason=error)
        return False
    return True
