"""Notices failovers: the host that wrote last loses a disk, and another host goes on writing.

A host loses the disk with its reservation or with its registration. So these are failovers:

- Another host preempts the reservation, or reserves the disk after a release.
- Another host removes only the registration, because it holds the reservation already. Nodes that
  fence each other do so.

Only changes of reservations begin a failover. So hosts that write by turns cause none, as those of
a cluster file system do.
"""

from collections import deque
from collections.abc import Collection
from dataclasses import dataclass
from enum import IntEnum, StrEnum

from ..reservations import State
from ..transport_ids import device_name

KEPT = 20  # failovers
STEPS_MAX = 20  # of one failover; hosts may quarrel about a disk that nobody writes


class StepType(StrEnum):
    """What happens in a failover."""

    LAST_WRITE = "last_write"  # of the old host
    DISCONNECTED = "disconnected"  # the last session of the old host has ended, for any reason
    RELEASED = "released"  # the old host has given up its reservation or registration
    PREEMPTED = "preempted"  # another host has removed it
    RESERVED = "reserved"
    FIRST_WRITE = "first_write"  # of the new host


@dataclass(frozen=True, slots=True)
class Step:
    """What an initiator did. Times are seconds since 1970."""

    time_s: float
    type: StepType
    initiator: str


@dataclass(frozen=True, slots=True)
class Failover:
    """A disk goes from one host to another. The last step is `FIRST_WRITE` when it is complete.

    `new` is None while it is not known which host takes the disk.
    """

    old: str
    new: str | None
    steps: tuple[Step, ...]

    @property
    def gap_s(self) -> float | None:
        """The time from the last write of the old host to the first one of the new host."""
        first, last = self.steps[0], self.steps[-1]
        if last.type is not StepType.FIRST_WRITE:
            return None
        return round(last.time_s - first.time_s, 3)


class FailoverWatch:
    """Watches one disk.

    - `last_write_s`: when the host wrote that wrote last; each write sets it
    - `past`: the last failovers that are complete, newest last
    """

    __slots__ = ("_steps", "_writer", "last_write_s", "past")

    def __init__(self) -> None:
        self.last_write_s = 0.0
        self.past: deque[Failover] = deque(maxlen=KEPT)
        self._writer: str | None = None  # the host that wrote last
        self._steps: list[Step] = []  # some may be older than the last write

    def wrote(self, host: str, time_s: float) -> Failover | None:
        """Note that another host than before writes. Returns the failover that this completes."""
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
        """Note that the last session of a host has ended. Once it has lost the disk, it may end."""
        if host == self._writer and not self._steps_since_last_write():
            self._steps = [Step(time_s, StepType.DISCONNECTED, host)]

    def connected(self, host: str) -> None:
        """Note a session of a host. If it still has the disk, its absence was no failover."""
        if host == self._writer and not _has_lost(self._steps):
            self._steps = []

    def reservations_changed(self, before: State, after: State, by: str, time_s: float) -> None:
        """Note what a change by the initiator `by` means for the host that wrote last."""
        if self._writer is None:
            return
        had, has = _rights(before, self._writer), _rights(after, self._writer)
        steps = self._steps_since_last_write()
        if has < had:
            type = StepType.RELEASED if by == self._writer else StepType.PREEMPTED
            if not steps or (steps[-1].type, steps[-1].initiator) != (type, by):
                steps.append(Step(time_s, type, by))  # first the reservation, then the registration
        elif has > had and has is _Rights.RESERVED:
            steps.clear()  # it has the disk back
        elif _has_lost(steps) and _holder(after) not in (None, _holder(before)):
            steps.append(Step(time_s, StepType.RESERVED, by))
        self._steps = steps[:STEPS_MAX]

    def current(self, state: State, connected: Collection[str]) -> Failover | None:
        """The failover that is not complete, because its new host has not written yet.

        It begins when the old host is no longer `connected`, if others wait for its reservation.
        If several others may write, any of them may be the new one.
        """
        old, holder, steps = self._writer, _holder(state), self._steps_since_last_write()
        if old is None or holder is None:
            return None
        hosts = {device_name(port) for port, _ in state.registrations}
        is_one = _has_lost(steps) if holder != old else old not in connected and len(hosts) > 1
        if not is_one:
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
    """What a host has of a disk."""

    NOTHING = 0
    REGISTERED = 1
    RESERVED = 2


def _rights(state: State, host: str) -> _Rights:
    """The rights of a host, which may have several ports."""
    own = [nexus for nexus in state.registrations if device_name(nexus[0]) == host]
    if any(state.is_holder(nexus) for nexus in own):
        return _Rights.RESERVED
    return _Rights.REGISTERED if own else _Rights.NOTHING


def _holder(state: State) -> str | None:
    """The only host that holds the reservation."""
    if state.reservation is None or state.reservation.holder is None:
        return None
    return device_name(state.reservation.holder[0])
