"""An event loop that polls for an event which is expected soon, because sleeping takes longer.

It serves whatever comes first, so nobody else has to wait. `server.transport.busy_poll` turns this
on.
"""

import asyncio
import os
import select
import selectors
import sys
from collections.abc import Callable
from functools import partial
from time import monotonic


class _PollingSelector(selectors.DefaultSelector):
    def __init__(self) -> None:
        super().__init__()
        self.poll_until_s = 0.0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if timeout != 0:  # the event loop has nothing else to do
            while monotonic() < self.poll_until_s:
                if ready := super().select(0):
                    return ready
        return super().select(timeout)


def poller_of(selector: selectors.BaseSelector) -> Callable[[], list[tuple[int, int]]]:
    """A function that returns the first two ready descriptors with their events, without waiting.

    On Linux, it asks the kernel without the objects that `select` makes for each event.
    """
    if sys.platform == "linux" and isinstance(selector, selectors.EpollSelector):
        return partial(select.epoll.fromfd(os.dup(selector.fileno())).poll, 0, 2)
    return lambda: [(key.fd, events) for key, events in selector.select(0)]


def has_more_to_do(loop: asyncio.AbstractEventLoop) -> bool:
    """Whether the event loop runs something else in this round, after what runs now."""
    return isinstance(loop, PollingEventLoop) and bool(loop._ready)  # type: ignore[attr-defined]


class PollingEventLoop(asyncio.SelectorEventLoop):
    """An event loop whose selector `Polling` can ask. It has `add_reader` on all systems.

    `patience_s`: how long it polls for an expected event; 0 is off.
    """

    def __init__(self) -> None:
        self.selector = _PollingSelector()
        self.patience_s = 0.0
        super().__init__(self.selector)

    def expect_soon(self) -> None:
        """Poll for the next event before the event loop sleeps."""
        self.selector.poll_until_s = monotonic() + self.patience_s
