"""Decides whether calls that might block may run inline on the event loop.

Some calls have no non-blocking form, and while one blocks, every other disk waits. On a fast file
such a call takes microseconds, so it is simply made. One that takes longer than `SLOW_S` makes the
budget wary. That alone proves nothing, because on a busy machine the thread was usually just
preempted. A wary budget therefore checks whether the thread really slept in each call. If it did,
the duration is added to a debt, which shrinks by `REPAYMENT` of the time that passes. Above
`CREDIT_S`, calls are paused and use threads until the debt is repaid. A slow disk thus takes only a
small share of the event loop's time, and a busy processor changes nothing.

One stall, such as write-back throttling after a burst, must not slow a disk for a minute. A pause
therefore also ends after a run of fast calls in threads. Each time the disk stalls the event loop
again soon afterwards, that run must be four times as long.

Shorter waits are cache misses, which `miss_budget` accounts for.
"""

import math
import time
from collections.abc import Callable
from itertools import count
from typing import TypeVarTuple

from .miss_budget import MissBudget, loss_s

try:
    import resource
except ImportError:  # Windows
    resource = None  # type: ignore[assignment]

SLOW_S = 0.003  # an inline call that takes longer is slow
# A call in a thread that takes longer is slow. This includes waits for the interpreter lock.
SLOW_IN_THREAD_S = 0.025
# Once stalls have blocked the event loop for this long (the debt), calls use threads.
CREDIT_S = 0.010
REPAYMENT = 1 / 30  # each second that passes reduces the debt by this many seconds
LONGEST_PAUSE_S = 60.0
# After a slow inline call, the budget checks whether the thread sleeps in each further call, until
# this many calls in a row have been fast.
WARY_CALLS = 64
# This many fast calls in threads end the first pause of inline calls early.
RECOVERY_CALLS = 256

Arguments = TypeVarTuple("Arguments")


def count_waits() -> Callable[[], int]:
    """Return a function that counts the calling thread's voluntary context switches.

    If the platform does not count them, every call appears to have slept.
    """
    thread: int | None = getattr(resource, "RUSAGE_THREAD", None)
    if thread is None:
        return count().__next__
    usage, known = resource.getrusage, thread
    return lambda: usage(known).ru_nvcsw


class BlockingBudget:
    """The time for which one file may block the event loop."""

    def __init__(
        self,
        clock: Callable[[], float] = time.perf_counter,
        waits: Callable[[], int] | None = None,
    ) -> None:
        self._clock = clock
        self.wary = False
        self._waits = waits or count_waits()
        self._wary_calls_left = 0
        self._resume_s = 0.0
        # When the latest pause of inline calls is due to end, even if fast calls end it early.
        # Another stall before this time means that the disk had not recovered.
        self._repaid_s = float("-inf")
        self._debt_s = 0.0
        self._debt_since_s = 0.0
        self._recovery_calls = self._recovery_calls_left = RECOVERY_CALLS
        self._misses = MissBudget()

    @property
    def is_paused(self) -> bool:
        """Whether calls must use threads for now."""
        return self._misses.paused_calls > 0 or self._is_repaying

    @property
    def _is_repaying(self) -> bool:
        return self._resume_s > 0 and self._clock() < self._resume_s

    def slow_call(self) -> None:
        """Record a slow call, and start checking whether the thread sleeps in the next calls."""
        self.wary = True
        self._wary_calls_left = WARY_CALLS

    def attempt(self, call: Callable[[*Arguments], bool], *arguments: *Arguments) -> bool:
        """Run the call inline and return its result, or return False if calls must use threads."""
        if self.wary:
            # With an infinite length, the call never counts as a cache miss, however long it takes.
            return self.attempt_unchecked(math.inf, call, *arguments)
        started_s = self._clock()
        try:
            return call(*arguments)
        finally:  # a call that fails may also be slow
            if self._clock() - started_s > SLOW_S:
                self.slow_call()

    def attempt_unchecked(
        self, length_bytes: float, call: Callable[[*Arguments], bool], *arguments: *Arguments
    ) -> bool:
        """Like `attempt`, for a read or write whose data is not known to be in the page cache.

        Time beyond what copying `length_bytes` should take is counted as a cache miss.
        """
        if self.wary and self.is_paused:
            return False
        waits = self._waits() if self.wary else None
        started_s = self._clock()
        try:
            return call(*arguments)
        finally:
            elapsed_s = self._clock() - started_s
            lost_s = loss_s(elapsed_s, length_bytes)
            if elapsed_s > SLOW_S or lost_s > 0:
                self._suspect_call(elapsed_s, lost_s, waits)
            elif waits is not None:
                self._misses.inline_call(lost_s)
                self._fast_call()

    def _suspect_call(self, elapsed_s: float, lost_s: float, waits: int | None) -> None:
        if waits is None:
            self.slow_call()
        elif self._waits() == waits:  # the thread did not sleep, so it was only preempted
            self._fast_call()
        elif elapsed_s > SLOW_S:
            self._stalled(elapsed_s)
        else:
            self.slow_call()
            self._misses.inline_call(lost_s)

    def _fast_call(self) -> None:
        self._wary_calls_left -= 1
        self.wary = self._wary_calls_left > 0

    def threaded_call(self, elapsed_s: float) -> None:
        """Record the duration of a call in a thread, which may extend or end an inline pause."""
        if self._misses.paused_calls:
            self._misses.threaded_call(self._clock(), elapsed_s)
        if elapsed_s > SLOW_IN_THREAD_S:
            self._set_debt(self._clock(), elapsed_s)
        elif elapsed_s <= SLOW_S and self._is_repaying:
            self._recovery_calls_left -= 1
            if not self._recovery_calls_left:
                self._resume_s = self._debt_s = 0.0

    def _stalled(self, elapsed_s: float) -> None:
        now_s = self._clock()
        forgiven_s = (now_s - self._debt_since_s) * REPAYMENT
        debt_s = max(0.0, self._debt_s - forgiven_s) + elapsed_s
        if debt_s > CREDIT_S:
            is_relapse = now_s < self._repaid_s
            self._recovery_calls = 4 * self._recovery_calls if is_relapse else RECOVERY_CALLS
            self._repaid_s = max(self._repaid_s, now_s) + min(debt_s / REPAYMENT, LONGEST_PAUSE_S)
        self._set_debt(now_s, debt_s)

    def _set_debt(self, now_s: float, debt_s: float) -> None:
        self.slow_call()
        self._debt_s = debt_s
        self._debt_since_s = now_s
        if debt_s > CREDIT_S:
            pause_s = min(debt_s / REPAYMENT, LONGEST_PAUSE_S)
            self._resume_s = max(self._resume_s, now_s + pause_s)
            self._recovery_calls_left = self._recovery_calls
