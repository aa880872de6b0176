"""Batched submission: stores queue the requests of one wake-up, and start them together."""

import asyncio
from collections.abc import Callable

_starters: dict[asyncio.AbstractEventLoop, list[Callable[[], None]]] = {}


def start_later(loop: asyncio.AbstractEventLoop, start: Callable[[], None]) -> None:
    """Call `start` in the next `start_submitted`, or else in the next iteration of the loop."""
    if loop in _starters:
        _starters[loop].append(start)
    else:
        _starters[loop] = [start]
        loop.call_soon(start_submitted)


def start_submitted() -> None:
    """Start the requests that `submit_read` and `submit_write` have queued, in all stores.

    Calling this after a batch of commands is optional, but saves an iteration of the event loop.
    """
    if _starters:
        for start in _starters.pop(asyncio.get_running_loop(), ()):
            start()
