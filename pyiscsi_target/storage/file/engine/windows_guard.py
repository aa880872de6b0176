"""Keeps the calls that Windows can block for long off the event loop (`io_route = "inline"`).

  what can block                            what uses threads
  a shadow copy freezes the volume          every call while the shadow copy service runs
  compression, encryption, deduplication    every call on such a file
  zeroing up to the offset of a write       writes beyond the valid data length, or the end of file
  the file's locks                          reads during such a write, a sync or a reallocation

The first two can begin while the file is open, and checking for them can block too. A thread
therefore repeats the check while the file is in use, and nothing runs inline without a recent
result. docs/development/design-decisions.md lists the sources.
"""

import asyncio
from dataclasses import dataclass
from time import perf_counter

from ..workers import Job, Workers
from .blocking import BlockingFile
from .in_flight import InFlight
from .page_cache import WriteExclusion

REFRESH_S = 0.1  # the age at which the last check for blocking conditions is repeated
TRUST_S = 0.2  # the age at which the result of that check is no longer trusted


@dataclass(eq=False)
class WindowsGuard:
    """Decides which calls on `file` may run inline. Only creating it can block."""

    _file: BlockingFile
    _workers: Workers
    _in_flight: InFlight
    _writes: WriteExclusion

    def __post_init__(self) -> None:
        self._check()

    def may_read(self) -> bool:
        """Return whether a read may run inline."""
        if self._in_flight.syncs:
            return False
        for write in self._writes.buffered:
            if self._extends(write.offset_bytes, write.length_bytes):
                return False
        return self._is_clear()

    def may_write(self, offset_bytes: int, length_bytes: int) -> bool:
        """Return whether a write may run inline, provided that the file has nothing in flight."""
        return not self._extends(offset_bytes, length_bytes) and self._is_clear()

    def why_threads(self) -> str | None:
        """Return why all calls use threads according to the last check, or None.

        If that check is old, a new one is started.
        """
        self._is_clear()
        return self._obstacle

    def _extends(self, offset_bytes: int, length_bytes: int) -> bool:
        """Return whether a write may have to zero the range before it, or to extend the file."""
        length = self._file.length
        return (
            offset_bytes > length.written_bytes
            or offset_bytes + length_bytes > length.minimum_size_bytes
        )

    def _is_clear(self) -> bool:
        age_s = perf_counter() - self._checked_s
        if age_s > REFRESH_S and not self._is_checking:
            self._start_check()
        return age_s < TRUST_S and self._obstacle is None

    def _start_check(self) -> None:
        try:
            asyncio.get_running_loop()
        except RuntimeError:  # the image is still being opened
            return
        if self._workers.has_thread():
            self._is_checking = True
            self._workers.start(Job(self._check))

    def _check(self) -> None:
        started_s = perf_counter()
        self._obstacle = self._file.calls.why_not_inline_now()
        self._checked_s = started_s
        self._is_checking = False
