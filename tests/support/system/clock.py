"""Clocks that the test sets."""

import asyncio
import contextlib
import os
import time
from collections.abc import Iterator
from pathlib import Path

from tests.support.protocol.peer import PATIENCE_S
from tests.support.system.process import run_tool


class FakeClock:
    """The wall clock of any program started with `prefix`. Monotonic time is unaffected."""

    def __init__(self, folder: Path) -> None:
        """Skips the test if faketime is not installed."""
        self._file = folder / "clock"
        self.set("+0")
        library = run_tool(["faketime", "-m", "-f", "+0", "printenv", "LD_PRELOAD"]).stdout.strip()
        self.prefix = [
            "env",
            f"LD_PRELOAD={library}",
            f"FAKETIME_TIMESTAMP_FILE={self._file}",
            "FAKETIME_DONT_FAKE_MONOTONIC=1",
            "FAKETIME_FORCE_MONOTONIC_FIX=0",  # or librados wakes up seconds too late
            "FAKETIME_NO_CACHE=1",  # it reads the file each time
        ]

    def set(self, offset: str) -> None:
        """Set the clock to a libfaketime offset such as `+1d`."""
        new = self._file.with_suffix(".new")
        new.write_text(offset, encoding="utf-8")
        os.replace(new, self._file)  # so that the program never reads a partial file


class ManualClock:
    """The monotonic clock and the wall clock of this process, which only the test advances."""

    IMPORTS_MONOTONIC = ("monitoring.disk_monitor", "fast_path", "commands.read_write")

    def __init__(self, patch):
        self.elapsed_s = 0
        self.wall_step_s = 0  # as after a sleep, or when the clock has been set
        monotonic_s, wall_s = round(time.monotonic()) + 1.0, round(time.time()) + 1.0
        patch.setattr(time, "monotonic", lambda: monotonic_s + self.elapsed_s)
        patch.setattr(time, "time", lambda: wall_s + self.elapsed_s + self.wall_step_s)
        for module in self.IMPORTS_MONOTONIC:
            patch.setattr(f"pyiscsi_target.scsi.{module}.monotonic", time.monotonic)
        patch.setattr("pyiscsi_target.scsi.monitoring.disk_monitor.time", time.time)


class SteadyClock:
    """The clock of the running event loop, which advances by at most `STEP_S` in each iteration.

    Work on the loop therefore meets a short time limit however busy the machine is, while whatever
    hangs still times out. Work in a thread or in the kernel also needs `stopped`.
    """

    STEP_S = 0.001

    def __init__(self, patch):
        loop = asyncio.get_running_loop()
        self._step_began_s = loop.time()
        self._real_step_began_s = time.perf_counter()
        self._stops: list[float] = []  # the real time at which each one expires
        select = loop.reactor.select

        def select_briefly(timeout_s=None):
            self._step_began_s = self._time()
            self._real_step_began_s = time.perf_counter()
            return select(self.STEP_S if timeout_s is None else min(timeout_s, self.STEP_S))

        patch.setattr(loop, "time", self._time)
        patch.setattr(loop.reactor, "select", select_briefly)

    @contextlib.contextmanager
    def stopped(self) -> Iterator[None]:
        """Stop the clock during the block, but only for `PATIENCE_S`, so that a test can fail."""
        self._step_began_s = self._time()
        expires_s = time.perf_counter() + PATIENCE_S
        self._stops.append(expires_s)
        try:
            yield
        finally:
            self._stops.remove(expires_s)

    def _time(self) -> float:
        real_s = time.perf_counter()
        if any(real_s < expires_s for expires_s in self._stops):
            return self._step_began_s
        return self._step_began_s + min(real_s - self._real_step_began_s, self.STEP_S)
