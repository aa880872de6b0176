"""Busy polling: wait briefly for the next command before the event loop sleeps.

An initiator with a low queue depth, such as a database that commits, sends the next command as soon
as it has a response. Sleeping and waking up takes longer than executing that command, so a
connection that has just worked polls for more during a short window. This doubles the rate of 4 KiB
reads at queue depths 1 and 4, with no more CPU time per read. Polling in the selector alone would
be simpler, but gains less, because the event loop adds 10 us to each command.

A commit sleeps twice: for the disk, and for the next command. While commits follow each other
closely, the selector polls as well, and for longer, because the initiator has also slept.

After a command that arrived late, there is no polling, so an idle or lightly used server does not
poll. A window that grows gradually, like KVM's `halt_poll_ns`, gives a fifth less throughput: each
step starts with a sleep, which makes the next command late.

Polling delays nothing else, because it ends as soon as the event loop has other work.
"""

import asyncio
import selectors
from collections.abc import Callable
from time import monotonic

from ...util.event_loop import PollingEventLoop, poller_of
from ..limits.host import available_processors

LATE = 2  # windows; this includes the wake-up time, which is about one window
PATIENCE = 5  # windows; how long the selector polls between commits
COMMITS_S = 0.002  # the longest gap between the responses to consecutive commits
TURN_S = 0.001  # after which the event loop gets to run its timers


class Polling:
    """The polling state of one event loop, shared by all its connections."""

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
        """Record a response to a command that had to wait for the disk."""
        now_s = self._clock()
        self._commits = now_s - self._answered_at_s < COMMITS_S
        self._answered_at_s = self._worked_at_s = now_s
        if self._commits:
            self._expect_soon()

    def continue_reading(self, fd: int, woken_at_s: float, read: Callable[[], bool]) -> None:
        """Call `read` whenever `fd` is readable, until a whole window passes without data.

        `woken_at_s` is when the event loop woke the connection. `read` returns whether to continue.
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
            self._expect_soon()  # yield to the event loop, but keep it from sleeping


def polling_for(window_s: float) -> Polling | None:
    """Return polling for the running loop, or None if it is off or there is only one processor."""
    loop = asyncio.get_running_loop()
    if window_s and isinstance(loop, PollingEventLoop) and available_processors() >= 2:
        loop.patience_s = PATIENCE * window_s
        return Polling(loop.selector, window_s, expect_soon=loop.expect_soon)
    return None
