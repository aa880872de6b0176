"""The recent log events, for the `events` command and the web UI.

Events are retained in separate groups, so that strangers, busy initiators and jobs cannot displace
the failovers, alerts and changes. An event that only repeats an earlier one replaces it, with a
`count` and the `first_time`. None of this affects the log itself. The history keeps the events
across restarts, except those that strangers can cause.
"""

import logging
import time
from collections.abc import Hashable, Iterable
from enum import Enum, auto
from itertools import takewhile

from ...iscsi.target.login import NO_TARGET
from ...log import RateLimitFilter, fields_of, is_not_validation, iso_time, log_event, never_raises
from ..control import Json
from ..control.requests import EventsRequest, RecordEventRequest
from ..control.schema import Event

EVENTS_MAX = 500  # in each group
MERGED_S = 3600.0  # how recent an event of an earlier run must be to merge with a repeat
_FIELD_LENGTH = 1000  # the longest text field that the history stores, in characters

_logger = logging.getLogger(__package__.partition(".")[0])


class _Group(Enum):
    ANONYMOUS = auto()  # anyone who can reach a port can cause these
    SESSIONS = auto()  # what logged-in initiators do, where the order of repeats matters
    SERVER = auto()
    FAILOVERS = auto()
    STARTS = auto()  # with the crashes before them, so that a crash loop cannot displace its cause
    JOBS = auto()  # the routine work of jobs, but not their failures


# Events whose group `_group_of` cannot derive from their fields
_GROUPS = {
    "accept_failed": _Group.ANONYMOUS,
    "backup_job_started": _Group.JOBS,
    "backup_job_finished": _Group.JOBS,
    "failover": _Group.FAILOVERS,
    "takeover": _Group.FAILOVERS,
    "ready": _Group.STARTS,
    "unclean_stop": _Group.STARTS,
    "sign_in_error": _Group.ANONYMOUS,
    "reservation_changed": _Group.SESSIONS,
    "registration_left": _Group.SESSIONS,
    "write_cache_changed": _Group.SESSIONS,
    "write_cache_not_saved": _Group.SESSIONS,
    "chap_secret_shown": _Group.SERVER,
    "password_set": _Group.SERVER,
    "signed_in": _Group.SERVER,
}
# The fields that may differ between the repeats of an event.
_VARYING = {"time", "peer", "isid", "tsih", "left_out"}
_VARYING |= {"number", "count", "first_time"}  # a restored event already has these
# Events that are logged at every start, and are of no interest after the next start
_OF_THIS_RUN = {"listening", "web", "metrics", "certificate", "config_warning"}


class RecentEvents(logging.Handler):
    """Numbers and retains the events that this package logs."""

    def __init__(self) -> None:
        super().__init__()
        self.filters = [is_not_validation, RateLimitFilter()]
        self._groups: dict[_Group, dict[Hashable, Event]] = {group: {} for group in _Group}
        self._count = 0
        self.last_restored = 0  # the number of the last event of earlier runs
        self.last_important = 0  # the number of the last event that belongs in the history

    def start(self) -> None:
        _logger.addHandler(self)

    def stop(self) -> None:
        _logger.removeHandler(self)

    @never_raises
    def emit(self, record: logging.LogRecord) -> None:
        self._retain(fields_of(record), self._count + 1)

    def restore(self, events: Iterable[Event]) -> None:
        """Insert the events of earlier runs, with their numbers. Call this before any are read.

        Recent warnings and errors merge with their repeats, because a crash loop logs them anew.
        """
        self.acquire()
        try:
            own, recent = self.later_than(0), iso_time(time.time() - MERGED_S)
            self._groups, self._count = {group: {} for group in _Group}, 0
            for event in events:
                merges = str(event["time"]) > recent and event["event"] != "validation"
                self._retain({**event}, max(_number(event), self._count + 1), merges=merges)
            self.last_restored = self._count
            for event in own:
                self._retain(event, self._count + 1)
        finally:
            self.release()

    def _retain(self, event: Event, number: int, *, merges: bool = True) -> None:
        self._count, name, group = number, event["event"], _group_of(event)
        event.pop("number", None)
        retained = self._groups[group]
        is_failure = group is _Group.SERVER and event["level"] not in ("debug", "info")
        can_repeat = group is _Group.ANONYMOUS or is_failure
        key = _identity(event) if can_repeat and merges else number
        if group is not _Group.ANONYMOUS and name not in _OF_THIS_RUN:
            self.last_important = number
        # A validation's result replaces the event of its start.
        if name == "validation" and merges:
            retained.pop(key := ("validation", event.get("run")), None)
        if (earlier := retained.pop(key, None)) is not None:
            event["count"] = int(earlier.get("count") or 1) + 1
            event["first_time"] = earlier.get("first_time", earlier["time"])
        retained[key] = {"number": number, **event}
        if len(retained) > EVENTS_MAX:
            del retained[next(iter(retained))]

    def important(self) -> Iterable[Event]:
        """Return the events for the history, oldest first. Another thread may iterate over them."""
        events = self.later_than(0)
        return (
            _for_history(event)
            for event in events
            if _group_of(event) is not _Group.ANONYMOUS and event["event"] not in _OF_THIS_RUN
        )

    def later_than(self, number: int) -> list[Event]:
        """Return the events after the one with this number, oldest first.

        A number that has not been reached yet is from before a restart, and returns all events.
        """
        self.acquire()  # other threads log too
        try:
            after = number if number <= self._count else 0
            found: list[Event] = []
            for retained in self._groups.values():
                found += takewhile(
                    lambda event: _number(event) > after, reversed(retained.values())
                )
            return sorted(found, key=_number)
        finally:
            self.release()

    def last(self, count: int) -> list[Event]:
        """Return the newest events, oldest first."""
        found = self.later_than(max(0, self._count - count))
        return found if len(found) >= count else self.later_than(0)[-count:]

    async def answer(self, request: EventsRequest) -> Json:
        """Return the events after number `after`. Clients poll this to follow the log."""
        return {"events": self.later_than(request.after)}

    async def answer_record(self, request: RecordEventRequest) -> Json:
        """Retain an event of another process, and log it unless that process has done so."""
        if request.is_logged:
            fields = {"event_fields": request.fields}
            level = {"levelno": request.level, "levelname": logging.getLevelName(request.level)}
            self.handle(logging.makeLogRecord({"msg": request.event, **level, **fields}))
        else:
            log_event(_logger, request.level, request.event, exc=None, **request.fields)
        return {}


def _group_of(event: Event) -> _Group:
    if (group := _GROUPS.get(str(event["event"]))) is not None:
        return _Group.SERVER if event.get("by") == "operator" else group
    if event.get("origin") == "job" and event["level"] == "info":
        return _Group.JOBS
    if "peer" not in event:
        return _Group.SERVER
    is_logged_in = "isid" in event and event.get("target", NO_TARGET) != NO_TARGET
    return _Group.SESSIONS if is_logged_in else _Group.ANONYMOUS


def _for_history(event: Event) -> Event:
    kept = {
        key: value[:_FIELD_LENGTH] if isinstance(value, str) else value
        for key, value in event.items()
    }
    if event["event"] == "not_told" and "notification" not in event:
        kept.pop("reason", None)  # the output of `on_problem` may contain a secret
    return kept


def _identity(event: Event) -> Hashable:
    """Return what the repeats of an event have in common. A peer's port changes every time."""
    address = str(event.get("peer"))
    if address.startswith("[") or address.count(":") == 1:
        address = address.rpartition(":")[0]
    return address, *(str(item) for item in event.items() if item[0] not in _VARYING)


def _number(event: Event) -> int:
    return int(event["number"] or 0)
