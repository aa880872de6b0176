"""Finds out whether cached I/O on a file can block for long. Import this module only on Windows."""

import stat
import sys
import time
from functools import lru_cache

from . import files, services
from .service_command import State

assert sys.platform == "win32"  # for mypy

SHADOW_COPY_SERVICE = "VSS"
_ERROR_SERVICE_DOES_NOT_EXIST = 1060
# A query of the shadow copy service is reused for all files for this long.
_SHARED_QUERY_S = 0.05
_SLOW_FILES = {
    stat.FILE_ATTRIBUTE_COMPRESSED: "compressed",
    stat.FILE_ATTRIBUTE_ENCRYPTED: "encrypted",
    files.STORED_ELSEWHERE: "deduplicated or tiered",
}


def why_volume_blocks(fd: int) -> str | None:
    """Return why the file's volume is unsuitable for inline I/O, or None."""
    if files.local_file_system(fd) in ("NTFS", "ReFS"):
        return None
    return "the file is not on a local NTFS or ReFS volume, so any call may block"


def why_file_blocks(fd: int) -> str | None:
    """Return why a call on the file may block for long at present, or None."""
    try:
        attributes = files.attributes_of(fd)
    except OSError as error:
        return f"the file's attributes cannot be read: {error.strerror}"
    for mask, adjective in _SLOW_FILES.items():
        if attributes & mask:
            return f"the file is {adjective}, so any call may block"
    return _why_volumes_may_freeze(time.perf_counter() // _SHARED_QUERY_S)


@lru_cache(maxsize=1)
def _why_volumes_may_freeze(_period: float) -> str | None:
    """Return why the shadow copy service may freeze volumes now, or None if it is not running.

    The service starts on demand and stops when it is idle. `_period` is only the cache key.
    """
    try:
        state = services.service_state(SHADOW_COPY_SERVICE)
    except OSError as error:
        if error.winerror == _ERROR_SERVICE_DOES_NOT_EXIST:
            return None
        return f"the Volume Shadow Copy service cannot be queried: {error.strerror}"
    if state == State.STOPPED:
        return None
    return "the Volume Shadow Copy service is running, and may freeze the volume"
