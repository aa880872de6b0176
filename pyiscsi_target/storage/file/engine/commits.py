"""Detects that a database is committing to a drive, and sizes the turns of `large_writes`.

A *commit* is a small durable write, or a sync of little data. Commits are *frequent* if each begins
soon after the previous one has ended. Their rate would not show that, because write-back can slow
a busy database down to the rate of an idle cluster.
"""

from dataclasses import dataclass
from math import inf
from time import monotonic

FREQUENT_GAP_S = 0.02  # commits are frequent while the average gap between them is shorter
IDLE_GAP_S = 0.1  # a longer gap counts as this long, so that six commits in a row outweigh it
GAP_SAMPLES = 4  # the number of gaps that the average covers, roughly
FREQUENT_S = 0.5  # for how long after the last commit they still count as frequent
LATENCY_GROWTH = 1.01  # how much each commit can raise the estimate, if the drive has slowed down
# A turn has what a hard disk writes during three commits, so that it spends little time on seeks.
TURN_BYTES_PER_S = 384 << 20
MIN_TURN_BYTES, MAX_TURN_BYTES = 512 << 10, 8 << 20  # smaller turns cost too much CPU time


@dataclass(eq=False, slots=True)
class Commits:
    """The recent commits to all files on one drive."""

    frequent_until_s: float = -inf
    delay_s: float = 0.0  # how much time commits have lost since the last turn ended
    _gap_s: float = IDLE_GAP_S  # the average time from the end of a commit to the next one
    _latency_s: float = inf  # how long a commit takes if nothing delays it
    _ended_s: float = -inf

    def record(self, started_s: float) -> None:
        """Record a commit that has just ended."""
        gap_s = min(max(started_s - self._ended_s, 0.0), IDLE_GAP_S)
        now_s = monotonic()
        self._gap_s += (gap_s - self._gap_s) / GAP_SAMPLES
        self._latency_s = min(now_s - started_s, self._latency_s * LATENCY_GROWTH)
        self.delay_s += max(now_s - max(started_s, self._ended_s) - self._latency_s, 0.0)
        self._ended_s = now_s
        if self._gap_s < FREQUENT_GAP_S:
            self.frequent_until_s = now_s + FREQUENT_S

    def turn_bytes(self) -> int:
        """Return how much data the drive may be given at once."""
        size_bytes = min(self._latency_s * TURN_BYTES_PER_S, MAX_TURN_BYTES)
        return max(round(size_bytes / MIN_TURN_BYTES), 1) * MIN_TURN_BYTES
