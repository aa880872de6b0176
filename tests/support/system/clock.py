"""The clock of one program, which a test sets. Its monotonic time goes on as it is."""

import os
from pathlib import Path

from tests.support.system.process import run_tool


class FakeClock:
    """`prefix`: what to start the program with."""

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
        """Let the clock be ahead, as with `+1d`, or behind."""
        new = self._file.with_suffix(".new")
        new.write_text(offset, encoding="utf-8")
        os.replace(new, self._file)  # the program never reads half of it
