"""Deleting a snapshot without changing the content of the image or of its other snapshots.

A snapshot without children is simply removed. Otherwise its child, which is either the image or
another snapshot, is merged into it, and it is renamed over the child:

    one <- two <- image      to delete `one`:
                             1. give a VHDX `one` a new DataWriteGuid, which only `two` records
                                (`vhdx.relink`), and merge `two` into it
                             2. give `one` the identity of `two` (a VHDX's DataWriteGuid, a VHD's
                                unique ID and time stamp), so that the children of `two` match it
    two <- image             3. rename `one` to `two`

If this is interrupted, only the snapshot itself has changed, and the deletion can be repeated.
Until then the snapshot may mix two points in time, which the deletion marker
`data@one.vhdx.deleting` indicates. `open_image` enforces it.

Between steps 2 and 3, the parent of `two` has the identity of `two` instead of the recorded one.
Such a parent is accepted, because equal identity means equal data, and a child records that
identity before it changes its own. Other programs reject the chain until the deletion is repeated;
no order of writes to several files can avoid that.

`admin.handlers.live_deletion` takes the same steps while the image is served.
"""

import asyncio
import json
import os
import stat
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from ...util import files
from ...util.durability import sync_directory, sync_file
from ...util.files import is_same_file
from ...util.permissions import give_to_owner
from ...util.progress import Progress
from ...util.tasks import uninterrupted
from ...util.threads import run_in_thread
from ..base import StorageError, StorageFault
from ..blocks.chain import MissingParent
from ..blocks.image import BlockImage
from ..deletion_marker import deletion_marker
from ..file.engine import FileIo
from ..file.errors import mapped_errors
from ..file.locks import Locks, open_locked, replace_file, require_unused
from ..formats import ImageFormat, format_of
from ..open import open_image
from ..snapshot_names import snapshot_path
from ..space import Reserves, SpacePlan
from ..vhdx.format import Header
from ..vhdx.header import read_headers
from ..vhdx.journal.file import discard_journal
from ..vhdx.relink import renew_parent
from .merge import Merge, open_pair
from .orphans import identity, parent_of, parents_of, unlocked
from .snapshot_metadata import label_file, protect
from .snapshot_tree import NOW, line_of, snapshot_parents
from .snapshots import (
    apply_journal,
    drop_unfinished,
    existing_snapshot,
    list_snapshots,
    own_files,
    supports_differencing,
)

_SPACE_ADVICE = (
    "the space is returned afterwards, so free some and try again; to remove the whole disk, detach"
    " it and delete its image with the snapshots"
)


@dataclass(slots=True)
class Deletion:
    """The deletion of one snapshot. Methods raise StorageError, and block unless they are async."""

    image: Path
    snapshot: Path
    child: Path | None
    space: SpacePlan
    total_bytes: int = 1  # the data that the merge will copy; set by `measure`
    # True while this deletion has marked the snapshot as being deleted, but not changed its data.
    was_intact: bool = False
    # The snapshot's file status when `begin` was called.
    _status: os.stat_result | None = field(default=None, init=False)

    def begin(self, locks: Locks) -> dict[Header, Header]:
        """Mark the snapshot as being deleted, and make it writable.

        The snapshot and its child must be closed. Returns the VHDX headers that `renew_parent` has
        replaced, mapped to their replacements.
        """
        assert self.child is not None
        with mapped_errors(self.image):
            if self.child == self.image:
                drop_unfinished(self.image)
                apply_journal(self.image, locks)
            for path in (self.snapshot, self.child):
                locks.require_closed(path)
            is_vhdx = format_of(self.snapshot) is ImageFormat.VHDX
            files.require_changeable(self.snapshot)
            if is_vhdx:
                files.require_changeable(self.child)
            marker, self._status = deletion_marker(self.snapshot), self.snapshot.stat()
            self.was_intact = not files.exists(marker)
            if self.was_intact:
                marker.touch(exist_ok=False)
                give_to_owner(marker, self.snapshot)
            sync_directory(marker.parent)
            files.set_mode(self.snapshot, stat.S_IMODE(self._status.st_mode) | stat.S_IWUSR)
            if not is_vhdx:
                return {}
            with _writable(self.child, None if self.child == self.image else marker):
                return asyncio.run(_relink(self.child, self.snapshot, locks))

    def back_out(self) -> None:
        """After an error, make the closed snapshot read-only again and restore its file times."""
        if self._status is not None:
            with suppress(OSError):  # the snapshot may already have been renamed
                files.set_times(self.snapshot, self._status.st_atime_ns, self._status.st_mtime_ns)
                protect(self.snapshot)
                if self.was_intact:
                    files.remove(deletion_marker(self.snapshot))

    def finish(self, locks: Locks) -> None:
        """Rename the merged snapshot over its child. Both must be closed."""
        assert self.child is not None
        assert self._status is not None
        with mapped_errors(self.image):
            if not os.path.samestat(self._status, self.snapshot.stat()):
                message = f"{self.snapshot}: was replaced during the merge, so it lacks some data"
                raise StorageError(StorageFault.GONE, message)
            status = self.child.stat()
            _set_mode_and_time(self.snapshot, stat.S_IMODE(status.st_mode), status.st_mtime_ns)
            replace_file(self.snapshot, self.child, locks)
            discard_journal(self.child)
            self._remove_marker()

    def _remove_marker(self) -> None:
        # Make the snapshot's removal durable before its deletion marker is removed.
        sync_directory(self.snapshot.parent)
        for path in (label_file(self.snapshot), deletion_marker(self.snapshot)):
            files.remove(path, missing_ok=True)
        sync_directory(self.snapshot.parent)

    def _remove(self, locks: Locks) -> None:
        with mapped_errors(self.image):
            if files.exists(self.snapshot) and self.snapshot.stat().st_mode & stat.S_IWUSR:
                # A writable file may be another disk's image, so check that nothing uses it.
                require_unused(self.snapshot, locks)
            files.remove(self.snapshot, missing_ok=True)
            self._remove_marker()

    async def measure(self, locks: Locks | None, progress: Progress) -> None:
        """Set `total_bytes`, and check that there is enough free space for the merge.

        Neither the snapshot nor its child may be open for writing.
        """
        if self.child is not None:
            open_file = partial(open_image, read_only=True, parent_folders=None, locks=locks)
            child = await run_in_thread(
                partial(open_file, self.child, may_be_partly_deleted=True),
                lambda store: store.close_blocking(),
            )
            assert isinstance(child, BlockImage)
            async with child:
                self.total_bytes = await Merge(child, self.space).plan(lambda: progress(0, 0))

    async def run(self, locks: Locks, progress: Progress) -> None:
        """Delete the snapshot, after `measure`. It must not be part of an open chain."""
        if self.child is None:
            return await in_thread(partial(self._remove, locks))
        try:
            await in_thread(partial(self.begin, locks))
            async with await in_thread(
                partial(open_pair, self.child, self.snapshot, locks, is_deletion=True)
            ) as child:
                merge = Merge(child, self.space)

                async def report() -> None:
                    progress(merge.copied_bytes, self.total_bytes)

                await merge.begin()
                self.was_intact = False
                await merge.copy_all(report)
                await merge.parent.adopt(child)
            await in_thread(partial(self.finish, locks))
        except BaseException:
            await in_thread(self.back_out)
            raise


async def in_thread[T](step: Callable[[], T]) -> T:
    """Run a blocking step to its end, so that the cleanup after a Ctrl-C does not overlap it."""
    return await uninterrupted(run_in_thread(step))


def plan_deletion(image: Path, name: str, reserves: Reserves | None = None) -> Deletion:
    """Find what a deletion must do. The image may be in use. Blocking.

    Raises StorageError (MISSING; INVALID if the snapshot has several children).
    """
    snapshot = snapshot_path(image, name)
    # After an interrupted deletion, the snapshot's file may already be gone.
    if not files.exists(deletion_marker(snapshot)):
        existing_snapshot(image, name)
    with mapped_errors(image):
        children = _children(image, snapshot)
    if len(children) > 1:
        raise StorageError(StorageFault.INVALID, _explain_branches(image, name))
    space = SpacePlan(snapshot, "deleting this snapshot", reserves or {}, _SPACE_ADVICE)
    return Deletion(image, snapshot, next(iter(children), None), space.temporary())


def _explain_branches(image: Path, name: str) -> str:
    parents = snapshot_parents(image, list_snapshots(image))
    # The snapshots on each branch that starts at `name`, keyed by the branch's first snapshot.
    branches: dict[str, list[str]] = {}
    for snapshot in parents:
        if name in (line := line_of(parents, snapshot))[1:]:
            branches.setdefault(line[line.index(name) - 1], []).append(snapshot)
    others = [branch for branch in branches.values() if NOW not in branch]
    lists = [", ".join(f'"{snapshot}"' for snapshot in branch) for branch in others]
    remedy = (
        f"the branches that the disk is not on: {', '.join(lists)}"
        if len(others) < len(branches)
        else f"all branches but one: {' or '.join(lists)}"
    )
    return (
        f'snapshot "{name}" has several branches, and can be merged into only one; first delete the'
        f" snapshots of {remedy}"
    )


def delete_snapshot(image: Path, name: str, locks: Locks | None = None) -> None:
    """Delete the snapshot `name` of a closed image. Call it in a thread without an event loop.

    The caller must have checked the directories of the image's parents. Raises StorageError.
    """

    async def delete(held: Locks) -> None:
        await deletion.measure(held, lambda *_: None)
        await deletion.run(held, lambda *_: None)

    with mapped_errors(image), locks or Locks() as locks:
        locks.lock(image)
        drop_unfinished(image)
        deletion = plan_deletion(image, name)
        asyncio.run(delete(locks))


def _children(image: Path, snapshot: Path) -> list[Path]:
    """Return the snapshot's children among the other snapshots and the image.

    Raises StorageError if one of those files is unreadable, because it could be a child. A snapshot
    whose parent is missing is ignored, unless the image depends on that snapshot.
    """
    if not (supports_differencing(image) and files.exists(snapshot)):
        return []
    relatives = [file for file in own_files(image) if file != snapshot]
    children = []
    for relative in relatives:
        try:
            parent = parent_of(relative, strict=True)
        except MissingParent:
            if identity(relative) in map(identity, (image, *parents_of(image))):
                raise
            continue
        if parent is not None and is_same_file(parent, snapshot):
            children.append(relative)
    return children


async def _relink(child: Path, snapshot: Path, locks: Locks) -> dict[Header, Header]:
    grandparent = None
    if (found := parent_of(snapshot, strict=True)) is not None:
        with unlocked(found) as file:
            grandparent = read_headers(file).current.data_write_guid
    async with AsyncExitStack() as stack:
        opened = []
        for path in (snapshot, child):
            fd = open_locked(path, os.O_RDWR, shared=False, locks=locks)
            with files.closed_on_error(fd):
                opened.append(FileIo(fd, str(path)))
            stack.push_async_callback(opened[-1].close)
        return await renew_parent(opened[1], opened[0], grandparent)


@contextmanager
def _writable(child: Path, marker: Path | None) -> Iterator[None]:
    """Make `child` writable for the block, and then restore its mode and modification time.

    Meanwhile, the mode and the time are saved in the deletion `marker`, so that a repeated
    deletion can restore them after a crash. Raises OSError.
    """
    status = child.stat()
    mode, time_ns = stat.S_IMODE(status.st_mode), status.st_mtime_ns
    # Ignore errors in saving the mode and the time: a full drive must not prevent the deletion.
    if marker is not None:
        with suppress(OSError), open(marker, "r+b", buffering=0, opener=files.open_file) as file:
            with suppress(ValueError):
                match json.loads(file.read()):
                    case [child.name, int() as earlier_mode, int() as earlier_ns]:
                        mode, time_ns = earlier_mode, earlier_ns
            file.seek(0)
            file.truncate(file.write(json.dumps([child.name, mode, time_ns]).encode()))
            sync_file(file.fileno(), whole=True)
    files.set_mode(child, stat.S_IMODE(status.st_mode) | stat.S_IWUSR)
    try:
        yield
    finally:
        _set_mode_and_time(child, mode, time_ns)
        if marker is not None:
            with suppress(OSError):
                os.truncate(marker, 0)


def _set_mode_and_time(path: Path, mode: int, time_ns: int) -> None:
    """Durably set a writable file's mode and modification time, which dates a snapshot."""
    descriptor = files.open_file(path, os.O_RDWR)
    try:
        files.set_times(path, time_ns, time_ns)
        files.set_mode(path, mode)
        sync_file(descriptor, whole=True)
    finally:
        os.close(descriptor)
