"""The machine's memory, for which Python has no function on Windows."""

import ctypes
import sys

from .api import kernel32

assert sys.platform == "win32"  # for mypy


def physical_bytes() -> int:
    """Return the size of the physical memory. Raises OSError."""
    # MEMORYSTATUSEX. Its size and the memory load fill the first word, and the total is the second.
    status = (ctypes.c_uint64 * 8)()
    status[0] = ctypes.sizeof(status)
    if not kernel32.GlobalMemoryStatusEx(status):
        raise ctypes.WinError(ctypes.get_last_error())
    return int(status[1])
