"""A mark that distinguishes a file from a later one at the same path.

File systems reuse the inode number of a deleted file, so the mark includes the creation time.
"""

import ctypes
import os
import struct
import sys
from functools import cache
from pathlib import Path

# statx(2): the size of struct statx, the mask for the creation time, and the fields used.
_STATX_BYTES = 256
_STATX_BTIME = 0x800
_MASK, _BIRTH = struct.Struct("=I"), struct.Struct("=qI")
_BIRTH_OFFSET_BYTES = 80
_AT_FDCWD = -100


def file_mark(path: Path) -> str | None:
    """Return the mark of a file or directory, which survives renames, writes and resizes.

    Returns None if there is no such file, or for a device, whose inode number changes at each boot.
    Blocking.
    """
    try:
        status = path.stat()
    except OSError:
        return None
    if not (path.is_file() or path.is_dir()):
        return None
    birth = getattr(status, "st_birthtime_ns", None) or getattr(status, "st_birthtime", None)
    return f"{status.st_ino}-{birth or _birth_ns(path) or 0}"


def _birth_ns(path: Path) -> int | None:
    """Return the file's creation time, or None if it is not available."""
    library = _c_library()
    if library is None:
        return None
    answer = ctypes.create_string_buffer(_STATX_BYTES)
    if library.statx(_AT_FDCWD, os.fsencode(path), 0, _STATX_BTIME, answer):
        return None
    if not _MASK.unpack_from(answer)[0] & _STATX_BTIME:
        return None
    seconds, nanoseconds = _BIRTH.unpack_from(answer, _BIRTH_OFFSET_BYTES)
    return int(seconds) * 10**9 + int(nanoseconds)


@cache
def _c_library() -> ctypes.CDLL | None:
    """Return the C library if it has statx, which Python 3.11 does not expose."""
    if sys.platform != "linux":
        return None
    library = ctypes.CDLL(None)
    return library if hasattr(library, "statx") else None
