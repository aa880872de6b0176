"""Names what the error of a file call says about the file. No other module decides that."""

import errno
from enum import Enum, auto

from ..windows.errors import errno_of, windows_code


class Failure(Enum):
    """The kind of a failed file call."""

    # The drive has answered, and the answer describes the file or its name.
    ABSENT = auto()
    BAD_NAME = auto()  # no file can be there, as behind a loop of links
    DENIED = auto()  # which includes writing to a read-only file system
    BUSY = auto()
    UNSUITABLE = auto()  # the file is of another type, or does not support the call

    # Nothing is known about the file.
    FULL = auto()
    DAMAGED = auto()  # a bad sector, or a corrupt file system
    UNREACHABLE = auto()  # a share whose server may return
    DISCONNECTED = auto()  # the files that are open there will not work again
    UNKNOWN = auto()


DRIVE_FAILURES = frozenset(
    {Failure.FULL, Failure.DAMAGED, Failure.UNREACHABLE, Failure.DISCONNECTED, Failure.UNKNOWN}
)
_NAMES = {
    Failure.ABSENT: "ENOENT ENOTDIR",
    Failure.BAD_NAME: "ENAMETOOLONG ELOOP",
    Failure.DENIED: "EACCES EPERM EROFS",
    Failure.BUSY: "EBUSY ETXTBSY",
    Failure.UNSUITABLE: "EISDIR EINVAL ENODATA ENOTSUP",
    Failure.FULL: "ENOSPC EDQUOT EFBIG",
    Failure.DAMAGED: "EIO EBADMSG EUCLEAN",
    Failure.UNREACHABLE: "EAGAIN ETIMEDOUT EHOSTDOWN EHOSTUNREACH ENETDOWN ENETUNREACH"
    " ECONNREFUSED ECONNRESET ECONNABORTED",
    Failure.DISCONNECTED: "ENODEV ENXIO ESTALE EBADF ENOTCONN",
}
_BY_ERRNO = {
    getattr(errno, name): failure
    for failure, names in _NAMES.items()
    for name in names.split()
    if hasattr(errno, name)  # only Linux has all of them
}
# Python reports every Windows error that it does not know as EINVAL. Only these describe a file.
_BY_WINDOWS_CODE = {
    1: Failure.UNSUITABLE,  # ERROR_INVALID_FUNCTION
    50: Failure.UNSUITABLE,  # ERROR_NOT_SUPPORTED
    87: Failure.UNSUITABLE,  # ERROR_INVALID_PARAMETER
    123: Failure.BAD_NAME,  # ERROR_INVALID_NAME
    1920: Failure.UNSUITABLE,  # ERROR_CANT_ACCESS_FILE, as for a socket
    1921: Failure.BAD_NAME,  # ERROR_CANT_RESOLVE_FILENAME
    4390: Failure.UNSUITABLE,  # ERROR_NOT_A_REPARSE_POINT
}


def failure_of(error: object) -> Failure | None:
    """Return the kind of an OSError, or of the one that has caused this error, if any."""
    if not isinstance(error, OSError):
        return failure_of(error.__cause__) if isinstance(error, BaseException) else None
    number = errno_of(error)
    if number == errno.EINVAL and windows_code(error):
        return _BY_WINDOWS_CODE.get(windows_code(error), Failure.UNKNOWN)
    if not number:  # this program has rejected the file
        return Failure.UNSUITABLE
    return _BY_ERRNO.get(number, Failure.UNKNOWN)
