"""One gateway of a pair. The standby polls the active gateway, which responds.

They communicate through the Ceph object that the active gateway watches. `rules` makes the
decisions.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from time import monotonic
from typing import Any

from ..config.model import Config
from ..config.values import Endpoint
from ..iscsi.target.events import LoginHeld
from ..log import log_event
from ..server.portal import Peer
from ..state.owned_object import RESPONSE_TIMEOUT_S, ObjectReader, OwnedObject, Owner
from ..state.pools import Cluster, NoPool, PoolObjects
from ..state.store import StateError
from ..storage.schemes import pool_of
from ..util.tasks import periodically
from ..util.threads import run_in_thread
from .digests import Difference, Digests, random_key
from .last_served import LastServed
from .messages import UNKNOWN, Answer, difference, question
from .rules import POLL_INTERVAL_S, RETURN_S, PollResult, Standby

CLUSTER_RETRY_S = 1.0
STANDBY_TIMEOUT_S = 3.0  # the standby counts as present for this long after a poll
# After this long without a response from the cluster, the gateway counts as cut off.
CUT_OFF_S = 2.0
# If the event loop has not run for this long, the gateway stops responding to polls.
STUCK_S = 10.0
ALWAYS, IF_IDLE = "always", "if idle"  # conditions for a requested handover

_REFUSES = "; until then, this gateway takes over only with `move --force`"

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class PairState:
    """This gateway's view of the pair."""

    states: dict[str, str]  # by gateway name: "active", "standby" or "silent"
    portals: dict[str, tuple[Endpoint, ...]]  # by gateway name
    cut_off: tuple[str, ...] = ()  # initiators that cannot reach the active gateway
    differs: Difference | None = None  # how the two gateways' configs differ, if they do


class Gateway:
    """This server's role in the pair. `name` is its entry in [gateways]."""

    # Called on a librados thread when the standby requests the disks. The argument is True if they
    # should be handed over only when no initiator has a session.
    on_hand_over: Callable[[bool], None]

    def __init__(self, config: Config, name: str, cluster: Cluster) -> None:
        self.name = name
        self.other = next(gateway_name for gateway_name in config.gateways if gateway_name != name)
        self.is_active = False
        self.is_leaving = False  # no longer accepting initiators
        self.why_waiting: str | None = None  # set while the cluster is not responding
        self._portals = {
            gateway_name: gateway.portals for gateway_name, gateway in config.gateways.items()
        }
        # Both gateways take the pools in the same order.
        pools = {pool_of(disk.path) for disk in config.disks.values()}
        self._pool_names = sorted(filter(None, pools))
        self._pools = PoolObjects(cluster)
        self._standby = Standby(name)
        # Held logins wait on this event, which is set and then replaced after each poll.
        self._updated = asyncio.Event()
        self._poll_requested = asyncio.Event()  # set when a login is waiting for a poll
        # The handover to request in the next poll: ALWAYS or IF_IDLE.
        self._wants_disks: str | None = None
        # The owner of the disks at the time when `_last_served` was last loaded.
        self._polled: Owner | None = None
        self._last_served: LastServed | None = None
        self.use(config)
        # The following are used while this gateway is active, including by librados threads.
        self._asked_s: float | None = None  # time of the standby's last poll
        self._seen: dict[str, float] = {}  # when each initiator last responded
        self._answer = Answer(0, {})
        self._differs: Difference | None = None
        # The state objects in which `_last_served` has been saved.
        self._remembered: frozenset[OwnedObject] = frozenset()
        self._answered_s = 0.0  # when the cluster last responded
        self._ticked_s = 0.0  # when the event loop last ran

    @property
    def other_portals(self) -> Sequence[Endpoint]:
        return self._portals[self.other]

    def use(self, config: Config) -> None:
        """Set the config that is compared with the other gateway's."""
        self._config = config
        last = self._last_served
        self._digests = Digests.of(config, None if last is None else last.key)

    # As the standby

    async def wait_for_disks(self) -> Owner | None:
        """Wait until this gateway must take over. Return the unresponsive owner, if any."""
        is_standby = False  # whether the "standby" event has been logged
        while True:
            asked_s = monotonic()
            try:
                found = await run_in_thread(partial(self._poll, asked_s))
            except StateError as error:
                self._standby.last, is_standby = None, False
                self._note_cluster(str(error))
                await asyncio.sleep(CLUSTER_RETRY_S)
                continue
            self._note_cluster(None)
            before = self._standby.differs
            takes_over = self._standby.takes_over(found)
            if found.answer is not None and not is_standby:
                is_standby = True
                log_event(_log, logging.INFO, "standby", gateway=self.name, active=self.other)
            if (differs := self._standby.differs) not in (None, before, UNKNOWN):
                self._log_difference(differs)
            self._wake_logins()
            if takes_over:
                owner = found.owner
                return None if owner is None or owner.is_successor else owner
            self._poll_requested.clear()
            if found.waited_s < POLL_INTERVAL_S:
                with suppress(TimeoutError):
                    async with asyncio.timeout(POLL_INTERVAL_S):
                        await self._poll_requested.wait()

    def _poll(self, asked_s: float) -> PollResult:
        """Poll the current owner of the disks. Blocking."""
        shared, owner = self._find_owner()
        if owner is None or owner.is_successor:
            return PollResult(asked_s, owner, None, 0.0, self._differs_from_last(shared, None))
        if owner != self._polled:
            self._compare_with(LastServed.load(shared))
            self._polled = owner
        known, hand_over, self._wants_disks = self._standby.differs, self._wants_disks, None
        asked = question(self.name, self._digests, in_full=known is not None, hand_over=hand_over)
        began_s = monotonic()
        message = shared.ask(owner, asked)
        # A wait beyond the timeout is the cluster's delay, and does not count as the owner's
        # silence.
        waited_s = min(RESPONSE_TIMEOUT_S, monotonic() - began_s)
        if message is None:
            return PollResult(
                asked_s, owner, None, waited_s, self._differs_from_last(shared, owner)
            )
        answer = Answer.decode(message)
        return PollResult(asked_s, owner, answer, waited_s, answer.differs)

    def _find_owner(self) -> tuple[ObjectReader, Owner | None]:
        """Return the first pool's state object that has an owner, and that owner.

        Pools that do not exist are skipped. If no object has an owner, return the first and None.
        """
        first, missing = None, None
        for name in self._pool_names:
            try:
                shared = self._pools.open([name])[name]
            except NoPool as error:
                if error.pool is None:
                    raise
                missing = error
                continue
            if (owner := shared.owner()) is not None:
                return shared, owner
            first = first or shared
        if first is None:
            assert missing is not None
            raise missing
        return first, None

    def _compare_with(self, served: LastServed | None) -> None:
        if served != self._last_served:
            self._last_served = served
            self.use(self._config)

    def _differs_from_last(self, shared: ObjectReader, owner: Owner | None) -> Difference | None:
        """Compare this config with the one that the other gateway last served.

        `owner` is the unresponsive owner, or None if the disks have no owner.
        """
        self._compare_with(last := LastServed.load(shared))
        known, is_own = self._standby.differs, owner is not None and owner.name == self.name
        # Compare only with a record that the other gateway has stored. Older versions store none.
        if last is None or last.gateway != self.other or is_own:
            return None if owner is None else known
        harmless = None if known is None or known.is_harmful else known
        return self._digests.difference(Digests(last.disks, self._digests.others)) or harmless

    def _log_difference(self, differs: Difference) -> None:
        log_event(
            _log,
            logging.ERROR if differs.is_harmful else logging.WARNING,
            "config_differs",
            key=differs.key,
            other=self.other,
            hint="copy the correct config to both gateways and reload them"
            + (_REFUSES if differs.is_harmful else ""),
        )

    def _note_cluster(self, reason: str | None) -> None:
        if reason is not None and self.why_waiting is None:
            hint = "logins are delayed; the server keeps retrying until the cluster responds"
            log_event(_log, logging.ERROR, "waiting_for_ceph", reason=reason, hint=hint)
        self.why_waiting = reason

    def _wake_logins(self) -> None:
        updated, self._updated = self._updated, asyncio.Event()
        updated.set()

    async def find_target(self, login: LoginHeld, peer: Peer) -> Endpoint | None:
        """Return the portal to redirect a login to, or None to serve it here.

        Waits until it is known which gateway is active.
        """
        since_s, wants_disks = monotonic(), False
        while not self.is_active:
            owner = self._standby.active(since_s)
            if owner is None or owner.name != self.other:
                self._poll_requested.set()
            elif self._standby.redirect(login.initiator_name, monotonic()):
                if not wants_disks:
                    reason = "the initiator reaches this gateway, and none reaches the active one"
                    event = "active_gateway_not_reached"
                    log_event(_log, logging.WARNING, event, peer=peer, reason=reason)
                self._wants_disks, since_s, wants_disks = IF_IDLE, monotonic(), True
                self._poll_requested.set()
            else:
                return self.other_portals[self._portals[self.name].index(peer.portal.endpoint)]
            await self._updated.wait()
        return None

    def activate(self) -> None:
        """Become the active gateway, and let all waiting logins proceed."""
        self.is_active = True
        self._answered_s = self._ticked_s = monotonic()
        self._wake_logins()

    def ask_for_disks(self, *, force: bool) -> None:
        """Request a handover. With `force`, take the disks even if the configs differ."""
        self._standby.is_forced = force
        self._wants_disks = ALWAYS
        self._poll_requested.set()

    # As the active gateway

    def answer(self, asked: Mapping[str, Any]) -> dict[str, Any] | None:
        """Respond to the standby's poll. Called on a librados thread.

        Returns None, meaning no response, if the event loop is stuck, so the standby takes over.
        """
        if self.is_active and monotonic() - self._ticked_s > STUCK_S:
            return None
        if "from" not in asked:
            return {}
        self._asked_s = monotonic()
        wanted = asked.get("hand_over")
        if wanted is not None:
            self.on_hand_over(wanted == IF_IDLE)
        self._differs = difference(asked, self._digests)
        answer = replace(self._answer, differs=self._differs, is_leaving=self.is_leaving)
        return answer.encode()

    async def watch(self, hosts: Callable[[], Mapping[str, bool]]) -> None:
        """Keep the response to the standby's polls up to date, until this task is cancelled.

        `hosts` returns, for each initiator with a session, whether it is responding.
        """
        await periodically(lambda: self._update_answer(hosts()), POLL_INTERVAL_S, immediately=True)

    def _update_answer(self, reached: Mapping[str, bool]) -> None:
        now_s = monotonic()
        for name, is_reached in reached.items():
            if is_reached:
                self._seen[name] = now_s
            else:
                self._seen.pop(name, None)
        for old in [host for host, seen_s in self._seen.items() if now_s - seen_s > RETURN_S]:
            del self._seen[old]
        silent = frozenset(name for name, is_reached in reached.items() if not is_reached)
        seen = {name: round(now_s - seen_s, 1) for name, seen_s in self._seen.items()}
        self._answer = Answer(len(reached) - len(silent), seen, silent=silent)
        self._ticked_s = now_s

    def remember(self, objects: Iterable[OwnedObject]) -> None:
        """Record in every pool what this gateway serves. Blocking. Raises StateError."""
        before, found = self._last_served, frozenset(objects)
        if not found:  # this gateway owns no pool, because the other one won the race
            return
        key = random_key() if before is None else before.key
        served = LastServed(self.name, self._digests.disks, key)
        if served != before:
            self._remembered = frozenset()
            self._compare_with(served)
        for shared in found - self._remembered:
            served.save(shared)
        self._remembered = found

    def cluster_answers(self) -> None:
        """Record a response from the cluster, which is polled every POLL_INTERVAL_S."""
        self._answered_s = monotonic()

    @property
    def is_cut_off(self) -> bool:
        """Whether the cluster has not responded for CUT_OFF_S."""
        return monotonic() - self._answered_s > CUT_OFF_S

    @property
    def standby_is_polling(self) -> bool:
        return self._asked_s is not None and monotonic() - self._asked_s < STANDBY_TIMEOUT_S

    # In either role

    def state(self) -> PairState:
        if self.is_active:
            other = "standby" if self.standby_is_polling else "silent"
            states = {self.name: "active", self.other: other}
            return PairState(states, self._portals, differs=self._differs)
        last = self._standby.last
        other = "active" if last is not None and last.answer is not None else "silent"
        return PairState(
            {self.name: "standby", self.other: other},
            self._portals,
            tuple(self._standby.cut_off(monotonic())),
            self._standby.differs,
        )

    def close(self) -> None:
        self._pools.leave()
