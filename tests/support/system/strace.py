"""Record the system calls of the current thread or process with strace."""

import ctypes
import os
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.support.system.capabilities import missing_capability
from tests.support.system.process import child, tool

_SET_PTRACER = 0x59616D61


@contextmanager
def traced_system_calls(*options: str) -> Iterator[list[str]]:
    """Yield a list that receives strace's lines when the block ends. Descriptors show their path.

    With the option `-f`, they include all threads and new child processes.
    Skips the test if this process may not be traced.
    """
    # Yama allows only ancestors to trace a process, unless the process names another tracer.
    ctypes.CDLL(None).prctl(_SET_PTRACER, ctypes.c_ulong(os.getpid()), 0, 0, 0)
    calls: list[str] = []
    with TemporaryDirectory() as directory:
        output = Path(directory, "trace")
        thread = str(threading.get_native_id())
        command = [tool("strace"), "-y", "-s", "0", *options, "-o", output, "-p", thread]
        with child(command) as tracer:
            if " attached" not in tracer.wait_for_line(".+")[0]:
                missing_capability("trace processes")
            yield calls
            tracer.stop()
        calls += output.read_text(errors="replace").splitlines()
