"""A size-limited log file, for a service manager that does not collect standard error."""

import io
import os
import shutil
from contextlib import suppress
from pathlib import Path

SIZE_MAX_BYTES = 10 << 20


class LogFile(io.TextIOWrapper):
    """Appends to `path`. When the file is full, its content moves to `path` plus ".1".

    It is copied and truncated instead of renamed, because Windows cannot rename a file that the
    web process or `Get-Content -Wait` has open.
    """

    def __init__(self, path: Path, size_max_bytes: int = SIZE_MAX_BYTES) -> None:
        super().__init__(path.open("ab"), "utf-8", "backslashreplace", line_buffering=True)
        self._path, self._size_max_bytes = path, size_max_bytes

    def write(self, text: str) -> int:
        if os.fstat(self.fileno()).st_size >= self._size_max_bytes:
            with suppress(OSError):  # the limit holds even if the old content cannot be kept
                shutil.copyfile(self._path, f"{self._path}.1")
            self.seek(0)
            self.truncate()
        return super().write(text)
