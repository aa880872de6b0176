"""Determine when the host that uses a disk stopped using it, which is when a failover began.

The server sees no failure, only that the owner no longer acts as the owner: it neither writes nor
checks its reservation with a PERSISTENT RESERVE command. Other traffic proves nothing, because the
kernel of a failed node may still send it, and a node that was reset logs in again.

If the owner wrote or checked regularly, it failed within one interval of its last action. Otherwise
that action may be hours old, and the time is estimated from when its sessions fell silent.

A session that is newer than the last action may belong to a node that has rebooted, and is about to
be preempted. It counts once the host has written or reserved, or has kept the disk for `SETTLED_S`.
"""

from collections.abc import Iterable
from copy import copy
from dataclasses import dataclass
from math import inf
from typing import NamedTuple

BUSY_S = 2.0  # the longest pause between the writes of a busy disk
CHECK_S = 5.0  # the longest pause between regular checks; Windows checks every 3 s
# If a host stays alive for this long after its last write, its disk has probably just become idle.
IDLE_S = 60.0
STOPPING_S = 30.0  # the time that a service may take between its last write and a release
# A host that has logged in again and stayed for this long is evidently not being replaced.
SETTLED_S = 30.0


class SessionTimes(NamedTuple):
    """When a session was opened, and when the initiator last sent anything, in monotonic time."""

    opened_s: float
    heard_s: float


class Stop(NamedTuple):
    """When the owner stopped using the disk."""

    time_s: float
    is_estimate: bool
    interrupts_writes: bool


@dataclass(slots=True)
class _Series:
    """The most recent run of events in which no pause was longer than `pause_s`."""

    pause_s: float
    first_s: float = -inf
    last_s: float = -inf

    def add(self, time_s: float) -> None:
        if time_s - self.last_s > self.pause_s:
            self.first_s = time_s
        self.last_s = time_s

    @property
    def length_s(self) -> float:
        return self.last_s - self.first_s

    def is_regular(self, since_s: float) -> bool:
        """Return whether the events span at least `pause_s`, and reach `since_s` or later."""
        return self.last_s >= since_s and self.length_s >= self.pause_s


class OwnerActivity:
    """Tracks when the host that uses a disk writes, checks its reservation and has sessions."""

    __slots__ = ("_all_checks", "_checks", "_closed", "writes")

    def __init__(self) -> None:
        self.writes = _Series(BUSY_S)
        self._checks = _Series(CHECK_S)  # the reservation checks that show the host acting as owner
        # All reservation checks, even those on a new session, which may come from a rebooted node.
        self._all_checks = _Series(CHECK_S)
        # The closed sessions that `failure` may still need, of which there are at most two.
        self._closed: list[SessionTimes] = []

    @property
    def _acted_s(self) -> float:
        return max(self.writes.last_s, self._checks.last_s)

    def start(self, time_s: float) -> None:
        """Record that a host has obtained the disk."""
        self._checks = _Series(CHECK_S, time_s, time_s)
        self._all_checks = copy(self._checks)
        self._closed = []

    def checked(self, session: SessionTimes, time_s: float, *, reserves: bool) -> None:
        """Record a PERSISTENT RESERVE command."""
        checks = self._all_checks
        checks.add(time_s)
        is_new_session = session.opened_s > self._acted_s
        is_uninterrupted = checks.first_s <= self._acted_s
        if reserves or not is_new_session or is_uninterrupted or checks.length_s >= SETTLED_S:
            self._checks = copy(checks)

    def closed(self, session: SessionTimes) -> None:
        """Record the end of a session."""
        sessions = [*self._closed, session]
        self._closed = [
            max(group, key=lambda times: times.heard_s)
            for group in (self._established(sessions), _settled(sessions))
            if group
        ]

    def release(self, time_s: float) -> Stop:
        """Return when and how an owner stopped using the disk, if it releases it at `time_s`."""
        interrupts_writes = self.writes.is_regular(time_s - STOPPING_S)
        return Stop(time_s, is_estimate=False, interrupts_writes=interrupts_writes)

    def failure(self, open_sessions: Iterable[SessionTimes]) -> Stop:
        """Return when and how an owner stopped, after it has disconnected or been preempted."""
        acted_s = self._acted_s
        sessions = [*self._closed, *open_sessions]
        heard_s = _last_heard_s(self._established(sessions), acted_s)
        outlived_s = heard_s - acted_s
        was_busy = self.writes.is_regular(acted_s - BUSY_S) and outlived_s <= IDLE_S
        # If the host fell silent within this time after its last reservation check, it failed at
        # that check. The time grows with the series of checks, because a few checks in a row may
        # be chance, but a long series is a cluster's heartbeat.
        patience_s = max(IDLE_S, self._checks.length_s)
        was_checking = self._checks.is_regular(acted_s - CHECK_S) and outlived_s <= patience_s
        if was_busy or was_checking:
            return Stop(acted_s, is_estimate=False, interrupts_writes=was_busy)
        estimate_s = _last_heard_s(_settled(sessions), heard_s)
        return Stop(estimate_s, is_estimate=True, interrupts_writes=False)

    def _established(self, sessions: list[SessionTimes]) -> list[SessionTimes]:
        """Return the sessions that were opened before the host's last write or check."""
        return [session for session in sessions if session.opened_s <= self._acted_s]


def _settled(sessions: list[SessionTimes]) -> list[SessionTimes]:
    return [session for session in sessions if session.heard_s - session.opened_s >= SETTLED_S]


def _last_heard_s(sessions: list[SessionTimes], at_least_s: float) -> float:
    return max([at_least_s, *(session.heard_s for session in sessions)])
