"""Positional reads and writes on every platform.

The best system calls are chosen when a file is opened. The caller handles short counts and
`OSError`, and decides which thread runs them.

mmap is not used: slices of a mapping would be faster, but an I/O error would raise SIGBUS and kill
the server.
"""

import errno
import os
import sys
import threading
from abc import ABC, abstractmethod
from collections.abc import Sequence
from contextlib import suppress
from io import FileIO

from ....util.files import keeping_drive_errors
from ...base import Buffer
from ..file_system import linux_version
from .aio import DSYNC
from .libc import flagged_io

IOV_MAX: int = os.sysconf("SC_IOV_MAX") if hasattr(os, "sysconf") else 16


def _is_available(provider: object, name: str, flags: int = 0) -> bool:
    """Return whether `preadv` or `pwritev` reaches the kernel with these flags.

    Python calls `preadv2` and `pwritev2`, which need Linux 4.6 and may be denied by seccomp.
    """
    try:
        getattr(provider, name)(-1, (bytearray(1),), 0, flags)
    except OSError as error:
        return error.errno == errno.EBADF
    except AttributeError, NotImplementedError:
        pass
    return False


_HAS_VECTORED = _is_available(os, "preadv") and _is_available(os, "pwritev")
_HAS_DSYNC = _is_available(flagged_io, "pwritev", DSYNC)


def missing_for_durable_writes() -> str | None:
    """Return what this system lacks for writes with RWF_DSYNC, or None if they are supported."""
    # Before Linux 4.13, only one sync of a file reports a write-back error, whichever descriptor it
    # uses. A write with RWF_DSYNC could therefore hide the error from the next flush.
    if linux_version() < (4, 13):
        return "Linux 4.13 or later"
    if not hasattr(flagged_io, "RWF_DSYNC"):
        return "os.RWF_DSYNC, which this build of Python lacks"
    if not _HAS_DSYNC:
        return "the pwritev2 system call, which a seccomp filter or a sandbox denies"
    return None


class PositionedCalls(ABC):
    """Reads and writes at an offset. Any number of threads may call them."""

    runs_inline = True
    """Whether the calls may run on the event loop by default, and without a `WindowsGuard`."""
    ignores_position = True
    """Whether other code may move the file position."""
    durable_writes = False
    """Whether `write_durably` is supported."""

    @abstractmethod
    def read(self, fd: int, into: memoryview, offset_bytes: int) -> int:
        """Read up to `len(into)` bytes and return their number, which is 0 at the end of file."""

    @abstractmethod
    def write(self, fd: int, data: Sequence[Buffer], offset_bytes: int) -> int:
        """Write some of the first `IOV_MAX` buffers, and return the number of bytes."""

    def write_durably(self, fd: int, data: Sequence[Buffer], offset_bytes: int) -> int:
        """Like `write`, and wait until the data is on the medium."""
        raise OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP))

    def why_never_inline(self) -> str | None:
        """Return why calls on this file are never safe inline, even with a `WindowsGuard`, or None.

        This applies only if `runs_inline` is False.
        """
        return None

    def why_not_inline_now(self) -> str | None:
        """Return why a call on this file may currently block for long, or None. May block.

        This applies only if `runs_inline` is False.
        """
        return None

    def control_fd(self, fd: int) -> int:
        """Return the descriptor for size and allocation calls, which must not wait for syncs."""
        return fd

    def bypass_cache(self, fd: int) -> None:  # noqa: B027
        """Make later reads bypass the cache, on systems that cannot drop a file's cached data."""

    def close(self) -> None:  # noqa: B027
        """Release any resources other than the descriptor."""


class VectoredCalls(PositionedCalls):
    """`preadv` and `pwritev` (Linux, the BSDs, macOS 11)."""

    def __init__(self) -> None:
        self.durable_writes = missing_for_durable_writes() is None

    def read(self, fd: int, into: memoryview, offset_bytes: int) -> int:
        return os.preadv(fd, (into,), offset_bytes)

    def write(self, fd: int, data: Sequence[Buffer], offset_bytes: int) -> int:
        return os.pwritev(fd, data if len(data) <= IOV_MAX else data[:IOV_MAX], offset_bytes)

    def write_durably(self, fd: int, data: Sequence[Buffer], offset_bytes: int) -> int:
        count: int = flagged_io.pwritev(fd, data[:IOV_MAX], offset_bytes, DSYNC)
        return count


class PlainCalls(PositionedCalls):
    """`pread` and `pwrite`, with one buffer per call (older macOS and others)."""

    def read(self, fd: int, into: memoryview, offset_bytes: int) -> int:
        data = os.pread(fd, len(into), offset_bytes)
        into[: len(data)] = data
        return len(data)

    def write(self, fd: int, data: Sequence[Buffer], offset_bytes: int) -> int:
        return os.pwrite(fd, data[0], offset_bytes) if data else 0


class SeekingCalls(PositionedCalls):
    """`lseek` followed by a read or write, one call at a time. This is the last resort."""

    runs_inline = ignores_position = False

    def __init__(self) -> None:
        self._position = threading.Lock()

    def read(self, fd: int, into: memoryview, offset_bytes: int) -> int:
        with self._position, keeping_drive_errors():
            os.lseek(fd, offset_bytes, os.SEEK_SET)
            with FileIO(fd, closefd=False) as file:
                return file.readinto(into)

    def write(self, fd: int, data: Sequence[Buffer], offset_bytes: int) -> int:
        with self._position, keeping_drive_errors():
            os.lseek(fd, offset_bytes, os.SEEK_SET)
            return os.write(fd, data[0]) if data else 0


if sys.platform == "win32":
    from ....windows import files as windows
    from ....windows.blocking import why_file_blocks, why_volume_blocks

    class OverlappedCalls(PositionedCalls):
        """`ReadFile` and `WriteFile` on an overlapped handle (Windows)."""

        runs_inline = False

        def __init__(self, fd: int, *, writable: bool) -> None:
            self._file = self._reader = windows.OverlappedFile(fd, writable=writable)

        def read(self, fd: int, into: memoryview, offset_bytes: int) -> int:
            return self._reader.read(into, offset_bytes) if into else 0

        def write(self, fd: int, data: Sequence[Buffer], offset_bytes: int) -> int:
            return self._file.write(data[0], offset_bytes) if data and data[0] else 0

        def why_never_inline(self) -> str | None:
            return why_volume_blocks(self._file.fd)

        def why_not_inline_now(self) -> str | None:
            return why_file_blocks(self._file.fd)

        def control_fd(self, fd: int) -> int:
            return self._file.fd

        def bypass_cache(self, fd: int) -> None:
            if self._reader is self._file:
                with suppress(OSError):  # not every file system supports it
                    self._reader = windows.UncachedFile(fd)

        def close(self) -> None:
            self._reader.close()
            self._file.close()


def best_calls(fd: int, *, writable: bool) -> PositionedCalls:
    """Return the best calls that this platform has for the open file."""
    if _HAS_VECTORED and hasattr(os, "preadv") and hasattr(os, "pwritev"):
        return VectoredCalls()
    if hasattr(os, "pread") and hasattr(os, "pwrite"):
        return PlainCalls()
    if sys.platform == "win32":
        with suppress(OSError):
            return OverlappedCalls(fd, writable=writable)
    return SeekingCalls()


def takes_nowait(fd: int) -> bool:
    """Return whether the file supports RWF_NOWAIT, which reads only from the page cache."""
    flag = getattr(flagged_io, "RWF_NOWAIT", None)
    if flag is None or not hasattr(os, "preadv"):
        return False
    try:
        flagged_io.preadv(fd, (bytearray(1),), 0, flag)
    except OSError as error:
        return error.errno == errno.EAGAIN
    return True


def reopen(fd: int, *, direct: bool = False, read_only: bool = False) -> int:
    """Open a file again, with O_DIRECT if `direct`. Returns -1 if that fails."""
    mode = os.O_RDONLY if read_only else os.O_RDWR
    try:
        return os.open(f"/proc/self/fd/{fd}", mode | (os.O_DIRECT if direct else 0))
    except OSError:  # no /proc, fewer permissions than before, or no support for O_DIRECT
        return -1
