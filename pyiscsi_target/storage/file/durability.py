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
from collections.abc import Callable
from pathlib import Path

from ..base import FlushFailed, StorageError
from .errors import storage_error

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


OnSynced = Callable[[BaseException | None], None]
"""Receives None, or the reason for a failure. It is called on the event loop, and never raises."""


class Durability:
    """The flushes of one file, and whether one has failed."""

    __slots__ = ("_name", "_served", "_start_sync", "_waiting", "failure")

    def __init__(self, start_sync: Callable[[OnSynced], None], name: str) -> None:
        """`start_sync` starts to put all completed writes on the medium, and calls back later.

        It may raise instead of calling back. Only an OSError is a permanent failure.
        """
        self._start_sync = start_sync
        self._name = name
        self._served: list[OnSynced] = []  # by the sync that is running
        self._waiting: list[OnSynced] = []  # for the next one
        self.failure: StorageError | None = None  # of every flush from now on

    def request_flush(self, on_flushed: OnSynced) -> None:
        """Call back, never during this call, once everything written before is on the medium.

        Flushes that are requested while a sync runs share the next one.
        """
        self._waiting.append(on_flushed)
        if not self._served:
            self._start_next()

    async def flush(self) -> None:
        """Wait as for `request_flush`. Raises StorageError. Cancelling does not stop the sync."""
        if self.failure is not None:
            raise FlushFailed(self.failure.fault, str(self.failure))
        if (error := await self._result_of(self.request_flush)) is not None:
            raise error

    async def wait_until_idle(self) -> None:
        """Wait until no sync is running, including those of cancelled flushes."""
        while self._served:
            await self._result_of(self._served.append)

    @staticmethod
    def _result_of(register: Callable[[OnSynced], None]) -> asyncio.Future[BaseException | None]:
        result: asyncio.Future[BaseException | None] = asyncio.get_running_loop().create_future()
        register(lambda error: None if result.done() else result.set_result(error))
        return result

    def _start_next(self) -> None:
        self._served, self._waiting = self._waiting, []
        try:
            if self.failure is None:
                self._start_sync(self._synced)
            else:
                asyncio.get_running_loop().call_soon(self._synced, None)
        except Exception as error:
            asyncio.get_running_loop().call_soon(self._synced, error)

    def _synced(self, error: BaseException | None) -> None:
        if isinstance(error, OSError):
            self.fail_from_now_on(error)
        if self.failure is not None:
            error = FlushFailed(self.failure.fault, str(self.failure))
        served, self._served = self._served, []
        if self._waiting:
            self._start_next()
        for on_flushed in served:
            on_flushed(error)

    def fail_from_now_on(self, error: OSError) -> StorageError:
        """Record a failed sync, and return the error that every flush raises from now on."""
        failure = storage_error(error, "flush", self._name)
        self.failure = FlushFailed(
            failure.fault,
            f"{failure} (cached writes may be lost; flushes fail until the disk is opened again)",
        )
        return self.failure
