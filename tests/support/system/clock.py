"""Clocks that the test sets."""

import os
import time
from pathlib import Path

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
