"""Detect failovers: the host that uses a disk loses access to it, and another host takes over.

The host that uses a disk is its last writer, or else the one that has reserved it since. It loses
access when it loses its reservation or its registration. The takeover is complete in two cases:

- Another host holds the reservation, and no third one may write.
- Another host writes. If several hosts may write, as with nodes that fence each other, only a
  write shows which of them has taken over.

A failover lasts from when the old host stopped using the disk (`owner_activity`) to the last
reservation change, so that idle time does not count. The time without writes is recorded too.

Only a reservation change starts a failover. Hosts that merely alternate writes, as with a cluster
file system, do not cause one. Neither does a cluster that starts after all of its nodes were off,
or a cluster validation, which passes a reservation around quickly without writing. A
validation keeps its connections and replies to pings, so a holder that does not has failed, however
new it was.

A failover can span a restart of the server, which then hides its time. The history saves only who
was using the disk (`last_user`), and passes that to `resume` at the next start.
"""

import logging
import time
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from enum import Enum, IntEnum, StrEnum, auto
from math import inf
from typing import Any, NamedTuple

from ...log import log_event
from ..reservations import State
from ..transport_ids import device_name
from .owner_activity import OwnerActivity, SessionTimes, Stop

KEPT = 20  # the number of past failovers to keep
# Limits the steps of one failover, because hosts may keep contending for a disk without writing.
STEPS_MAX = 20
# If the first write comes more than this long after the takeover, the disk has become idle.
RESUMES_S = 60.0
RELEASED_S = 300.0  # a disk that stays released for longer has been taken offline, not moved
HELD_S = 30.0  # a new holder that has not written counts as using the disk after this time
# Hosts that kept running log in again this soon after a restart or a lost connection.
RECONNECT_S = 60.0
UNSEEN = "unseen"  # the action of the step that stands for those before a restart
# These actions take a disk from its user without giving it to another host.
_RELEASING = (UNSEEN, "purge", "clear")

_log = logging.getLogger(__name__)


class StepType(StrEnum):
    """The kinds of event in a failover."""

    LAST_WRITE = "last_write"  # by the old host
    DISCONNECTED = "disconnected"  # the old host's last session closed, for any reason
    RELEASED = "released"  # the old host gave up its reservation or registration
    PREEMPTED = "preempted"  # another host removed the reservation or registration
    RESERVED = "reserved"
    FIRST_WRITE = "first_write"  # by the new host


class LastUser(NamedTuple):
    """The host that was using a disk when the server stopped."""

    host: str
    has_lost_disk: bool
    has_released: bool = False  # whether it gave up the disk voluntarily


@dataclass(frozen=True, slots=True)
class Step:
    """An action of an initiator. `time_s` is Unix time."""

    time_s: float
    type: StepType
    initiator: str
    action: str | None = field(default=None, compare=False)
    """The `action` of the reservation change, as in the log. Earlier releases did not record it."""


@dataclass(frozen=True, slots=True)
class Failover:
    """The move of a disk from one host to another."""

    old: str
    new: str | None
    """None until the takeover is complete."""
    steps: tuple[Step, ...]
    """The events, in order. LAST_WRITE and FIRST_WRITE are omitted if the old host never wrote."""
    began_s: float | None = None
    """The Unix time at which the old host stopped, or None if that was not recorded."""
    is_estimate: bool = False
    """Whether `began_s` is estimated, from when the old host's sessions fell silent."""
    interrupts_writes: bool = True
    """Whether the old host was writing continuously until it stopped."""
    is_time_unknown: bool = False
    """Whether a restart of the server has hidden when the failover began or ended."""

    @property
    def takeover(self) -> Step:
        """The step at which the new host took over: the last one, not counting its first write."""
        if self.steps[-1].type is StepType.FIRST_WRITE:
            return self.steps[-2]
        return self.steps[-1]

    @property
    def duration_s(self) -> float | None:
        """The time between the old host's stop and the takeover."""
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

    @property
    def is_move(self) -> bool:
        """Whether the old host gave up the disk before anyone preempted it."""
        for step in self.steps:
            if step.type in (StepType.RELEASED, StepType.PREEMPTED):
                return step.type is StepType.RELEASED
        return False

    def awaits_write(self, now_s: float) -> bool:
        """Return whether only the new host's first write is missing to measure the failover."""
        return self.gap_s is None and self.was_busy(now_s) and not self.is_time_unknown

    def was_busy(self, now_s: float) -> bool:
        """Return whether the failover has interrupted writes, so that `gap_s` is not idle time."""
        if not self.interrupts_writes:
            return False
        if self.began_s is None or self.new is None or self.is_time_unknown:
            return True
        last = self.steps[-1]
        resumed_s = last.time_s if last.type is StepType.FIRST_WRITE else now_s
        return resumed_s - self.takeover.time_s <= RESUMES_S


class _Phase(Enum):
    """What the `user` of a disk is doing. Any write leads to IN_USE, with the writer as the user.

    UNUSED        -> NEW           a host reserves the disk
    UNUSED        -> IN_USE        the holder logs in, or the last writer reserves the disk
    NEW           -> IN_USE        `HELD_S` has passed
    NEW, IN_USE   -> DISCONNECTED  the user's last session closes, or the server restarts
    IN_USE        -> LOST          the user releases the disk, or is preempted
    DISCONNECTED  -> IN_USE        the user logs in
    DISCONNECTED  -> LOST          the user is preempted
    LOST          -> IN_USE        the user reserves the disk again
    LOST          -> IN_USE, NEW   another host takes over; NEW if the user had not written
    LOST          -> UNUSED        the disk stays released for `RELEASED_S`
    """

    UNUSED = auto()  # there is no user
    NEW = auto()  # the user has just obtained the disk, so losing it again is no failover
    IN_USE = auto()
    DISCONNECTED = auto()  # the user has no session, but keeps its reservation or registration
    LOST = auto()


_IN_USE = _Phase.IN_USE  # looking up an enum member is slow


class FailoverWatch:
    """Detects and logs the failovers of one disk.

    It measures in monotonic time, because the wall clock can jump, and reports in Unix time.

    - `last_write_s`: the time of the most recent write, updated by every write
    - `past`: the most recent completed failovers, newest last
    - `user`: the host that uses the disk, or None if it is unused, as after the cluster was off
    """

    __slots__ = (
        "_activity",
        "_awaits_write",
        "_disk",
        "_expects_until_s",
        "_offset_s",
        "_pending",
        "_phase",
        "_resumed_s",
        "_since_s",
        "_suspected",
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
        self._phase = _Phase.UNUSED
        self._since_s = 0.0  # when the user obtained the disk
        # The unfinished failover, which exists in the phases DISCONNECTED and LOST.
        self._pending: Failover | None = None
        self._activity = OwnerActivity()
        self._writer: str | None = None  # the host that wrote last, unless it has lost the disk
        self._awaits_write = False  # the latest failover still needs its FIRST_WRITE step
        self._offset_s = 0.0  # Unix time minus monotonic time, at the newest failover's takeover
        # The preemption of a NEW user. It becomes a failover if that host turns out to have failed.
        self._suspected: Failover | None = None
        self._resumed_s = -inf  # when `resume` took over the user from the previous server
        self._expects_until_s = -inf

    def reset(self) -> None:
        """Forget who uses the disk, so that its next user does not count as taking it over."""
        self.user = None
        self._phase = _Phase.UNUSED
        self._pending = None
        self._suspected = None
        self._awaits_write = False

    def last_user(self, state: State, now_s: float) -> LastUser | None:
        """Return what `resume` needs after a restart, or None if the disk cannot fail over."""
        self._advance(now_s)
        if self._pending is not None:
            return LastUser(self._pending.old, self._phase is _Phase.LOST, self._pending.is_move)
        holder = _holder(state)
        return LastUser(holder, False) if self.user and holder else None

    def resume(self, last: LastUser, state: State, time_s: float, *, after_crash: bool) -> None:
        """Continue from the `last_user` of the previous server."""
        holder, rights = _holder(state), _rights(state, last.host)
        # A crash can leave a preemption unsaved. After a clean stop, the operator removed the host.
        is_fenced = after_crash and rights is _Rights.NOTHING and holder is not None
        is_lost = is_fenced or (last.has_lost_disk and rights is not _Rights.RESERVED)
        if not is_lost and (rights is _Rights.NOTHING or state.reservation is None):
            return
        self._give_to(last.host, time_s, is_proven=True)
        self._pending = Failover(last.host, None, (), is_time_unknown=True)
        self._phase = _Phase.LOST if is_lost else _Phase.DISCONNECTED
        self._resumed_s = time_s
        self._expects_until_s = time_s + RECONNECT_S
        if is_lost:
            step_type = StepType.RELEASED if last.has_released else StepType.DISCONNECTED
            self._add(Step(time_s, step_type, last.host, UNSEEN))
            if holder is not None and _writers(state) - {last.host} == {holder}:
                self._complete(holder)

    def expects(self, host: str, now_s: float) -> bool:
        """Return whether a host that finds no other one connected continues a running cluster.

        It does if the server has just restarted, if a survivor has just lost its connection, or if
        it has taken over and not written yet.
        """
        if self._awaits_write and host == self.user:
            return True
        return now_s < self._expects_until_s

    def sample_writes(self) -> None:
        """Pass the time of the most recent write on to the `OwnerActivity`.

        This is called every second, so that a write only has to set `last_write_s`.
        """
        self._activity.writes.add(self.last_write_s)

    def wrote(self, host: str, time_s: float) -> None:
        """Record a host's first write since another host wrote or the reservations changed."""
        if self._phase is not _IN_USE or self._writer is None:
            self._start_writing(host, time_s)
        self.user = self._writer = host

    def _start_writing(self, host: str, time_s: float) -> None:
        self._advance(time_s)
        if self._phase is _Phase.LOST and host != self.user:
            self._complete(host)
        if self._awaits_write and host == self.user:
            failover = self.past[-1]
            first_write = Step(time_s + self._offset_s, StepType.FIRST_WRITE, host)
            self.past[-1] = replace(failover, steps=(*failover.steps, first_write))
            self._log_newest("failover", first_write.time_s)
        self._awaits_write = False
        self._activity.writes.add(time_s)
        self._continue()

    def checked(self, host: str, session: SessionTimes, time_s: float, *, reserves: bool) -> None:
        """Record a successful PERSISTENT RESERVE command, after any change that it has made."""
        if host == self.user and self._phase is not _Phase.LOST:
            self.sample_writes()
            self._activity.checked(session, time_s, reserves=reserves)

    def connected(self, host: str, state: State, time_s: float) -> None:
        """Record a host's new session. If the host still owns the disk, no failover has begun."""
        self._expects_until_s = -inf
        if self._phase is _Phase.UNUSED and host == _holder(state):
            self._give_to(host, time_s, is_proven=True)
        elif self._phase is _Phase.DISCONNECTED and host == self.user:
            self._continue()

    def disconnected(
        self, host: str, session: SessionTimes, time_s: float, *, was_last: bool
    ) -> None:
        """Record that one of a host's sessions has closed."""
        if was_last:
            self.confirm_failure(host, session)
        if host != self.user:
            return
        self._advance(time_s)
        self.sample_writes()
        self._activity.closed(session)
        if was_last and self._phase in (_Phase.NEW, _Phase.IN_USE):
            self._begin(self._activity.failure(()))
            self._add(Step(time_s, StepType.DISCONNECTED, host))
            self._phase = _Phase.DISCONNECTED

    def dropped(self, host: str, time_s: float) -> None:
        """Record that a host's last session has closed without a logout, so that it may return."""
        if host != self.user:
            self._expects_until_s = time_s + RECONNECT_S

    @property
    def suspect(self) -> str | None:
        """The new holder that was preempted, and has either failed or only passed the disk on."""
        return None if self._suspected is None else self._suspected.old

    def confirm_failure(self, host: str, session: SessionTimes) -> None:
        """Record that a host has disconnected, or no longer replies to pings.

        If it is the `suspect`, and has not outlived the takeover for long, that was a failover.
        """
        suspected = self._suspected
        if suspected is None or host != suspected.old:
            return
        self._suspected = None
        if session.heard_s - suspected.takeover.time_s < HELD_S:
            self._record(suspected)

    def reservations_changed(
        self,
        before: State,
        after: State,
        by: str,
        time_s: float,
        sessions: list[SessionTimes],
        action: str | None = None,
    ) -> None:
        """Record a reservation change by the initiator `by`.

        `sessions` are the open sessions of the host that uses the disk.
        """
        self._advance(time_s)
        user, holder = self.user, _holder(after)
        is_unreserved = before.reservation is None and self._phase is not _Phase.LOST
        if user is None or is_unreserved or self._phase is _Phase.NEW:
            if holder == _holder(before):
                return
            suspected = None
            if user is not None and by == holder and not is_unreserved:
                # The sessions of a host that has lost power stay open for a while.
                stop = self._activity.failure(sessions)
                steps = (Step(time_s, StepType.PREEMPTED, by, action),)
                suspected = Failover(
                    user, by, steps, stop.time_s, stop.is_estimate, interrupts_writes=False
                )
            self._give_to(holder, time_s, is_proven=holder == self._writer)
            self._suspected = suspected
            return
        had, has = _rights(before, user), _rights(after, user)
        if has < had:
            self._lose(by, time_s, sessions, action)
        elif has > had and has is _Rights.RESERVED:
            self._continue()  # the user has regained the disk
        elif self._phase is _Phase.LOST and holder not in (None, _holder(before)):
            self._add(Step(time_s, StepType.RESERVED, by, action))
        if self._phase is _Phase.LOST and by == holder and _writers(after) - {user} == {by}:
            self._complete(by)

    def current(self, state: State, connected: Iterable[str]) -> Failover | None:
        """Return the failover in progress, whose new host is not known yet, or None.

        A disconnected holder also counts as a failover in progress. Another host must be registered
        and `connected`, so that shutting down a whole cluster does not count.
        """
        holder = _holder(state)
        if self._pending is None or holder is None:
            return None
        if not any(step.time_s > self._resumed_s for step in self._pending.steps):
            return None  # after a restart, the hosts reconnect in any order
        expected = _Phase.DISCONNECTED if holder == self.user else _Phase.LOST
        others = {device_name(port) for port, _ in state.registrations} - {self.user}
        if self._phase is not expected or others.isdisjoint(connected):
            return None
        return _shifted(self._pending, time.time() - time.monotonic())

    def _advance(self, now_s: float) -> None:
        """Change the phase if it has timed out, after `HELD_S` or `RELEASED_S`."""
        if self._phase is _Phase.NEW and now_s - self._since_s >= HELD_S:
            self._phase = _Phase.IN_USE
        if self._phase is _Phase.LOST and self._pending is not None:
            last = self._pending.steps[-1]
            may_be_offline = last.type is StepType.RELEASED or last.action in _RELEASING
            if may_be_offline and now_s - last.time_s > RELEASED_S:
                self.reset()

    def _give_to(self, host: str | None, time_s: float, *, is_proven: bool) -> None:
        """Make a host the disk's user, or leave the disk unused if `host` is None.

        Unless `is_proven`, the host may only be trying out reservations, so its phase is NEW.
        """
        self.reset()
        if host is None:
            return
        self.user = host
        self._phase = _Phase.IN_USE if is_proven else _Phase.NEW
        self._since_s = time_s
        self._activity.start(time_s)

    def _continue(self) -> None:
        self._phase = _Phase.IN_USE
        self._pending = None

    def _lose(
        self, by: str, time_s: float, sessions: list[SessionTimes], action: str | None
    ) -> None:
        is_release = by == self.user
        if self._phase is _Phase.IN_USE:
            self.sample_writes()
            activity = self._activity
            self._begin(activity.release(time_s) if is_release else activity.failure(sessions))
        step_type = StepType.RELEASED if is_release else StepType.PREEMPTED
        self._add(Step(time_s, step_type, by, action))
        self._phase = _Phase.LOST

    def _begin(self, stop: Stop) -> None:
        assert self.user is not None
        if stop.time_s <= self._resumed_s:  # the host has not used the disk since the restart
            self._pending = Failover(self.user, None, (), is_time_unknown=True)
            return
        steps: tuple[Step, ...] = ()
        if self._writer == self.user:
            steps = (Step(self.last_write_s, StepType.LAST_WRITE, self.user),)
        interrupts_writes = stop.interrupts_writes and bool(steps)
        self._pending = Failover(
            self.user, None, steps, stop.time_s, stop.is_estimate, interrupts_writes
        )

    def _add(self, step: Step) -> None:
        assert self._pending is not None
        steps = self._pending.steps
        if steps and (steps[-1].type, steps[-1].initiator) == (step.type, step.initiator):
            return  # losing the reservation and then the registration counts as one step
        self._pending = replace(self._pending, steps=(*steps[:STEPS_MAX], step))

    def _complete(self, new: str) -> None:
        assert self._pending is not None
        failover = replace(self._pending, new=new)
        was_written = failover.steps[0].type is StepType.LAST_WRITE
        self._give_to(new, failover.takeover.time_s, is_proven=was_written)
        self._awaits_write = was_written and not failover.is_time_unknown
        self._writer = None
        self._record(failover)

    def _record(self, failover: Failover) -> None:
        self._offset_s = time.time() - time.monotonic()
        self.past.append(_shifted(failover, self._offset_s))
        self._log_newest("takeover", self.past[-1].takeover.time_s)

    def _log_newest(self, event: str, now_s: float) -> None:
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
            was_busy=failover.was_busy(now_s),
            is_estimate=failover.is_estimate,
            is_move=failover.is_move,
        )


def _shifted(failover: Failover, offset_s: float) -> Failover:
    """Return a failover with an offset added to its times, to convert them to another clock."""
    steps = tuple(replace(step, time_s=step.time_s + offset_s) for step in failover.steps)
    began_s = None if failover.began_s is None else failover.began_s + offset_s
    return replace(failover, steps=steps, began_s=began_s)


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
