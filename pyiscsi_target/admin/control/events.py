"""Reports the events of other processes to the server, which lists them with its own."""

import logging
from contextlib import suppress
from pathlib import Path
from queue import Full, Queue
from threading import Thread

from ...log import Field, RateLimitFilter, fields_of
from .client import ask
from .messages import ControlError

WAITING_MAX = 1000  # events; more are dropped while the server is not responding


def report_event(state_dir: Path, event: str, **fields: Field) -> None:
    """Make the server log an event, if it is running. Blocking."""
    with suppress(ControlError):
        ask(state_dir, "record_event", event=event, fields=fields)


class EventForwarder(logging.Handler):
    """Passes the events that this process logs on to the server, without waiting for it."""

    def __init__(self, state_dir: Path) -> None:
        super().__init__()
        self.addFilter(lambda record: hasattr(record, "event_fields"))
        self.addFilter(RateLimitFilter())
        self._state_dir = state_dir
        self._records: Queue[logging.LogRecord] = Queue(WAITING_MAX)
        Thread(target=self._forward, name="events", daemon=True).start()

    def emit(self, record: logging.LogRecord) -> None:
        with suppress(Full):
            self._records.put_nowait(record)

    def _forward(self) -> None:
        while True:
            record = self._records.get()
            fields = fields_of(record)
            event = {"event": fields.pop("event"), "level": record.levelno, "is_logged": True}
            del fields["time"], fields["level"]
            with suppress(ControlError):
                ask(self._state_dir, "record_event", fields=fields, **event)
