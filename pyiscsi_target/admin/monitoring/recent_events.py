"""A buffer of recent log events, for the `events` command and the web UI."""

import logging
from collections import deque

from ...log import RateLimitFilter, fields_of
from ..control import Json
from ..control.requests import EventsRequest
from ..control.schema import Event

EVENTS_MAX = 500

_logger = logging.getLogger(__package__.partition(".")[0])


class RecentEvents(logging.Handler):
    """Numbers and retains the events that this package logs."""

    def __init__(self) -> None:
        super().__init__()
        self.addFilter(RateLimitFilter())
        self._events: deque[Event] = deque(maxlen=EVENTS_MAX)
        self._count = 0

    def start(self) -> None:
        _logger.addHandler(self)

    def stop(self) -> None:
        _logger.removeHandler(self)

    def emit(self, record: logging.LogRecord) -> None:
        self._count += 1
        self._events.append({"number": self._count, **fields_of(record)})

    def later_than(self, number: int) -> list[Event]:
        """Return the events after the one with this number, oldest first.

        A number that has not been reached yet is from before a restart, and returns all events.
        """
        self.acquire()  # other threads log too
        try:
            missed = self._count - number if number <= self._count else self._count
            return list(self._events)[-missed:] if missed else []
        finally:
            self.release()

    def last(self, count: int) -> list[Event]:
        return self.later_than(max(0, self._count - count))

    async def answer(self, request: EventsRequest) -> Json:
        """Return the events after number `after`. Clients poll this to follow the log."""
        return {"events": self.later_than(request.after)}
