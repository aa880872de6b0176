"""A freeze probe that uses access times, for systems that deny io_uring.

Linux updates the access time of a file that is read, except while the file system is frozen,
because a read must not block on that. The probe reads an empty, unnamed file, and then resets its
access time. This takes three system calls and needs no privileges.
"""

import errno
import os
from collections.abc import Callable
from contextlib import ExitStack

from ..file_system import statx

_NEVER_READ = (0, 0)  # the access and modification times to which the probe file is reset
_STATX_ATIME, _ATIME_SECONDS = 0x20, slice(64, 72)  # the mask, and the field of struct statx


def access_time_probe(fd: int, opened: ExitStack) -> Callable[[], bool]:
    """Return a function that reports whether the file can be written now.

    `opened` closes its resources. Blocks while the file system is frozen. Raises OSError if access
    times are not updated (`noatime`), or if no unnamed file can be created in the same directory.
    """
    directory = os.path.dirname(os.readlink(f"/proc/self/fd/{fd}"))
    file = os.open(directory, os.O_TMPFILE | os.O_RDWR | os.O_CLOEXEC, 0o600)
    opened.callback(os.close, file)
    if os.fstat(file).st_dev != os.fstat(fd).st_dev:
        raise OSError(errno.EXDEV, os.strerror(errno.EXDEV))
    os.utime(file, ns=_NEVER_READ)

    def may_write() -> bool:
        try:
            os.pread(file, 1, 0)
            if not _was_read(file):
                return False
            os.utime(file, ns=_NEVER_READ)
        except OSError:  # the write then runs in a thread, which reports any real error
            return False
        return True

    if not may_write():
        raise OSError(errno.EOPNOTSUPP, "access times are not updated")
    return may_write


def _was_read(fd: int) -> bool:
    """Return whether the probe file's access time is set, which means that a read updated it.

    This avoids `fstat`, which also queries the change time, so that `utime` would then take a
    fine-grained timestamp. That changes the next modification time of every file, and the next
    durable write must sync an inode.
    """
    status = statx(fd, _STATX_ATIME)
    return os.fstat(fd).st_atime_ns != 0 if status is None else any(status[_ATIME_SECONDS])
