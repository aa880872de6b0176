"""Detect failovers: the last writer loses access to a disk, and another host starts writing.

A host loses access when it loses its reservation or its registration, so there are two cases:

- Another host preempts the reservation, or reserves the disk after a release.
- Another host that already holds the reservation removes the registration. Nodes that fence each
  other do this.

Only a reservation change starts a failover. Hosts that merely alternate writes, as with a cluster
file system, do not cause one.
"""

from collections import deque
from collections.abc import Collection
from dataclasses import dataclass
from enum import IntEnum, StrEnum

from ..reservations import State
from ..transport_ids import device_name

KEPT = 20  # the number of past failovers to keep
STEPS_MAX = 20  # per failover; hosts may keep contending for a disk without writing to it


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
    """The move of a disk from one host to another. It is complete after a `FIRST_WRITE` step.

    `new` is None until the new host is known.
    """

    old: str
    new: str | None
    steps: tuple[Step, ...]

    @property
    def gap_s(self) -> float | None:
        """The time between the old host's last write and the new host's first write."""
        first, last = self.steps[0], self.steps[-1]
        if last.type is not StepType.FIRST_WRITE:
            return None
        return round(last.time_s - first.time_s, 3)


class FailoverWatch:
    """Detects the failovers of one disk.

    - `last_write_s`: the time of the most recent write, updated by every write
    - `past`: the most recent completed failovers, newest last
    """

    __slots__ = ("_steps", "_writer", "last_write_s", "past")

    def __init__(self) -> None:
        self.last_write_s = 0.0
        self.past: deque[Failover] = deque(maxlen=KEPT)
        self._writer: str | None = None  # the host that wrote last
        self._steps: list[Step] = []  # some may be older than the last write

    def wrote(self, host: str, time_s: float) -> Failover | None:
        """Record that the writing host has changed. Return the failover this completes, if any."""
        steps = self._steps_since_last_write()
        old, self._writer = self._writer, host
        self._steps = []
        if old is None or old == host or not _has_lost(steps):
            return None
        last = Step(self.last_write_s, StepType.LAST_WRITE, old)
        failover = Failover(old, host, (last, *steps, Step(time_s, StepType.FIRST_WRITE, host)))
        self.past.append(failover)
        return failover

    def disconnected(self, host: str, time_s: float) -> None:
        """Record that a host's last session closed, unless it has already lost the disk."""
        if host == self._writer and not self._steps_since_last_write():
            self._steps = [Step(time_s, StepType.DISCONNECTED, host)]

    def connected(self, host: str) -> None:
        """Record a host's new session. If it still owns the disk, there was no failover."""
        if host == self._writer and not _has_lost(self._steps):
            self._steps = []

    def reservations_changed(self, before: State, after: State, by: str, time_s: float) -> None:
        """Record how a reservation change made by initiator `by` affects the last writer."""
        if self._writer is None:
            return
        had, has = _rights(before, self._writer), _rights(after, self._writer)
        steps = self._steps_since_last_write()
        if has < had:
            type = StepType.RELEASED if by == self._writer else StepType.PREEMPTED
            if not steps or (steps[-1].type, steps[-1].initiator) != (type, by):
                steps.append(Step(time_s, type, by))  # first the reservation, then the registration
        elif has > had and has is _Rights.RESERVED:
            steps.clear()  # the writer has regained the disk
        elif _has_lost(steps) and _holder(after) not in (None, _holder(before)):
            steps.append(Step(time_s, StepType.RESERVED, by))
        self._steps = steps[:STEPS_MAX]

    def current(self, state: State, connected: Collection[str]) -> Failover | None:
        """Return the failover in progress, whose new host has not written yet, or None.

        A failover also starts when the holder is no longer `connected`. It needs another host that
        is registered and connected, so shutting down a whole cluster is not one. If several other
        hosts may write, the new host is not yet known.
        """
        old, holder, steps = self._writer, _holder(state), self._steps_since_last_write()
        if old is None or holder is None:
            return None
        hosts = {device_name(port) for port, _ in state.registrations}
        has_left = _has_lost(steps) if holder != old else old not in connected
        if not has_left or not any(host != old and host in connected for host in hosts):
            return None
        may_write = filter(state.has_full_access, state.registrations)
        others = {device_name(port) for port, _ in may_write} - {old}
        last = Step(self.last_write_s, StepType.LAST_WRITE, old)
        return Failover(old, holder if others == {holder} else None, (last, *steps))

    def _steps_since_last_write(self) -> list[Step]:
        return [step for step in self._steps if step.time_s >= self.last_write_s]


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
