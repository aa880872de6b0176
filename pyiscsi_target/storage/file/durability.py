"""Flushes of one file: concurrent flushes share a sync, and a failure is permanent.

Linux reports a write-back error to only one fsync. It then marks the pages clean, so a later
`fdatasync` succeeds although the data is lost. Once a sync has failed, every later flush therefore
fails too, until the file is reopened. Reads and writes continue, and a durable write that succeeds
is on the medium. If one fails, later flushes fail too, because the error may have belonged to an
earlier cached write.
"""

import asyncio
import errno
import os
from collections.abc import Awaitable, Callable
from pathlib import Path

from ..base import FlushFailed, StorageError
from .batcher import Batcher
from .faults import storage_error

try:
    import fcntl
except ImportError:  # Windows
    fcntl = None  # type: ignore[assignment]


# These errors mean that a kind of sync is not supported. They say nothing about the data.
_UNSUPPORTED = frozenset(
    {errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL, errno.ENOSYS}
)


def sync_file(fd: int, *, whole: bool = False) -> None:
    """Sync the file's data and the metadata needed to read it, or all metadata if `whole`."""
    if _sync_drive(fd):
        return
    if hasattr(os, "fdatasync") and not whole:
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

    Some network file systems cannot sync directories and do not need to. Neither does Windows,
    which cannot even open them.
    """
    if os.name != "posix":
        return
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno not in _UNSUPPORTED:
            raise
    finally:
        os.close(descriptor)


class Durability:
    """The flushes of one file, and whether one has failed."""

    __slots__ = ("_failure", "_name", "_sync", "_syncs")

    def __init__(self, sync: Callable[[], Awaitable[None]], name: str) -> None:
        """`sync` puts all completed writes on the medium, and raises OSError."""
        self._sync = sync
        self._syncs = Batcher(self._sync_once)
        self._name = name
        self._failure: StorageError | None = None

    @property
    def has_failed(self) -> bool:
        """Whether every flush fails from now on."""
        return self._failure is not None

    async def flush(self) -> None:
        """Wait until everything written before this call is on the medium.

        Flushes that are requested while a sync runs share the next one. Raises StorageError.
        """
        if self._failure is None:
            await self._syncs.join(None)
        if self._failure is not None:
            raise FlushFailed(self._failure.fault, str(self._failure))

    async def _sync_once(self, waiting: list[None]) -> None:
        if self._failure is not None:
            return
        try:
            await self._sync()
        except OSError as error:
            self.fail_from_now_on(error)
        except asyncio.CancelledError as cancelled:
            if isinstance(cancelled.__cause__, OSError):  # the sync had begun, and failed
                self.fail_from_now_on(cancelled.__cause__)
            raise

    def fail_from_now_on(self, error: OSError) -> StorageError:
        """Record a failed sync, and return the error that every flush raises from now on."""
        failure = storage_error(error, "flush", self._name)
        self._failure = FlushFailed(
            failure.fault,
            f"{failure} (cached writes may be lost; flushes fail until the disk is opened again)",
        )
        return self._failure
