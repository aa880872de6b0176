"""Detects that a database is committing to a drive, and sizes and books the turns of large writes.

A *commit* is a small durable write, or a sync of little data. Commits are *frequent* if each begins
soon after the previous one has ended. Their rate would not show that, because write-back can slow
a busy database down to the rate of an idle cluster.

While commits are frequent, a file gives the drive only a little data at a time, in a *turn*, and a
pause then leaves the drive to the commits. A turn is either direct writes (`large_writes`), or the
flush of a small batch of cached writes (`scsi.scheduling.write_back`).
"""

from dataclasses import dataclass
from math import inf
from time import monotonic

FREQUENT_GAP_S = 0.02  # commits are frequent while the average gap between them is shorter
IDLE_GAP_S = 0.1  # a longer gap counts as this long, so that six commits in a row outweigh it
GAP_SAMPLES = 4  # the number of gaps that the average covers, roughly
FREQUENT_S = 0.5  # for how long after the last commit they still count as frequent
LONGEST_COMMIT_S = 10.0  # they also do while a commit is waiting, unless its file seems to hang
# Until turns begin, write-back may delay every commit, so their latency is assumed to be at most
# this. The estimate then grows with each commit and each second, unless a commit is faster.
ASSUMED_LATENCY_S, LATENCY_GROWTH, LATENCY_GROWTH_PER_S = 0.02, 1.01, 0.25
# A turn has what a hard disk writes during three commits, so that it spends little time on seeks.
DIRECT_BYTES_PER_S = 384 << 20
MIN_DIRECT_BYTES, MAX_DIRECT_BYTES = 512 << 10, 8 << 20  # smaller turns cost too much CPU time
# A flush costs as much as a commit or two, so turns that need one are larger.
FLUSHED_BYTES_PER_S, MIN_FLUSHED_BYTES = 640 << 20, 4 << 20
IDLE_BYTES_PER_S = 64 << 20  # how fast such turns grow once the commits have stopped
LONGEST_PAUSE_S = 0.1
COMMITS_PER_CYCLE = 8  # a direct turn and its pause are expected to take as long as these
TIE_BREAK_S = 0.001  # within this time, waiting files wake in the order of their last turns


@dataclass(eq=False, slots=True)
class Commits:
    """A drive's recent commits and turns. Event loops share it, so it has no asyncio object."""

    _frequent_until_s: float = -inf
    _gap_s: float = IDLE_GAP_S  # the average time from the end of a commit to the next one
    _latency_s: float = ASSUMED_LATENCY_S  # how long a commit takes if nothing delays it
    _delay_s: float = 0.0  # how much time commits have lost since the last turn ended
    _counted_s: float = -inf  # up to when that time has been counted
    _ended_s: float = -inf  # when the last commit ended
    _waiting_since_s: float = -inf  # when the running commit began, if it is a frequent one
    _turn_ended_s: float = -inf
    _free_s: float = -inf  # when the pause after the latest turn ends, or is expected to
    _booked_s: float = -inf  # when the turn that was booked last may begin

    def set_waiting(self, is_waiting: bool) -> None:
        """Record whether a commit is waiting for a sync, which tells a delay from a last commit."""
        now_s = monotonic()
        is_frequent = now_s < min(self._ended_s + FREQUENT_GAP_S, self._frequent_until_s)
        self._waiting_since_s = now_s if is_waiting and is_frequent else -inf

    def _is_waiting(self) -> bool:
        return monotonic() < self._waiting_since_s + LONGEST_COMMIT_S

    def record(self, started_s: float, shortest_s: float = 0.0) -> None:
        """Record a commit that has just ended. Its latency counts as at least `shortest_s`."""
        gap_s = min(max(started_s - self._ended_s, 0.0), IDLE_GAP_S)
        now_s = monotonic()
        busy_s = now_s - max(started_s, self._ended_s)  # concurrent commits count once
        highest_s = self._latency_s * (LATENCY_GROWTH + LATENCY_GROWTH_PER_S * busy_s)
        if started_s > self._frequent_until_s:
            highest_s = min(self._latency_s * LATENCY_GROWTH, ASSUMED_LATENCY_S)
            self._delay_s = 0.0
        self._latency_s = min(max(now_s - started_s, shortest_s), highest_s)
        self.count_delay(started_s, now_s)
        self._gap_s += (gap_s - self._gap_s) / GAP_SAMPLES
        self._ended_s = now_s
        if self._gap_s < FREQUENT_GAP_S:
            self._frequent_until_s = now_s + FREQUENT_S

    def count_delay(self, started_s: float, now_s: float) -> None:
        """Count the time that a commit, or the write before its flush, has waited until now."""
        due_s = max(started_s, self._ended_s) + self._latency_s
        self._delay_s += max(now_s - max(due_s, self._counted_s), 0.0)
        self._counted_s = now_s

    def are_frequent(self, since_s: float = inf) -> bool:
        """Return whether commits are frequent, or have been at any time after `since_s`."""
        return min(since_s, monotonic()) < self._frequent_until_s or self._is_waiting()

    def direct_turn_bytes(self) -> int:
        """Return the size of a turn of direct writes."""
        size_bytes = min(self._latency_s * DIRECT_BYTES_PER_S, MAX_DIRECT_BYTES)
        return max(round(size_bytes / MIN_DIRECT_BYTES), 1) * MIN_DIRECT_BYTES

    def flushed_turn_bytes(self, since_s: float = inf) -> float:
        """Return the size of a turn of cached writes. It stops growing at `since_s`."""
        gap_s = 0.0 if self._is_waiting() else min(since_s, monotonic()) - self._ended_s
        size_bytes = max(self._latency_s * FLUSHED_BYTES_PER_S, MIN_FLUSHED_BYTES)
        return size_bytes + max(gap_s - FREQUENT_GAP_S, 0.0) * IDLE_BYTES_PER_S

    def begin_direct_turn(self, previous_s: float) -> float:
        """Return 0 if a file whose last turn began at `previous_s` may begin, or else its wait."""
        now_s = monotonic()
        cycle_s = min(COMMITS_PER_CYCLE * self._latency_s, LONGEST_PAUSE_S)
        if now_s >= self._free_s:
            self._free_s = now_s + cycle_s
            return 0.0
        self._booked_s = max(self._booked_s, self._free_s)  # the late turn's file books after this
        return self._free_s - now_s + TIE_BREAK_S * cycle_s / (cycle_s + now_s - previous_s)

    def book_turn(self, began_s: float, *, is_flush: bool) -> float:
        """End a file's turn, book its next one after the others, and return the time until then."""
        now_s = monotonic()
        turn_s = now_s - max(began_s, self._turn_ended_s)  # overlapping turns count once
        # Count a waiting commit's delay now. After a direct turn, that would only slow the copy.
        if is_flush and self._is_waiting():
            self.count_delay(self._waiting_since_s, now_s)
        # A drive with a cache spends its time in the next flush, which only commits show. The pause
        # is limited, because other work may have delayed them too.
        pause_s = min(max(2 * self._delay_s - turn_s, 0.0), 2 * turn_s)
        if began_s < self._turn_ended_s:  # they end together on ext4, so each repeats the pause
            pause_s = max(pause_s, self._free_s - self._turn_ended_s)
        pause_s = min(pause_s, LONGEST_PAUSE_S)
        self._booked_s = max(self._booked_s + min(turn_s, 2 * self._delay_s), now_s) + pause_s
        self._delay_s = 0.0
        self._turn_ended_s = now_s
        self._free_s = now_s + pause_s
        return self._booked_s - now_s
