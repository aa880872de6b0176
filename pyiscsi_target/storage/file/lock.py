"""The lock that keeps two servers from writing one image.

Several readers may share an image; a writer shares it with nobody. The lock belongs to the file
itself, under any name, and ends with its last descriptor, so a killed process leaves nothing
behind.

Linux: open file description locks, on the bytes that QEMU locks too (`block/file-posix.c`: a
process locks byte 100 + p if it uses permission p, and byte 200 + p if others must not use it;
permission 1 is writing). So an image in use by a virtual machine is refused, a virtual machine
refuses an image that is served, and `qemu-img -U` may still read it. Other systems: `flock`.
Windows: see `windows.py`. If a file system has no locks, a warning is logged.
"""

import errno
import logging
import os
import struct
import sys

from ..base import StorageError, StorageFault

try:
    import fcntl
except ImportError:  # Windows
    fcntl = None  # type: ignore[assignment]

WRITES = 101
DOES_NOT_SHARE_WRITING = 201

_FLOCK = struct.Struct("@hhqqi4x")  # l_type, l_whence, l_start, l_len, l_pid
_CONFLICT = frozenset({errno.EAGAIN, errno.EACCES, errno.EDEADLK})
_UNSUPPORTED = frozenset({errno.EINVAL, errno.ENOLCK, errno.EOPNOTSUPP, errno.ENOSYS})

_log = logging.getLogger(__name__)


def lock_image(fd: int, name: str, *, shared: bool) -> None:
    """Lock the open image, `shared` with other readers or alone. Raises StorageError (BUSY).

    A file that is locked alone can become `shared`; on Linux it stays locked all the time.
    """
    try:
        if not (_lock_description(fd, shared) or _lock_file(fd, shared) or _lock_byte(fd, shared)):
            _log.warning(
                "%s: this file system has no locks; make sure that no other program uses the file",
                name,
            )
    except OSError as error:
        if error.errno not in _CONFLICT:
            raise
        raise StorageError(StorageFault.BUSY, f"{name}: in use by another process") from error


def try_lock(fd: int, *, shared: bool) -> bool:
    """Lock an open file that is no image; False if another process has. Raises OSError."""
    try:
        if not (_lock_file(fd, shared) or _lock_byte(fd, shared)):
            raise OSError(errno.ENOLCK, os.strerror(errno.ENOLCK))
    except OSError as error:
        if error.errno not in _CONFLICT:
            raise
        return False
    return True


def _lock_description(fd: int, shared: bool) -> bool:
    """Linux; False if the platform or the file system does not support it."""
    if not hasattr(fcntl, "F_OFD_SETLK"):
        return False
    try:
        if shared:
            _set_lock(fd, fcntl.F_RDLCK, DOES_NOT_SHARE_WRITING)
            if _is_locked(fd, WRITES):
                raise BlockingIOError(errno.EAGAIN, "a writer has it open")
            _set_lock(fd, fcntl.F_UNLCK, WRITES)
        else:
            # This byte first, so that a writer that is refused does not keep readers out.
            _set_lock(fd, fcntl.F_WRLCK, DOES_NOT_SHARE_WRITING)
            _set_lock(fd, fcntl.F_WRLCK, WRITES)
    except OSError as error:
        if error.errno in _UNSUPPORTED:
            return False
        raise
    return True


def _set_lock(fd: int, kind: int, byte: int) -> None:
    fcntl.fcntl(fd, fcntl.F_OFD_SETLK, _FLOCK.pack(kind, 0, byte, 1, 0))


def _is_locked(fd: int, byte: int) -> bool:
    answer = fcntl.fcntl(fd, fcntl.F_OFD_GETLK, _FLOCK.pack(fcntl.F_WRLCK, 0, byte, 1, 0))
    return bool(_FLOCK.unpack(answer)[0] != fcntl.F_UNLCK)


def _lock_file(fd: int, shared: bool) -> bool:
    """Other than Windows; False if the platform or the file system does not support it."""
    if not hasattr(fcntl, "flock"):
        return False
    try:
        fcntl.flock(fd, (fcntl.LOCK_SH if shared else fcntl.LOCK_EX) | fcntl.LOCK_NB)
    except OSError as error:
        if error.errno in _UNSUPPORTED:
            return False
        raise
    return True


def _lock_byte(fd: int, shared: bool) -> bool:
    """Windows; False if the file system does not support it."""
    if sys.platform == "win32":
        from .windows import lock_byte

        return lock_byte(fd, shared)
    return False
