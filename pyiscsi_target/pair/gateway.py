"""One server of a pair: asks the other one as the standby, and answers it while it is active.

The two talk through the object in Ceph that the active one watches. `rules` decides.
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
from ..state.owned_object import PATIENCE_S, ObjectReader, Owner
from ..state.pools import Cluster, NoPool, PoolObjects
from ..state.store import StateError
from ..storage.schemes import pool_of
from ..util.threads import run_in_thread
from .digests import Difference, Digests, random_key
from .last_served import LastServed
from .messages import UNKNOWN, Answer, difference, question
from .rules import QUESTION_S, RETURN_S, Found, Standby

CLUSTER_RETRY_S = 1.0
HEARD_S = 3.0  # since the last question of a standby that is there
CUT_OFF_S = 2.0  # without an answer of the cluster
STUCK_S = 10.0  # in which the event loop did nothing
ALWAYS, IF_IDLE = "always", "if idle"  # when the active gateway has to hand the disks over

_REFUSES = "; until then, this gateway takes over only by the command `move --force`"

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class PairState:
    """What this gateway knows of both.

    `states`: by name; "active", "standby" or "silent". `portals`: by name. `cut_off`: names of
    hosts that do not reach the active gateway. `differs`: where the configs of the two differ.
    """

    states: dict[str, str]
    portals: dict[str, tuple[Endpoint, ...]]
    cut_off: tuple[str, ...] = ()
    differs: Difference | None = None


class Gateway:
    """This server's part. `name`: of its table in [gateways]."""

    # The standby asks for the disks. Runs on a thread of librados.
    # `if_idle`: only if no host has a session.
    on_hand_over: Callable[[bool], None]

    def __init__(self, config: Config, name: str, cluster: Cluster) -> None:
        self.name = name
        self.other = next(one for one in config.gateways if one != name)
        self.is_active = False
        self.is_leaving = False  # it accepts no hosts any more
        self.why_waiting: str | None = None  # the cluster does not answer
        self._portals = {each: one.portals for each, one in config.gateways.items()}
        # In the order in which both take them
        pools = {pool_of(disk.path) for disk in config.disks.values()}
        self._pool_names = sorted(filter(None, pools))
        self._pools = PoolObjects(cluster)
        self._standby = Standby(name)
        self._news = asyncio.Event()  # set when the standby has learnt something, then replaced
        self._wants_news = asyncio.Event()  # set if a login waits for that
        self._wants_disks: str | None = None  # ALWAYS or IF_IDLE
        self._heard: Owner | None = None  # the active gateway whose `_last_served` is known
        self._last_served: LastServed | None = None
        self.use(config)
        # While it is active. Threads of librados read them.
        self._asked_s: float | None = None  # when the standby asked last
        self._seen: dict[str, float] = {}  # names of hosts, with the time
        self._answer = Answer(0, {})
        self._differs: Difference | None = None
        self._remembered: frozenset[ObjectReader] = frozenset()  # which have `_last_served`
        self._answered_s = 0.0  # when the cluster answered last
        self._ticked_s = 0.0  # when the event loop worked last

    @property
    def other_portals(self) -> Sequence[Endpoint]:
        return self._portals[self.other]

    def use(self, config: Config) -> None:
        """Compare this config with that of the other gateway from now on."""
        self._config = config
        last = self._last_served
        self._digests = Digests.of(config, None if last is None else last.key)

    # As the standby

    async def wait_for_disks(self) -> Owner | None:
        """Return when this server has to take the disks: the owner that does not answer, if any."""
        is_standby = False  # and has said so
        while True:
            asked_s = monotonic()
            try:
                found = await run_in_thread(partial(self._look, asked_s))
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
            self._tell()
            if takes_over:
                owner = found.owner
                return None if owner is None or owner.is_successor else owner
            self._wants_news.clear()
            if found.waited_s < QUESTION_S:
                with suppress(TimeoutError):
                    async with asyncio.timeout(QUESTION_S):
                        await self._wants_news.wait()

    def _look(self, asked_s: float) -> Found:
        """Ask the owner. Blocking."""
        shared, owner = self._find_owner()
        if owner is None or owner.is_successor:
            return Found(asked_s, owner, None, 0.0, self._differs_from_last(shared, None))
        if owner != self._heard:
            self._compare_with(LastServed.load(shared))
            self._heard = owner
        known, wish, self._wants_disks = self._standby.differs, self._wants_disks, None
        asked = question(self.name, self._digests, in_full=known is not None, hand_over=wish)
        began_s = monotonic()
        message = shared.ask(owner, asked)
        waited_s = min(PATIENCE_S, monotonic() - began_s)  # more: the cluster did not answer
        if message is None:
            return Found(asked_s, owner, None, waited_s, self._differs_from_last(shared, owner))
        answer = Answer.decode(message)
        return Found(asked_s, owner, answer, waited_s, answer.differs)

    def _find_owner(self) -> tuple[ObjectReader, Owner | None]:
        """The owner in the first pool that has one. The config may name pools that are missing."""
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
        """Where the config of the other gateway was another one when it served the disks.

        `owner`: who does not answer. None: nobody has the disks.
        """
        self._compare_with(last := LastServed.load(shared))
        known, is_own = self._standby.differs, owner is not None and owner.name == self.name
        if last is None or last.gateway != self.other or is_own:  # an older version stores nothing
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
            hint="copy the right file to both machines, and reload both"
            + (_REFUSES if differs.is_harmful else ""),
        )

    def _note_cluster(self, reason: str | None) -> None:
        if reason is not None and self.why_waiting is None:
            hint = "hosts that log in wait; the server tries again until the cluster answers"
            log_event(_log, logging.ERROR, "waiting_for_ceph", reason=reason, hint=hint)
        self.why_waiting = reason

    def _tell(self) -> None:
        news, self._news = self._news, asyncio.Event()
        news.set()

    async def find_target(self, login: LoginHeld, peer: Peer) -> Endpoint | None:
        """Where a host must log in (see `server.login_routing`). Waits while nobody knows."""
        since_s, wants_disks = monotonic(), False
        while not self.is_active:
            owner = self._standby.active(since_s)
            if owner is None or owner.name != self.other:
                self._wants_news.set()
            elif self._standby.send_away(login.initiator_name, monotonic()):
                if not wants_disks:
                    reason = "the host is here, and no host reaches the active gateway"
                    event = "active_gateway_not_reached"
                    log_event(_log, logging.WARNING, event, peer=peer, reason=reason)
                self._wants_disks, since_s, wants_disks = IF_IDLE, monotonic(), True
                self._wants_news.set()
            else:
                return self.other_portals[self._portals[self.name].index(peer.portal.endpoint)]
            await self._news.wait()
        return None

    def activate(self) -> None:
        """This server has the disks: serve all hosts that wait."""
        self.is_active = True
        self._answered_s = self._ticked_s = monotonic()
        self._tell()

    def ask_for_disks(self, *, force: bool) -> None:
        """Ask the active gateway to hand the disks over. `force`: take them whatever differs."""
        self._standby.is_forced = force
        self._wants_disks = ALWAYS
        self._wants_news.set()

    # While it is active

    def answer(self, asked: Mapping[str, Any]) -> dict[str, Any] | None:
        """Answer the standby. Runs on a thread of librados.

        None: this server works no more, though this thread does. Then the standby has to take over.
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
        """Know what to answer. `hosts`: see `pair.controller.ServerOfDisks`."""
        while True:
            now_s, reached = monotonic(), hosts()
            for name, is_reached in reached.items():
                if is_reached:
                    self._seen[name] = now_s
                else:
                    self._seen.pop(name, None)
            for old in [one for one, seen_s in self._seen.items() if now_s - seen_s > RETURN_S]:
                del self._seen[old]
            silent = frozenset(name for name, is_reached in reached.items() if not is_reached)
            seen = {name: round(now_s - seen_s, 1) for name, seen_s in self._seen.items()}
            self._answer = Answer(len(reached) - len(silent), seen, silent=silent)
            self._ticked_s = now_s
            await asyncio.sleep(QUESTION_S)

    def remember(self, places: Iterable[ObjectReader]) -> None:
        """Store what this gateway serves, in all pools. Blocking. Raises StateError."""
        before, found = self._last_served, frozenset(places)
        if not found:  # the other gateway was faster
            return
        key = random_key() if before is None else before.key
        served = LastServed(self.name, self._digests.disks, key)
        if served != before:
            self._remembered = frozenset()
            self._compare_with(served)
        for place in found - self._remembered:
            served.save(place)
        self._remembered = found

    def cluster_answers(self) -> None:
        """Called while the cluster works, every QUESTION_S."""
        self._answered_s = monotonic()

    @property
    def is_cut_off(self) -> bool:
        """Whether the cluster has not answered for a while."""
        return monotonic() - self._answered_s > CUT_OFF_S

    @property
    def hears_standby(self) -> bool:
        return self._asked_s is not None and monotonic() - self._asked_s < HEARD_S

    # Both

    def state(self) -> PairState:
        if self.is_active:
            other = "standby" if self.hears_standby else "silent"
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
