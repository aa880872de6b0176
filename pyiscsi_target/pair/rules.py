"""Decides when a standby takes over and where it redirects initiators. No I/O, no clock.

- An owner that responds keeps the disks. It is replaced after missing two polls over at least two
  seconds. Only the local clock is used, and time during which the cluster was unresponsive does not
  count.
- A server that stops cleanly leaves the disks to whichever gateway comes first. One that hands them
  over designates its successor, and others wait a while for that successor.
- An initiator is redirected only if the active gateway has responded to a poll sent after the
  initiator arrived. Otherwise it waits, because the standby will soon either take over or get a
  response.
- An initiator that arrives at the standby may be unable to reach the active gateway: it was already
  redirected, or its session there is unresponsive. If no initiator reaches the active gateway, that
  gateway must hand over. If others do, it keeps the disks, because two groups of initiators would
  otherwise cause repeated failovers. An initiator that returns immediately is merely logging in on
  another path.
- A standby does not take over if its config could map a LUN to a different disk. Only the server
  that last had the disks may return with a changed config.
"""

from dataclasses import dataclass, field

from ..state.owned_object import Owner
from .digests import Difference
from .messages import Answer

POLL_INTERVAL_S = 0.5  # between polls
MAX_MISSED_POLLS, SILENCE_S = 2, 2.0  # missed polls and seconds of silence before a takeover
HAND_OVER_S = 10.0  # how long to wait for a designated successor
# If a redirected initiator returns within this time, it may not have reached the active server.
RETURN_S = 60.0
# A redirected login should show up in the active server's poll response within this time.
LOGIN_S = 2.0


@dataclass(frozen=True, slots=True)
class PollResult:
    """The result of one poll."""

    asked_s: float  # when the poll was sent
    owner: Owner | None
    answer: Answer | None = None  # None if the owner did not respond within `waited_s`
    waited_s: float = 1.0
    # How this gateway's config differs from that of the active or last active server.
    differs: Difference | None = None


@dataclass(slots=True)
class _Redirects:
    """The times at which one initiator was redirected, grouped into bursts of logins.

    A burst is the logins on all of its paths. `since_s` is the start of the latest burst, and
    `last_s` its latest redirect. `first_s` is the start of the previous burst, after which the
    initiator should have reached the active server.
    """

    first_s: float
    since_s: float
    last_s: float

    def again(self, now_s: float) -> None:
        if now_s - self.since_s > LOGIN_S:
            self.first_s, self.since_s = self.since_s, now_s
        self.last_s = now_s


@dataclass(slots=True)
class Standby:
    """The takeover state of the standby `name`."""

    name: str
    last: PollResult | None = None  # None while the cluster is not responding
    differs: Difference | None = None  # the config difference that the last poll found
    is_forced: bool = False  # take over even if the configs differ
    _missed: int = 0
    _silence_s: float = 0.0
    _named_s: float | None = None  # when a designated successor was first seen
    _redirected: dict[str, _Redirects] = field(default_factory=dict)  # by initiator name

    def takes_over(self, found: PollResult) -> bool:
        """Record the result of a poll, and return whether to take over now."""
        self.last, self.differs = found, found.differs
        if found.answer is not None:
            self._missed, self._silence_s, self._named_s = 0, 0.0, None
            return False
        owner = found.owner
        if owner is None:
            return self._may_serve
        if owner.is_successor:
            if self._named_s is None:
                self._named_s = found.asked_s
            is_late = found.asked_s - self._named_s >= HAND_OVER_S
            return owner.name == self.name or (is_late and self._may_serve)
        self._missed += 1
        self._silence_s += max(POLL_INTERVAL_S, found.waited_s)
        is_gone = self._missed >= MAX_MISSED_POLLS and self._silence_s >= SILENCE_S
        return is_gone and self._may_serve

    @property
    def _may_serve(self) -> bool:
        return self.is_forced or self.differs is None or not self.differs.is_harmful

    def active(self, since_s: float) -> Owner | None:
        """Return the owner to redirect a login to, or None if the login must wait.

        `since_s` is when the login arrived.
        """
        last = self.last
        if last is None or last.answer is None or last.asked_s < since_s:
            return None
        if last.answer.is_leaving:
            return None
        return last.owner

    def redirect(self, name: str, now_s: float) -> bool:
        """Record a redirect, and return whether the active server should hand over."""
        all_sent = self._redirected
        for old in [
            initiator for initiator, sent in all_sent.items() if now_s - sent.last_s > RETURN_S
        ]:
            del all_sent[old]
        sent = all_sent.setdefault(name, _Redirects(now_s, now_s, now_s))
        sent.again(now_s)
        answer = self.last.answer if self.last is not None else None
        if answer is None or answer.sessions or not self._may_serve:
            return False
        return name in answer.silent or self._is_lost(name, now_s)

    def _is_lost(self, name: str, now_s: float) -> bool:
        """Return whether the initiator has had time to reach the active server, but has not."""
        first_s = self._redirected[name].first_s
        if self.last is None or self.last.answer is None or now_s - first_s <= LOGIN_S:
            return False
        reached_s = self.last.answer.reached.get(name)
        return reached_s is None or self.last.asked_s - reached_s < first_s

    def cut_off(self, now_s: float) -> list[str]:
        """Return the initiators that were redirected but did not reach the active server."""
        recent = [
            name for name, sent in self._redirected.items() if now_s - sent.last_s <= RETURN_S
        ]
        return sorted(name for name in recent if self._is_lost(name, now_s))
