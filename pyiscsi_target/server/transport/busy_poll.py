"""Look for the next command for a moment before the event loop sleeps.

An initiator with few commands in flight, such as a database that commits, sends the next one as
soon as it has an answer. To sleep and to be woken takes longer than to execute it. So a connection
that has worked looks for more until a time window has passed. That gives twice as many 4 KiB reads
with one or four in flight, for no more CPU time each. A selector that polls by itself would be
simpler, but gains less: the event loop needs 10 us around each command.

A commit sleeps twice: for the disk, and for the next command. While commits follow each other, the
selector does poll by itself, and for longer, because the initiator has slept, too.

After a command that has come late, nobody looks for the next one. So an idle or slowly used server
does not poll. A window that grows step by step, as with KVM's `halt_poll_ns`, gives a fifth less:
each step begins with a sleep, which makes the next command late.

Nothing else has to wait: polling ends as soon as the event loop has something else to do.
"""

import asyncio
import selectors
from collections.abc import Callable
from time import monotonic

from ...util.event_loop import PollingEventLoop, poller_of
from ..limits.host import available_processors

LATE = 2  # times the window: with the time to wake up, which is about as long as the window
PATIENCE = 5  # times the window: how long commits are polled for
COMMITS_S = 0.002  # commits follow each other if the time between their answers is shorter
TURN_S = 0.001  # after which the event loop runs its callbacks and timers


class Polling:
    """The window of one event loop, for all of its connections."""

    def __init__(
        self,
        selector: selectors.BaseSelector,
        window_s: float,
        clock: Callable[[], float] = monotonic,
        expect_soon: Callable[[], None] = lambda: None,
    ) -> None:
        self._expect_soon = expect_soon
        self._poll = poller_of(selector)
        self._window_s = window_s
        self._clock = clock
        self._worked_at_s = 0.0
        self._answered_at_s = 0.0
        self._commits = False

    def answered(self) -> None:
        """A command that had to wait for the disk was answered."""
        now_s = self._clock()
        self._commits = now_s - self._answered_at_s < COMMITS_S
        self._answered_at_s = self._worked_at_s = now_s
        if self._commits:
            self._expect_soon()

    def continue_reading(self, fd: int, woken_at_s: float, read: Callable[[], bool]) -> None:
        """Call `read` each time that `fd` is readable, until nothing has come for a whole window.

        `woken_at_s`: when the event loop woke the connection. `read` returns whether to continue.
        """
        if self._commits and woken_at_s - self._answered_at_s < COMMITS_S:
            self._expect_soon()
        is_late = woken_at_s - self._worked_at_s > LATE * self._window_s
        now_s = self._worked_at_s = self._clock()
        if is_late:
            return
        turn_ends_s = now_s + TURN_S
        while now_s - self._worked_at_s < self._window_s and now_s < turn_ends_s:
            ready = self._poll()
            if ready:
                if len(ready) > 1 or ready[0] != (fd, selectors.EVENT_READ):
                    return
                goes_on = read()
                now_s = self._worked_at_s = self._clock()
                if not goes_on:
                    return
            else:
                now_s = self._clock()
        if now_s >= turn_ends_s:
            self._expect_soon()  # the event loop has its turn, but need not sleep


def polling_for(window_s: float) -> Polling | None:
    """The polling of the running event loop. None: it is off, or there is only one processor."""
    loop = asyncio.get_running_loop()
    if window_s and isinstance(loop, PollingEventLoop) and available_processors() >= 2:
        loop.patience_s = PATIENCE * window_s
        return Polling(loop.selector, window_s, expect_soon=loop.expect_soon)
    return None
