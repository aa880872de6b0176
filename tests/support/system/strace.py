"""Record the system calls of the current thread with strace."""

import ctypes
import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.support.system.process import child, tool

_SET_PTRACER = 0x59616D61


@contextmanager
def traced_system_calls() -> Iterator[list[str]]:
    """Yield a list that receives strace's lines when the block ends. Descriptors show their path.

    Skips the test if this process may not be traced.
    """
    # Yama allows only ancestors to trace a process, unless the process names another tracer.
    ctypes.CDLL(None).prctl(_SET_PTRACER, ctypes.c_ulong(os.getpid()), 0, 0, 0)
    calls: list[str] = []
    with TemporaryDirectory() as directory:
        output = Path(directory, "trace")
        thread = str(threading.get_native_id())
        with child([tool("strace"), "-y", "-s", "0", "-o", output, "-p", thread]) as tracer:
            if not tracer.wait_for_line(".+")[0].endswith(" attached"):
                pytest.skip("needs ptrace")
            yield calls
            tracer.stop()
        calls += output.read_text(errors="replace").splitlines()
