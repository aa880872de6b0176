"""Keeps the event loop from serving cache misses one at a time.

Without RWF_NOWAIT (Windows, macOS, ZFS), a call turns out to be a miss only after it has waited for
the drive. Each wait is too short to count as a stall, but inline waits cannot overlap, so a drive
with 1 ms of latency would deliver 1,000 IOPS at any queue depth.

Each inline call saves the cost of a thread, and loses the time that it waits. When the losses
exceed the savings by `CREDIT_S`, the next `PAUSE_CALLS` use threads. Calls then run inline again,
because the duration of a call in a thread does not show whether it was a hit. The pause is counted
in calls, so that these trials cost the same small share however many files are open.

Threads gain nothing at queue depth 1, so a pause ends early if its calls overlap no others.
"""

THREAD_S = 50e-6  # the event loop time that handing one call to a thread costs
COPY_S_PER_BYTE = 1e-9  # a generous estimate of the copying time for a cache hit
# Once inline calls have cost the event loop this much more than threads would, calls use threads.
CREDIT_S = 0.004
# The number of calls that then use threads. With this many, trying inline calls again after each
# pause adds only a thirtieth to the cost of the threads.
PAUSE_CALLS = 2400
# A pause ends early after this many calls in a row that overlapped no other call.
LONE_CALLS = 16


class Overlaps:
    """Detects that calls in threads run concurrently."""

    def __init__(self) -> None:
        self._last_end_s = 0.0

    def record(self, now_s: float, elapsed_s: float) -> bool:
        """Record a call that has just ended, and return whether another one ended during it."""
        has_overlapped = now_s - elapsed_s < self._last_end_s
        self._last_end_s = now_s
        return has_overlapped


_overlaps = Overlaps()  # shared by all files, because an inline wait delays other disks too


def loss_s(elapsed_s: float, length_bytes: float) -> float:
    """Return how much event loop time an inline call has lost compared with using a thread.

    The result is negative for a cache hit.
    """
    return elapsed_s - THREAD_S - length_bytes * COPY_S_PER_BYTE


class MissBudget:
    """The time that one file's reads or writes may lose by missing the cache inline."""

    def __init__(self) -> None:
        self.paused_calls = 0  # the number of calls that use threads next
        self._debt_s = 0.0
        self._lone_calls = 0

    def inline_call(self, lost_s: float) -> None:
        """Record the time that an inline call has lost, and switch to threads if it adds up."""
        self._debt_s += lost_s
        if self._debt_s < 0:
            self._debt_s = 0.0
        elif self._debt_s > CREDIT_S:
            self.paused_calls = PAUSE_CALLS
            self._debt_s = 0.0
            self._lone_calls = 0

    def threaded_call(self, now_s: float, elapsed_s: float) -> None:
        """Record a call in a thread while inline calls are paused, which may end the pause."""
        self.paused_calls -= 1
        if _overlaps.record(now_s, elapsed_s):
            self._lone_calls = 0
            return
        self._lone_calls += 1
        if self._lone_calls == LONE_CALLS:
            self.paused_calls = 0
