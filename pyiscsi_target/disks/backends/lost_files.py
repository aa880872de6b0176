"""Finds the open files of a served disk that could not be opened again.

A served disk is its image and its open parents. A file is *lost* if it was moved, replaced or
deleted, or if its drive was disconnected. A lost file that has no name left is the *only copy* of
its data, and closing it deletes it. Moving a file to another drive has that effect too.

A parent does not change, so a copy of it, such as a sync tool makes, is as good as the open file.
It must have the same length, and pass the child's linkage check.

If a path cannot be examined, as while a share reconnects, its file is *unknown*. That raises no
alert, but the disk must not be closed either.

All functions block.
"""

import os
import stat
import sys
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from typing import NamedTuple

from ...storage.base import BackingStore, OpenFile, StorageError, StorageFault
from ...storage.blocks.chain import Chain
from ...storage.file.file_system import renames_open_files
from ...storage.file.locks import open_locked
from ...storage.images.orphans import unlocked
from ...storage.kept_layers import Child, children_in
from ...util.failures import Failure, failure_of
from ...util.files import FileId, exists, file_id, is_dir, status_of
from ...windows.errors import is_denial, windows_code

_TIME_RESOLUTIONS_NS = (2 * 10**9, 10**9, 10**7, 1000, 100, 1)  # FAT, SFTP, exFAT, UDF, NTFS


class Fate(Enum):
    """What has become of an open file. Messages show the file's path, then this value."""

    MISSING = "was moved, replaced or deleted"
    DIRECTORY_RENAMED = "was in a directory that has been renamed"
    RELINKED = "no longer leads to the file or device that is served"
    OVERWRITTEN = "was overwritten, so initiators may be reading wrong data"
    DISCONNECTED = "is on a drive that was disconnected or unmounted"
    UNKNOWN = "cannot be examined at the moment"


@dataclass(frozen=True, slots=True)
class LostFile:
    """An open file of a disk that is not known to be at its path."""

    path: Path  # where the disk expects the file, with links resolved
    file: OpenFile
    id: FileId
    is_parent: bool
    fate: Fate
    moved_to: Path | None = None  # the file's current name, which only Linux reveals
    is_replaced: bool = False  # another file, or changed content, is at its path
    can_rename: bool = False  # the server can move the file back, instead of copying it
    is_redirected: bool = False  # a link now leads somewhere else than when the file was opened
    is_only_copy: bool = False  # the file has no name, so closing it deletes it

    @property
    def is_disconnected(self) -> bool:
        return self.fate is Fate.DISCONNECTED

    @property
    def other_remedy(self) -> str | None:
        """What to do instead of a rescue, or None if a rescue can put the file back."""
        correct = "or correct `path` and reload the config."
        match self.fate:
            case Fate.MISSING:
                return None
            case Fate.DIRECTORY_RENAMED:
                return f"It is now {self.moved_to}. Rename the directory back, {correct}"
            case Fate.RELINKED:
                return f"Restore the link to {self.moved_to or 'the device'}, {correct}"
            case Fate.OVERWRITTEN:
                return "Shut down the initiators. Copy the original file back, or restore a backup."
            case Fate.DISCONNECTED:
                return "Mount it again, and reopen the disk."
            case Fate.UNKNOWN:
                return "Check its drive or share and its permissions, and try again."

    def __str__(self) -> str:
        return f"{self.path} {self.fate.value}"


class _Known(NamedTuple):
    """A file as it was when it was opened, or the copy that a rescue has made of it."""

    real_path: Path
    status: os.stat_result
    id: FileId


def _known_as(path: str | Path, status: os.stat_result) -> _Known:
    return _Known(Path(os.path.realpath(path)), status, file_id(path, status))


class OpenFiles:
    """Knows which files a disk has opened, and compares them with those at their paths."""

    def __init__(self) -> None:
        self._known: dict[str, _Known] = {}  # by file name: the image, and then its parents
        self._copy_locks: dict[Path, int] = {}

    @property
    def ids(self) -> set[FileId]:
        """The IDs of the files. This does not block."""
        return {known.id for known in self._known.values()}

    @property
    def has_copies(self) -> bool:
        """Whether `unlock_copies` has anything to do. This does not block."""
        return bool(self._copy_locks)

    def record(self, store: BackingStore) -> None:
        """Remember the files of a store that has just been opened. Raises OSError."""
        image, *parents = store.open_files()
        statuses = {image: os.stat(image.name)}
        for parent in parents:  # a parent that was kept open may have moved, so use its descriptor
            statuses[parent] = os.fstat(parent.fd)
        self._known = {file.name: _known_as(file.name, status) for file, status in statuses.items()}

    def accept_copy(self, lost: LostFile) -> None:
        """Lock the copy that a rescue has made of a lost, unchanging file, and track it instead.

        Does nothing if this disk does not use the lost file. Raises OSError and StorageError.
        """
        for name, known in self._known.items():
            if known.id == lost.id and Path(os.path.realpath(name)) == lost.path:
                fd = open_locked(lost.path, os.O_RDONLY, shared=True)
                if lost.path in self._copy_locks:  # an earlier rescue's copy was lost too
                    os.close(self._copy_locks[lost.path])
                self._copy_locks[lost.path] = fd
                self._known[name] = _known_as(lost.path, lost.path.stat())

    def unlock_copies(self) -> None:
        """Release the locks of `accept_copy`, when the disk is closed."""
        while self._copy_locks:
            with suppress(OSError):
                os.close(self._copy_locks.popitem()[1])

    def lost(self, store: BackingStore, configured: Path | None) -> Iterator[LostFile]:
        """Yield the lost and the unknown files, from the image to the oldest parent.

        `configured` is the disk's `differencing_of`, if any. The disk can be opened only while that
        path exists.
        """
        known = self._known
        files = store.open_files()
        if [*known] != [file.name for file in files]:  # the disk has just been reopened
            return
        for file, child in zip(files, [None, *children_in(store)], strict=True):
            if (lost := _examine(file, known[file.name], child, configured)) is not None:
                yield lost


def is_current_copy(path: Path, image: OpenFile) -> bool:
    """Return whether `path` is an open image, or a copy that evidently has all of its writes.

    The evidence is the modification time, which a move to another drive preserves. A later time
    proves nothing, because the image may have been written while it was copied. Raises OSError.
    """
    original = os.fstat(image.fd)
    copy = path.stat()
    if file_id(image.name, original) == file_id(path, copy):
        return True
    resolution_ns = next(
        step_ns for step_ns in _TIME_RESOLUTIONS_NS if copy.st_mtime_ns % step_ns == 0
    )
    has_same_time = abs(original.st_mtime_ns - copy.st_mtime_ns) < resolution_ns
    return has_same_time and original.st_size == copy.st_size


def _examine(
    file: OpenFile, known: _Known, child: Child | None, configured: Path | None
) -> LostFile | None:
    """Return None if reopening the disk would find this file, or a valid copy of a parent.

    Otherwise, or if that is unknown, return a `LostFile`.
    """
    is_parent = child is not None
    try:
        now = status_of(Path(file.name))
        if now is not None and file_id(file.name, now) == known.id:
            may_change = not (is_parent and file.read_only)
            if may_change or now.st_mtime_ns == known.status.st_mtime_ns:
                return None
        path = Path(os.path.realpath(file.name))
        moved_to = _current_name(file, known)
        if now is None and moved_to == path:  # the file has just been moved back
            return None
        fate = _fate(file, known, path, moved_to)
        can_rename = _can_rename(file, moved_to)
        is_only_copy = fate is Fate.MISSING and not _has_name(file, moved_to)
        if child is not None and fate is not Fate.DISCONNECTED:
            may_move = configured is None or exists(configured)
            if _finds_parent(child, file, may_move=may_move):
                return None
    except OSError, StorageError:
        fate = _fate_without_path(file)
        is_deleted = fate is Fate.MISSING
        return LostFile(known.real_path, file, known.id, is_parent, fate, is_only_copy=is_deleted)
    return LostFile(
        path,
        file,
        known.id,
        is_parent,
        fate,
        moved_to,
        is_replaced=now is not None,
        can_rename=can_rename,
        is_redirected=path != known.real_path,
        is_only_copy=is_only_copy,
    )


def _current_name(file: OpenFile, known: _Known) -> Path | None:
    names = [known.real_path]
    with suppress(OSError):
        link = Path(os.readlink(f"/proc/self/fd/{file.fd}"))
        if not link.name.startswith(".nfs"):  # NFS renames a deleted file until it is closed
            names.append(link)
    return next((name for name in names if id_at(name) == known.id), None)


def _has_name(file: OpenFile, moved_to: Path | None) -> bool:
    """Return whether a file that is not at its path would survive being closed. Raises OSError."""
    if moved_to is not None:
        return True
    # Only Windows' link count is trusted, because NFS and FUSE give a deleted file a hidden name
    # until it is closed.
    return sys.platform == "win32" and os.fstat(file.fd).st_nlink > 0


def _can_rename(file: OpenFile, moved_to: Path | None) -> bool:
    if moved_to is None or not renames_open_files(file.fd):
        return False
    return os.access(moved_to.parent, os.W_OK)


def _fate(file: OpenFile, known: _Known, path: Path, moved_to: Path | None) -> Fate:
    """Return the fate of a file that has changed, or is no longer at `path`. Raises OSError."""
    if moved_to is None and _is_disconnected(file, known, path):
        return Fate.DISCONNECTED
    # A file that has changed, but is still at its path, was overwritten in place. If that file is
    # only the copy that a rescue has made, the open file is intact, and counts as missing.
    if moved_to == path:
        is_open = os.path.samestat(os.fstat(file.fd), known.status)
        return Fate.OVERWRITTEN if is_open else Fate.MISSING
    if moved_to == known.real_path or stat.S_ISBLK(known.status.st_mode):
        return Fate.RELINKED
    if moved_to is not None and moved_to.name == path.name and not is_dir(path.parent):
        return Fate.DIRECTORY_RENAMED
    return Fate.MISSING


def _fate_without_path(file: OpenFile) -> Fate:
    """Return the fate of a file whose path cannot be examined, judging by its descriptor."""
    try:
        status = os.fstat(file.fd)
    except OSError as error:
        # Unlike Linux, Windows does not reopen a share's files when its server returns.
        may_return = failure_of(error) is Failure.UNREACHABLE and not windows_code(error)
        return Fate.UNKNOWN if may_return else Fate.DISCONNECTED
    # Windows denies access to the path of a file that was deleted while it is open.
    is_deleted = status.st_nlink == 0 and sys.platform == "win32"
    return Fate.MISSING if is_deleted else Fate.UNKNOWN


def _is_disconnected(file: OpenFile, known: _Known, path: Path) -> bool:
    """Return whether the open file's device was removed, or its file system was unmounted."""
    status = os.fstat(file.fd)  # if this fails, `_fate_without_path` asks again
    if stat.S_ISBLK(status.st_mode):
        return status.st_nlink == 0  # the kernel has removed the device's node
    if status.st_nlink == 0:
        return False
    nearest = next(filter(None, map(status_of, (path, *path.parents))), None)
    return nearest is None or nearest.st_dev != known.status.st_dev


def _finds_parent(child: Child, parent: OpenFile, *, may_move: bool) -> bool:
    """Return whether the child would accept the file that it finds now in place of `parent`."""
    path = Path(parent.name)
    try:
        # The parent may have moved to where the child still finds it, such as its own directory.
        if may_move and status_of(path) is None:
            path = Chain(Path(child.file.name)).to_parent(child.parent_paths).path
        if not stat.S_ISREG(path.stat().st_mode):
            return False
        with unlocked(path) as found:
            return found.size_bytes == parent.size_bytes and child.accepts_parent(found)
    except FileNotFoundError, NotADirectoryError:
        return False
    except PermissionError as error:
        if not is_denial(error):
            raise
        return False
    except StorageError as error:
        if error.fault in (StorageFault.MEDIUM, StorageFault.GONE):
            raise
        return False


def id_at(path: Path) -> FileId | None:
    """Return the ID of the file at `path`, or None if there is none."""
    try:
        return file_id(path)
    except OSError:
        return None
