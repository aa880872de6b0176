"""The time slice of a Linux service."""

import os
import platform
import re
from contextlib import suppress
from pathlib import Path

import pytest

from pyiscsi_target.linux.scheduling import PRIORITY_VARIABLE, TIME_SLICE_NS
from tests.support.servers.server import Setup, serving
from tests.support.system.seccomp import MACHINES, denying

KERNEL = tuple(map(int, re.findall(r"\d+", platform.release())[:2]))


@pytest.mark.skipif(platform.machine() not in MACHINES, reason="unknown system call numbers")
@pytest.mark.skipif(
    KERNEL < (6, 12) or not os.path.exists("/proc/self/sched"), reason="needs custom time slices"
)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("priority", "denied", "is_short"),
    [("raised", [], True), ("normal", [], False), ("raised", ["sched_setattr"], False)],
)
def test_all_threads_get_the_slice_and_keep_their_nice_value(tmp_path, priority, denied, is_short):
    prefix = ("nice", "-n", "1", "env", f"{PRIORITY_VARIABLE}={priority}", *denying(denied))
    setup = Setup({"disk": {"path": "disk.img", "size": "1 MiB"}})
    with serving(setup, tmp_path, command=prefix) as server:
        slices = set()
        for thread in Path(f"/proc/{server.process.pid}/task").iterdir():
            with suppress(FileNotFoundError, ProcessLookupError):  # the thread has just ended
                statistics = (thread / "sched").read_text()
                slices.add(int(re.search(r"se\.slice\s*:\s*(\d+)", statistics)[1]))
        assert slices
        assert (slices == {TIME_SLICE_NS}) == is_short
        assert os.getpriority(os.PRIO_PROCESS, server.process.pid) == min(os.nice(0) + 1, 19)
