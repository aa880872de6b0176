"""Progress that follows a disk's data instead of its size, because holes take no time."""

from collections.abc import Callable, Sequence
from contextvars import ContextVar
from functools import partial

Progress = Callable[[int, int], None]
"""A callback that receives the bytes done and the total. It may raise to cancel the work."""

on_activity: ContextVar[Callable[[], None]] = ContextVar("on_activity", default=lambda: None)
"""Called by long work that has no `Progress`, so that a slow job is not taken for a hung one."""

# This percentage of the progress follows the position on the disk instead of the data, in case the
# estimate of the data is too low.
_POSITION_PERCENT = 5


class DiskProgress:
    """Reports one pass over a disk, from its start to its end.

    The total is `data_bytes`, an estimate. Even if that is wrong, the reports never fall, and they
    reach the total exactly at the end of the disk.
    """

    def __init__(self, progress: Progress, size_bytes: int, data_bytes: int) -> None:
        self._progress = progress
        self._size_bytes = max(1, size_bytes)
        self._total_bytes = max(1, min(data_bytes, size_bytes))
        self._left_bytes = self._total_bytes

    def advance(self, position_bytes: int, data_bytes: int) -> None:
        """Report the new position, and the data since the last report, which is 0 for a hole."""
        ahead_bytes = self._size_bytes - position_bytes
        self._left_bytes = max(0, min(self._left_bytes - data_bytes, ahead_bytes))
        by_data = self._total_bytes - self._left_bytes
        by_position = self._total_bytes * position_bytes // self._size_bytes
        done_bytes = by_data + (by_position - by_data) * _POSITION_PERCENT // 100
        self._progress(done_bytes, self._total_bytes)

    def finish(self) -> None:
        self.advance(self._size_bytes, 0)


def split_progress(progress: Progress, shares_bytes: Sequence[int]) -> list[Progress]:
    """Return a `Progress` for each consecutive part of a task, which fills that part's share."""
    sum_bytes = sum(shares_bytes)

    def report(start_bytes: int, share_bytes: int, done_bytes: int, total_bytes: int) -> None:
        progress(start_bytes + share_bytes * done_bytes // max(1, total_bytes), sum_bytes)

    parts: list[Progress] = []
    start_bytes = 0
    for share_bytes in shares_bytes:
        parts.append(partial(report, start_bytes, share_bytes))
        start_bytes += share_bytes
    return parts
