"""Saves CPU time in the processes that run the tests, but not in the programs that they start."""

import ctypes
import gc
import platform
from unittest import mock

from pyiscsi_target.server import connections

_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD = -1, -3  # see mallopt(3)


def tune_process():
    gc.set_threshold(20_000)  # the checks for leaks collect garbage themselves
    _reuse_large_buffers()
    # The first server in this process would lower both thresholds for all later tests.
    mock.patch.object(connections, "keep_heap", _reuse_large_buffers).start()


def _reuse_large_buffers():
    """Make malloc reuse large buffers, instead of mapping and faulting in each copy of an image.

    On two 2 GHz cores, a second run of `make test` takes 139 s with this, and 162 s without it.
    """
    if platform.libc_ver()[0] == "glibc":
        libc = ctypes.CDLL(None)
        libc.mallopt(_M_MMAP_THRESHOLD, 32 << 20)
        libc.mallopt(_M_TRIM_THRESHOLD, 128 << 20)
