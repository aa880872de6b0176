"""Syncs files and directories on every platform, and writes small files durably."""

import errno
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, Literal

from .files import discard, keeping_drive_errors, remove, replace

try:
    import fcntl
except ImportError:  # Windows
    fcntl = None  # type: ignore[assignment]

_Opener = Callable[[str, int], int]

# These errors mean that a kind of sync is not supported. They say nothing about the data.
_UNSUPPORTED = frozenset(
    {errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL, errno.ENOSYS}
)


@contextmanager
def synced_file(
    path: Path, mode: Literal["wb", "xb"], opener: _Opener | None
) -> Iterator[BinaryIO]:
    """Open a file for writing, and sync it, but not its directory, if the block succeeds."""
    with keeping_drive_errors(), open(path, mode, opener=opener) as file:
        yield file
        file.flush()
        sync_file(file.fileno(), whole=True)


@contextmanager
def replacing(
    path: Path, temporary: Path, opener: _Opener, *, syncs_directory: bool = True
) -> Iterator[BinaryIO]:
    """Create `temporary`, and durably replace `path` with it if the block succeeds.

    Without `syncs_directory`, a power failure may bring the old file back. Raises OSError.
    """
    try:
        # A leftover file is not reused: it may be a link, or have other permissions.
        remove(temporary, missing_ok=True)
        with synced_file(temporary, "xb", opener) as file:
            yield file
        replace(temporary, path)
    except BaseException:
        discard(temporary)
        raise
    if syncs_directory:
        sync_directory(path.parent)


def sync_file(fd: int, *, whole: bool = False) -> None:
    """Sync the file's data and the metadata needed to read it, or all metadata if `whole`."""
    if _sync_drive(fd):
        return
    if sys.platform == "win32":
        from ..windows.files import flush_file

        flush_file(fd)
    elif hasattr(os, "fdatasync") and not whole:
        os.fdatasync(fd)
    else:
        os.fsync(fd)


def _sync_drive(fd: int) -> bool:
    """On macOS, sync the file and flush the drive's cache, which `fsync` does not do.

    Returns False if that is not supported, as on SMB and NTFS.
    """
    full_sync = getattr(fcntl, "F_FULLFSYNC", None)
    if full_sync is None:
        return False
    try:
        fcntl.fcntl(fd, full_sync)
    except OSError as error:
        if error.errno not in _UNSUPPORTED:
            raise
        return False
    return True


def sync_directory(directory: Path) -> None:
    """Make the directory's entries durable. Raises OSError.

    Some network file systems cannot sync directories and do not need to.
    """
    if sys.platform == "win32":
        from ..windows.files import flush_directory

        flush_directory(directory)
        return
    _sync_entries(directory)
    for branch in _mergerfs_branches(directory):
        # A mergerfs branch may be inaccessible, as from inside a container.
        with suppress(FileNotFoundError, NotADirectoryError, PermissionError):
            _sync_entries(branch)


def sync_new_directory(directory: Path) -> None:
    """Make the name of a new directory durable, if its parent can be opened. Raises OSError."""
    with suppress(PermissionError):  # creating the directory needed no read access to its parent
        sync_directory(directory.parent)


def _mergerfs_branches(directory: Path) -> list[bytes]:
    """Return the branch directories behind a mergerfs directory, or [] on other file systems.

    They must be synced directly, because mergerfs ignores the sync of a directory.
    """
    if sys.platform == "linux":
        with suppress(OSError, AttributeError):
            return os.getxattr(directory, "user.mergerfs.allpaths").split(b"\0")
    return []


def _sync_entries(directory: Path | bytes) -> None:
    descriptor = os.open(directory, os.O_RDONLY | getattr(os, "O_DIRECTORY", 0))
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno not in _UNSUPPORTED:
            raise
    finally:
        os.close(descriptor)
