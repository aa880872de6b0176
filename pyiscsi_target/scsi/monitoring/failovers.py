"""Detect failovers: the host that uses a disk loses access to it, and another host takes over.

The host that uses a disk is its last writer, or else the one that has reserved it since. It loses
access when it loses its reservation or its registration. The takeover is complete in two cases:

- Another host holds the reservation, and no third one may write.
- Another host writes. If several may, as with nodes that fence each other, only that tells which.

A failover lasts from the old host's last sign of life, or its release, to the last reservation
change, so that idle time does not count. The time without writes is recorded separately.

Only a reservation change starts a failover. Hosts that merely alternate writes, as with a cluster
file system, do not cause one. Neither does a cluster that starts after all of its nodes were off,
or a cluster validation, which passes a reservation around quickly without writing.
"""

import logging
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, replace
from enum import IntEnum, StrEnum
from typing import Any

from ...log import log_event
from ..reservations import State
from ..transport_ids import device_name

KEPT = 20  # the number of past failovers to keep
STEPS_MAX = 20  # per failover; hosts may keep contending for a disk without writing to it
BUSY_S = 2.0  # a disk was busy if it was written this shortly before the failover
RESUMES_S = 60.0  # after the takeover; a later first write shows that the disk has become idle
RELEASED_S = 300.0  # a disk that stays released for longer has been taken offline, not moved
HELD_S = 30.0  # a new holder that has not written counts as using the disk after this time

_log = logging.getLogger(__name__)


class StepType(StrEnum):
    """The kinds of event in a failover."""

    LAST_WRITE = "last_write"  # by the old host
    DISCONNECTED = "disconnected"  # the old host's last session closed, for any reason
    RELEASED = "released"  # the old host gave up its reservation or registration
    PREEMPTED = "preempted"  # another host removed the reservation or registration
    RESERVED = "reserved"
    FIRST_WRITE = "first_write"  # by the new host


@dataclass(frozen=True, slots=True)
class Step:
    """An action of an initiator. `time_s` is Unix time."""

    time_s: float
    type: StepType
    initiator: str


@dataclass(frozen=True, slots=True)
class Failover:
    """The move of a disk from one host to another."""

    old: str
    new: str | None
    """None until the takeover is complete."""
    steps: tuple[Step, ...]
    """If the old host has not written, they include neither a last nor a first write."""
    began_s: float | None = None
    """The Unix time of the old host's last sign of life. Earlier releases did not record it."""

    @property
    def takeover(self) -> Step:
        """The last step before the first write, which may be added later."""
        if self.steps[-1].type is StepType.FIRST_WRITE:
            return self.steps[-2]
        return self.steps[-1]

    @property
    def duration_s(self) -> float | None:
        """The time between the old host's last sign of life and the takeover."""
        if self.new is None or self.began_s is None:
            return None
        return round(max(0.0, self.takeover.time_s - self.began_s), 3)

    @property
    def gap_s(self) -> float | None:
        """The time between the old host's last write and the new host's first write."""
        first, last = self.steps[0], self.steps[-1]
        if last.type is not StepType.FIRST_WRITE:
            return None
        return round(last.time_s - first.time_s, 3)

    def was_busy(self, now_s: float) -> bool:
        """Return whether the failover has interrupted writes, so that `gap_s` is not idle time."""
        first, last = self.steps[0], self.steps[-1]
        if self.began_s is None:
            return True
        if first.type is not StepType.LAST_WRITE or self.began_s - first.time_s > BUSY_S:
            return False
        if self.new is None:
            return True
        resumed_s = last.time_s if last.type is StepType.FIRST_WRITE else now_s
        return resumed_s - self.takeover.time_s <= RESUMES_S


class FailoverWatch:
    """Detects and logs the failovers of one disk.

    - `last_write_s`: the time of the most recent write, updated by every write
    - `past`: the most recent completed failovers, newest last
    - `user`: the host that uses the disk, or None if no host has since the cluster was off
    """

    __slots__ = (
        "_awaits_write",
        "_began_s",
        "_counts_from_s",
        "_disk",
        "_steps",
        "_writer",
        "last_write_s",
        "past",
        "user",
    )

    def __init__(self, disk: str) -> None:
        self._disk = disk
        self.last_write_s = 0.0
        self.past: deque[Failover] = deque(maxlen=KEPT)
        self.user: str | None = None
        self._counts_from_s = 0.0  # if the user loses the disk earlier, that is no failover
        self._writer: str | None = None  # the host that wrote last, unless it has lost the disk
        self._steps: list[Step] = []  # some may be older than the last write
        self._began_s = 0.0  # the user's last sign of life before the first of those steps
        self._awaits_write = False  # the newest past failover lacks only its first write

    def reset(self) -> None:
        """Forget who uses the disk, so that its next user does not count as taking it over."""
        self.user = None
        self._steps = []
        self._awaits_write = False

    def wrote(self, host: str, time_s: float) -> None:
        """Record the first write of a host after another's, or after a reservation change."""
        if self._steps:
            self._drop_outdated_steps(time_s)
        if host != self.user and _has_lost(self._steps):
            self._complete(host)
        if self._awaits_write and host == self.user:
            failover = self.past[-1]
            first_write = Step(time_s, StepType.FIRST_WRITE, host)
            self.past[-1] = replace(failover, steps=(*failover.steps, first_write))
            self._log_newest("failover")
        self.user = self._writer = host
        self._counts_from_s = 0.0
        self._steps = []
        self._awaits_write = False

    def disconnected(self, host: str, time_s: float, silent_s: float) -> None:
        """Record that a host's last session closed, unless it has already lost the disk."""
        self._drop_outdated_steps(time_s)
        if host == self.user and not self._steps and time_s >= self._counts_from_s:
            self._add(Step(time_s, StepType.DISCONNECTED, host), silent_s)

    def connected(self, host: str, state: State) -> None:
        """Record a host's new session. If it still owns the disk, there was no failover."""
        if self.user is None and host == _holder(state):
            self.user = host
            self._counts_from_s = 0.0
        if host == self.user and not _has_lost(self._steps):
            self._steps = []

    def reservations_changed(
        self, before: State, after: State, by: str, time_s: float, silent_s: float
    ) -> None:
        """Record a change made by initiator `by`. The `user` has been silent for `silent_s`."""
        self._drop_outdated_steps(time_s)
        user, holder = self.user, _holder(after)
        is_unreserved = before.reservation is None and not _has_lost(self._steps)
        if user is None or is_unreserved or time_s < self._counts_from_s:
            if holder != _holder(before):
                self._assign(holder, time_s)
            return
        had, has = _rights(before, user), _rights(after, user)
        if has < had and by == user:
            self._add(Step(time_s, StepType.RELEASED, by), 0.0)
        elif has < had:
            self._add(Step(time_s, StepType.PREEMPTED, by), silent_s)
        elif has > had and has is _Rights.RESERVED:
            self._steps = []  # the user has regained the disk
        elif _has_lost(self._steps) and holder not in (None, _holder(before)):
            self._add(Step(time_s, StepType.RESERVED, by), silent_s)
        if _has_lost(self._steps) and by == holder and _writers(after) - {user} == {by}:
            self._complete(by)

    def current(self, state: State, connected: Iterable[str]) -> Failover | None:
        """Return the failover in progress, whose new host is not known yet, or None.

        A failover also starts when the holder has disconnected. It needs another host that is
        registered and `connected`, so shutting down a whole cluster is not one.
        """
        holder = _holder(state)
        steps = [step for step in self._steps if step.time_s >= self.last_write_s]
        if not steps or holder is None:
            return None
        if holder == self.user:
            has_left = steps[-1].type is StepType.DISCONNECTED
        else:
            has_left = _has_lost(steps)
        others = {device_name(port) for port, _ in state.registrations} - {self.user}
        if not has_left or others.isdisjoint(connected):
            return None
        return self._failover(None, steps)

    def _assign(self, holder: str | None, time_s: float) -> None:
        """Make the holder of a reservation the user, without a failover."""
        self.reset()
        self.user = holder
        self._counts_from_s = 0.0 if holder == self._writer else time_s + HELD_S

    def _add(self, step: Step, silent_s: float) -> None:
        if not self._steps:
            self._began_s = step.time_s - silent_s
        elif (self._steps[-1].type, self._steps[-1].initiator) == (step.type, step.initiator):
            return  # first the reservation, then the registration
        del self._steps[STEPS_MAX - 1 :]
        self._steps.append(step)

    def _drop_outdated_steps(self, now_s: float) -> None:
        """Drop the steps after which the user has written, and a release that was not a move."""
        steps = [step for step in self._steps if step.time_s >= self.last_write_s]
        if steps and len(steps) < len(self._steps):
            self._began_s = steps[0].time_s
        if steps and steps[-1].type is StepType.RELEASED and now_s - steps[-1].time_s > RELEASED_S:
            steps = []
        self._steps = steps

    def _failover(self, new: str | None, steps: list[Step]) -> Failover:
        assert self.user is not None
        if self._writer != self.user:
            return Failover(self.user, new, tuple(steps), self._began_s)
        last_write = Step(self.last_write_s, StepType.LAST_WRITE, self.user)
        began_s = max(self._began_s, self.last_write_s)
        return Failover(self.user, new, (last_write, *steps), began_s)

    def _complete(self, new: str) -> None:
        self.past.append(self._failover(new, self._steps))
        self._awaits_write = self._writer == self.user
        if not self._awaits_write:
            self._counts_from_s = self.past[-1].takeover.time_s + HELD_S
        self.user = new
        self._writer = None
        self._steps = []
        self._log_newest("takeover")

    def _log_newest(self, event: str) -> None:
        failover = self.past[-1]
        hosts: dict[str, Any] = {"from": failover.old, "to": failover.new}
        log_event(
            _log,
            logging.INFO,
            event,
            disk=self._disk,
            **hosts,
            gap_s=failover.gap_s,
            duration_s=failover.duration_s,
        )


def _has_lost(steps: list[Step]) -> bool:
    return any(step.type in (StepType.RELEASED, StepType.PREEMPTED) for step in steps)


class _Rights(IntEnum):
    """A host's level of access to a disk."""

    NOTHING = 0
    REGISTERED = 1
    RESERVED = 2


def _rights(state: State, host: str) -> _Rights:
    """Return the highest level of access among the host's ports."""
    own = [nexus for nexus in state.registrations if device_name(nexus[0]) == host]
    if any(state.is_holder(nexus) for nexus in own):
        return _Rights.RESERVED
    return _Rights.REGISTERED if own else _Rights.NOTHING


def _holder(state: State) -> str | None:
    """Return the host that holds the reservation, or None if there is no single holder."""
    if state.reservation is None or state.reservation.holder is None:
        return None
    return device_name(state.reservation.holder[0])


def _writers(state: State) -> set[str]:
    """Return the registered hosts that may write."""
    may_write = filter(state.has_full_access, state.registrations)
    return {device_name(port) for port, _ in may_write}
