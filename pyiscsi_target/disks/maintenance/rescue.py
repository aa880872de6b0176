"""Puts the lost files of a served disk back at their paths, from the server's open files.

A moved file is renamed back if possible. Otherwise, it is copied to a temporary file, which gets
its name only when it is durable. If another file has taken the path, that *replacement* is renamed
only once the copy is durable.

- A file that does not change stays open, because reopening its disk could discard an overlay.
  Every disk that has it open accepts the copy instead.
- A writable image is copied while its disk is quiesced, and the disk then switches to the copy.
  If that fails, the copy is removed before writes resume, because it would become stale.
"""

import errno
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import AsyncExitStack, ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from itertools import count
from pathlib import Path
from secrets import token_hex

from ...storage.base import StorageError, StorageFault
from ...storage.directories import nearest_existing, require_writable
from ...storage.file.errors import mapped_errors, open_error
from ...storage.file.new_file import TEMPORARY_PREFIX, data_bytes, give_name
from ...storage.file.os_lock import probe_image
from ...storage.images.open_copy import copy_open_file
from ...storage.images.orphans import unlocked
from ...storage.space import Reserves, SpacePlan
from ...storage.vhdx.journal.file import journal_path
from ...util import files
from ...util.durability import sync_directory
from ...util.permissions import make_directories_for
from ...util.threads import run_in_thread
from ..backends.lost_files import LostFile, id_at
from ..disk import ServedDisk
from .reserves import least_reserves


@dataclass(slots=True)
class Step:
    """How one file is put back."""

    lost: LostFile
    is_copied: bool  # whether the file is copied, rather than renamed back
    set_aside: Path | None  # the new name for another file that has taken the path, if any
    # How much data will be copied to the same drive after this file.
    later_bytes: int = 0
    # Whether the copy has the original's preallocated space. This is known only after copying.
    keeps_reserved_space: bool = True


def plan_steps(lost: Sequence[LostFile]) -> list[Step]:
    """Return the steps for a disk's lost files, with the parents before the image. Blocking."""
    steps = []
    for file in reversed(lost):
        set_aside = _spare_path(file.path) if file.is_replaced else None
        steps.append(Step(file, not file.can_rename, set_aside))
    return steps


def _spare_path(path: Path) -> Path:
    names = (Path(f"{path}.replacement{number}") for number in count(1))
    unused = (name for name in names if not files.lexists(name))
    return next(name for name in unused if not files.lexists(journal_path(name)))


@dataclass(frozen=True, slots=True)
class Rescue:
    """The rescue of one disk. Methods block unless they are async, and raise StorageError."""

    disk: ServedDisk
    locked: Sequence[ServedDisk]  # this disk, and every disk that has one of its lost files open
    reserves: Reserves
    # Reports the bytes done and the total. It is called in a thread, and raises to cancel.
    progress: Callable[[int, int], None]
    require_no_hosts: Callable[[], None]

    def check(self, steps: Sequence[Step], needed_bytes: dict[int, int]) -> None:
        """Check that the permissions and the free space allow the steps.

        `needed_bytes` has the space that planned copies need on each device, and is updated.
        """
        for step in steps:
            path = step.lost.path
            try:
                require_writable(path.parent)
            except OSError as error:
                raise open_error(error, str(path.parent)) from error
            with mapped_errors(path):
                if step.set_aside is not None:
                    _require_unused(path)
                if step.is_copied:
                    device = nearest_existing(path.parent).stat().st_dev
                    total_bytes = needed_bytes.get(device, 0) + data_bytes(step.lost.file.fd)
                    self._space(path).require(total_bytes)
                    needed_bytes[device] = total_bytes

    def _space(self, path: Path) -> SpacePlan:
        return SpacePlan(path, "the copy", {**least_reserves(path), **self.reserves})

    async def run(self, step: Step) -> None:
        """Put one file back. Raises TimeoutError if the disk's commands hang."""
        if step.lost.file.read_only:
            await run_in_thread(partial(self._return_unchanging, step))
        else:
            await self._return_writable(step)

    def _return_unchanging(self, step: Step) -> None:
        if self._rename_back(step):
            return
        # The copy of a read-only file never becomes stale, so it need not be undone after an error.
        self._copy_back(step, ExitStack())
        with mapped_errors(step.lost.path):
            for disk in self.locked:
                disk.backend.files.accept_copy(step.lost)

    async def _return_writable(self, step: Step) -> None:
        unit = self.disk.unit
        with suppress(StorageError):
            # No test can notice this flush, which only shortens the pause.
            await unit.flush()
        async with AsyncExitStack() as afterwards, unit.tasks.quiesce():
            with unit.reporting_failed_flush():
                await unit.store.settle()
            if await run_in_thread(partial(self._rename_back, step)):
                return
            self.require_no_hosts()
            undo = ExitStack()
            try:
                await run_in_thread(partial(self._copy_back, step, undo))
                await self.disk.switch_to_copy(afterwards)
            except BaseException:
                await run_in_thread(undo.close)
                raise

    def _rename_back(self, step: Step) -> bool:
        """Rename a moved file back. Returns False if it has to be copied."""
        path, source = step.lost.path, step.lost.moved_to
        if step.is_copied or source is None or id_at(source) != step.lost.id:
            step.is_copied = True  # the moved file may be gone, as when the trash was emptied
            return False
        try:
            with ExitStack() as undo:
                self._make_directory(path)
                _set_aside(step, undo)
                _rename(source, path)
                undo.pop_all()
        except OSError:
            # Copy the file instead. A rename can fail if a sandbox has mounted the two directories
            # separately, for example.
            step.is_copied = True
            self.check([step], {})
            return False
        with mapped_errors(path):
            for directory in {path.parent, source.parent}:
                sync_directory(directory)
        return True

    def _copy_back(self, step: Step, undo: ExitStack) -> None:
        """Copy a file to its path. Closing `undo` reverts that, even after an error."""
        path = step.lost.path
        temporary = path.with_name(f"{TEMPORARY_PREFIX}{token_hex(4)}.tmp")
        with mapped_errors(path):
            try:
                self._make_directory(path)
                step.keeps_reserved_space = copy_open_file(
                    step.lost.file, temporary, self._space(path), self.progress, step.later_bytes
                )
                undo.enter_context(_synced_afterwards(path))
                _set_aside(step, undo)
                # On Windows, rename instead of using `give_name`, which makes a hard link and
                # deletes the temporary name. That deletion would make a read-only file writable.
                if sys.platform == "win32":
                    _rename(temporary, path)
                else:
                    give_name(temporary, path)
                undo.callback(files.remove, path, missing_ok=True)
            finally:
                files.discard(temporary)
            sync_directory(path.parent)

    def _make_directory(self, path: Path) -> None:
        make_directories_for(path.parent, self.disk.full_config.server.state_dir)


@contextmanager
def _synced_afterwards(path: Path) -> Iterator[None]:
    with mapped_errors(path):
        yield
        sync_directory(path.parent)


def _require_unused(replacement: Path) -> None:
    """Raise StorageError (BUSY) if the file that has taken a lost file's path is in use.

    The rescue would rename that file, so the program that uses it would lose it.
    """
    if files.is_file(replacement):
        with suppress(PermissionError), unlocked(replacement) as file:
            try:
                probe_image(file.fd, file.name)
            except StorageError:
                message = f"{replacement}: the file that is there now is in use; move it away first"
                raise StorageError(StorageFault.BUSY, message) from None


def _set_aside(step: Step, undo: ExitStack) -> None:
    """Rename any file that has taken the lost file's path, and its journal. Raises OSError."""
    if step.set_aside is None:
        return
    path = step.lost.path
    new_names = {path: step.set_aside, journal_path(path): journal_path(step.set_aside)}
    for old, new in new_names.items():
        if files.lexists(old):
            _rename(old, new)
            undo.callback(_rename, new, old)


def _rename(source: Path, target: Path) -> None:
    """Rename a file, unless the target exists. Raises OSError.

    Unlike `give_name`, this lets Linux keep track of the name of an open file.
    """
    if files.lexists(target):
        raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), str(target))
    files.rename(source, target)
