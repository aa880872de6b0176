"""An event loop that can busy-poll for an imminent event, because sleeping would take longer.

It handles whichever event comes first, so polling delays nothing. `server.transport.busy_poll`
enables it.
"""

import asyncio
import os
import select
import selectors
import sys
from collections.abc import Callable
from functools import partial
from time import monotonic

_yield_processor: Callable[[], None] = getattr(os, "sched_yield", lambda: None)


class _PollingSelector(selectors.DefaultSelector):
    def __init__(self) -> None:
        super().__init__()
        self.poll_until_s = 0.0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if timeout != 0:  # the event loop has nothing else to do
            while monotonic() < self.poll_until_s:
                if ready := super().select(0):
                    return ready
                # Linux completes AIO syncs and writes in a worker that is bound to one processor,
                # often this one. Without yielding, a write plus flush takes 50% longer.
                _yield_processor()
        return super().select(timeout)


def poller_of(selector: selectors.BaseSelector) -> Callable[[], list[tuple[int, int]]]:
    """Return a function that returns up to two ready descriptors and events, without blocking.

    On Linux, it calls epoll directly, which avoids the objects that `select` creates per event.
    """
    if sys.platform == "linux" and isinstance(selector, selectors.EpollSelector):
        return partial(select.epoll.fromfd(os.dup(selector.fileno())).poll, 0, 2)
    return lambda: [(key.fd, events) for key, events in selector.select(0)]


def has_more_to_do(loop: asyncio.AbstractEventLoop) -> bool:
    """Return whether the event loop has other callbacks ready to run."""
    return isinstance(loop, PollingEventLoop) and bool(loop._ready)  # type: ignore[attr-defined]


class PollingEventLoop(asyncio.SelectorEventLoop):
    """An event loop that exposes its selector for polling, and has `add_reader` on all systems.

    `patience_s` is how long it polls for an expected event. 0 disables polling.
    """

    def __init__(self) -> None:
        self.selector = _PollingSelector()
        self.patience_s = 0.0
        super().__init__(self.selector)

    def expect_soon(self) -> None:
        """Poll for the next event before the event loop sleeps."""
        self.selector.poll_until_s = monotonic() + self.patience_s
