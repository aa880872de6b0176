"""Lets a service preempt busy programs on Linux.

A CPU weight sets only the long-term share. A thread that wakes up while another control group is
running can still wait for the next scheduler tick, unless it has a shorter time slice. Since Linux
6.12, any thread can request one (sched_setattr(2)); older kernels ignore the request.
"""

import ctypes
import os
import sys
from contextlib import suppress
from struct import Struct

PRIORITY_VARIABLE = "PYISCSI_TARGET_PRIORITY"
RAISED = "raised"
TIME_SLICE_NS = 300_000  # the default is 0.7 to 3 ms, depending on the number of CPUs

_SCHED_ATTR = Struct("=II8xi4xQ16x")  # size, policy, nice value, time slice
_SCHED_SETATTR = {"x86_64": 314, "aarch64": 274}


def shorten_time_slice() -> None:
    """Request a shorter time slice for this thread and those that it starts, if permitted.

    This is done only if `PRIORITY_VARIABLE` asks for it, because an administrator's unit may kill
    the process for this system call.
    """
    if sys.platform != "linux" or os.environ.get(PRIORITY_VARIABLE, "").lower() != RAISED:
        return
    number = _SCHED_SETATTR.get(os.uname().machine) if sys.maxsize > 2**32 else None
    with suppress(OSError):
        if number is not None and os.sched_getscheduler(0) == os.SCHED_OTHER:
            nice = os.getpriority(os.PRIO_PROCESS, 0)
            attributes = _SCHED_ATTR.pack(_SCHED_ATTR.size, os.SCHED_OTHER, nice, TIME_SLICE_NS)
            ctypes.CDLL(None).syscall(number, 0, attributes, 0)
