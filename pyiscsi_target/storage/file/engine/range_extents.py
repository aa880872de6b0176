"""Finds the extents of an open file. Whatever is unknown is reported as mapped."""

from collections.abc import Sequence
from itertools import islice
from time import monotonic

from ...base import Extent, Provisioning, append, end_of
from ..allocation import data_runs, extents, next_hole
from ..errors import storage_error
from ..file_system import ZFS, file_system_type

REMEMBERED_S = 5.0  # how long a run of data is remembered; another program may punch holes
POOL_SYNC_S = 0.02  # a lookup on ZFS that takes longer has waited for a pool sync
POOL_SYNC_SHARE = 0.1  # the largest share of the time that lookups may wait for pool syncs
_SMALL_BYTES = 1 << 20


class ExtentFinder:
    """Looks up extents with SEEK_DATA and SEEK_HOLE, and avoids the calls that are expensive.

    SEEK_HOLE scans to the end of a run of data, however short the range is. A copy asks piece by
    piece, so the last run is remembered. On ZFS, each call on a file with cached writes waits for a
    pool sync, so such a call is followed by a pause in which everything is reported as mapped.
    """

    __slots__ = ("_anchors", "_is_zfs", "_name", "_paused_until_s", "_runs")

    def __init__(self, fd: int, name: str, *, anchors: bool) -> None:
        self._name = name
        self._anchors = anchors
        self._is_zfs = file_system_type(fd) == ZFS
        self._paused_until_s = 0.0
        self.forget()

    def forget(self) -> None:
        """Discard the remembered run. Call this after anything that can create a hole."""
        # Replace the list, so that a lookup in another thread cannot store its outdated result.
        self._runs = [(0, 0, 0.0)]

    def find(
        self, fd: int, size_bytes: int, ranges: Sequence[tuple[int, int]], limit: int
    ) -> list[Extent]:
        """Return the first `limit` extents of the ranges (start, end), one range after the other.

        Everything beyond the end of the file, at `size_bytes`, is mapped. Raises StorageError.
        """
        found: list[Extent] = []
        for start, end in ranges[:limit]:
            known_end, left = max(start, min(end, size_bytes)), limit - len(found)
            try:
                known = self._look_up(fd, start, known_end, size_bytes, left)
            except OSError as error:
                raise storage_error(error, "find data", self._name, start) from error
            if known_end < end and (not known or end_of(known[-1]) == known_end):
                append(known, Extent(known_end, end - known_end, Provisioning.MAPPED))
            found += known[:left]
            if len(found) == limit:
                break
        return found

    def _look_up(self, fd: int, start: int, end: int, size_bytes: int, limit: int) -> list[Extent]:
        if start == end:
            return []
        runs, now_s = self._runs, monotonic()
        data_start, data_end, expires_s = runs[0]
        is_known = data_start <= start and end <= data_end and now_s < expires_s
        if is_known or now_s < self._paused_until_s:
            return [Extent(start, end - start, Provisioning.MAPPED)]
        # A differencing image asks about thousands of small ranges, and almost all of them are
        # data. One SEEK_HOLE call confirms that.
        is_small = end - start <= _SMALL_BYTES
        if is_small and self._anchors and (data_end := next_hole(fd, start)) >= end:
            runs[0] = start, data_end, now_s + REMEMBERED_S
            return [Extent(start, end - start, Provisioning.MAPPED)]
        data: list[tuple[int, int]] = []
        for run in islice(data_runs(fd, start, size_bytes, before_bytes=end), limit):
            runs[0] = *run, now_s + REMEMBERED_S
            data.append((run[0], min(run[1], end)))
        if self._is_zfs and (elapsed_s := monotonic() - now_s) > POOL_SYNC_S:
            self._paused_until_s = now_s + elapsed_s / POOL_SYNC_SHARE
        end = data[-1][1] if len(data) == limit else end
        return list(islice(extents(fd, start, end, anchors=self._anchors, data=data), limit))
