"""Decides when one thread makes all calls of a round, while the event loop waits for it.

With a job for each cached call, the threads and the loop spend most of their time passing the
interpreter lock back and forth. One thread is much faster, but only while the loop waits instead of
competing for the lock. Unlike an inline call, that wait can time out. These rules bound what it
costs:

  the waits of one round, for all files     end after `WAIT_S`; the rest use separate threads
  a file whose batch is still running       is not waited for
  timeouts, and waits for a slow file       are lost time: at most `LOST_SHARE` of the loop's time

A file is slow once its waits have cost `miss_budget.CREDIT_S` more than separate jobs would have.
Fast files may exceed `LOST_SHARE` by `CREDIT_S`. A slow file runs a batch only while the lost time
is within the share, so that it cannot use up that allowance.
"""

import asyncio
from time import perf_counter
from weakref import WeakKeyDictionary

from ....util.event_loop import running_reactor
from ..workers import Job, Workers
from . import miss_budget
from .blocking_budget import CREDIT_S, LONGEST_PAUSE_S

WAIT_S = 0.001  # the longest wait per round; Windows' timers can stretch a timeout to 15.6 ms
LOST_SHARE = 0.01


class LoopBudget:
    """The time that one event loop has spent waiting for batches, for all of its files."""

    def __init__(self) -> None:
        self.round_s = 0.0  # the time spent waiting in this round
        # When the time lost to slow batches will have fallen to `LOST_SHARE` of the elapsed time.
        self.repaid_at_s = 0.0

    def end_round(self) -> None:
        self.round_s = 0.0


_budgets: WeakKeyDictionary[asyncio.AbstractEventLoop, LoopBudget] = WeakKeyDictionary()


class Batches:
    """Runs one file's reads, or its writes, in batches that the event loop waits for."""

    def __init__(self, workers: Workers) -> None:
        self._workers = workers
        self._reactor = running_reactor()
        self._budget = _budgets.setdefault(asyncio.get_running_loop(), LoopBudget())
        self._debt_s = 0.0

    def run(self, jobs: list[Job], length_bytes: int) -> bool:
        """Run the jobs in one thread and wait briefly for it, or return False without running them.

        After False, the caller must start each job separately. `length_bytes` is their total
        length.
        """
        budget = self._budget
        copy_s = length_bytes * miss_budget.COPY_S_PER_BYTE
        # Start no batch once half of the round's waiting time would be used, because even a fast
        # file would then time out.
        if len(jobs) == 1 or budget.round_s + copy_s > WAIT_S / 2 or self._workers.is_late:
            return False
        started_s = perf_counter()
        credit_s = 0.0 if self._is_slow else CREDIT_S
        if (budget.repaid_at_s - started_s) * LOST_SHARE > credit_s:
            return False
        if not budget.round_s:
            self._reactor.defer(budget.end_round)
        ended = self._workers.run_batch(jobs, WAIT_S - budget.round_s)
        waited_s = perf_counter() - started_s
        budget.round_s += waited_s
        # One long wait does not make a file slow, because the loop may have been preempted.
        lost_s = min(waited_s - ended * miss_budget.THREAD_S, WAIT_S)
        self._debt_s = min(max(self._debt_s + lost_s, 0.0), miss_budget.CREDIT_S)
        if lost_s > 0 and (self._is_slow or budget.round_s >= WAIT_S):
            pause_s = min(waited_s / LOST_SHARE, LONGEST_PAUSE_S)
            budget.repaid_at_s = max(budget.repaid_at_s, started_s) + pause_s
        return True

    @property
    def _is_slow(self) -> bool:
        return self._debt_s >= miss_budget.CREDIT_S
