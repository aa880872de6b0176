"""What a server does because it is one of two gateways: take the disks, and hand them over."""

import asyncio
import logging
from collections.abc import Mapping
from functools import partial
from time import monotonic
from typing import Any, Protocol

from ..log import log_event
from ..server.running_config import RunningConfig
from ..state.owned_object import OwnedByOther, Owner
from ..state.store import StateError
from ..util.errors import ExpectedError
from .gateway import Gateway

_log = logging.getLogger(__name__)


class CannotMove(ExpectedError):
    """The disks cannot move now. The message says why."""


class ServerOfDisks(Protocol):
    """The server that this gateway is."""

    service: RunningConfig

    async def take_disks(self, silent: Owner | None) -> None:
        """Become the owner of the disks, and then serve them. Raises StateError."""
        ...

    async def leave_disks(self, successor: str) -> None:
        """Close the disks after their last write, and let the successor have them."""
        ...

    def drop_hosts(self, reason: str) -> None:
        """Close all connections, and accept none."""
        ...

    def give_up(self, reason: str) -> None:
        """Another server has the disks: drop all hosts, and begin anew."""
        ...

    def begin_anew(self) -> None: ...

    def reached_hosts(self) -> Mapping[str, bool]:
        """By the name of each initiator with a session: whether it answers."""
        ...


class FailoverController:
    """A gateway and its server."""

    def __init__(self, gateway: Gateway, server: ServerOfDisks) -> None:
        self.gateway = gateway
        self._server = server
        self._loop = asyncio.get_running_loop()
        self._moving: asyncio.Task[None] | None = None
        gateway.on_hand_over = self._on_hand_over
        service = server.service
        service.find_target = gateway.find_target
        service.on_news = self._on_news
        service.twins = dict(enumerate(gateway.other_portals, start=1))

    async def run(self) -> None:
        """Wait until this gateway has to serve the disks, and serve them."""
        try:
            await self._run()
        except Exception as error:  # or nobody would take over, or answer the standby
            log_event(_log, logging.ERROR, "internal_error", exc=error)
            self._server.begin_anew()

    async def _run(self) -> None:
        gateway, server = self.gateway, self._server
        while True:
            silent = await gateway.wait_for_disks()
            began_s = monotonic()
            try:
                await server.take_disks(silent)
                break
            except OwnedByOther:  # it was faster
                continue
            except StateError as error:
                log_event(_log, logging.ERROR, "takeover_failed", reason=error)
                server.begin_anew()
                return
        gateway.activate()
        server.service.find_target = None
        log_event(
            _log,
            logging.WARNING,
            "active",
            gateway=gateway.name,
            instead_of=None if silent is None else silent.name,
            took_s=round(monotonic() - began_s, 3),
        )
        telling = None
        if silent is not None:
            from .takeover_notice import (
                tell,  # loads the initiator, which other servers do not need
            )

            telling = asyncio.create_task(tell(silent, gateway))
        try:
            await gateway.watch(server.reached_hosts)
        finally:
            if telling is not None:
                telling.cancel()

    def _on_hand_over(self, if_idle: bool) -> None:
        """The standby asks for the disks. Runs on a thread of librados."""
        self._loop.call_soon_threadsafe(partial(self._hand_over, if_idle=if_idle))

    def _hand_over(self, *, if_idle: bool = False) -> None:
        """Let the other gateway have the disks, and begin anew as the standby."""
        if if_idle and any(self._server.reached_hosts().values()):
            return
        if self.gateway.is_active and self._moving is None:
            self._moving = asyncio.create_task(self._move_disks())

    async def _move_disks(self) -> None:
        log_event(_log, logging.WARNING, "handing_over", to=self.gateway.other)
        self._server.drop_hosts("the disks move to the other gateway")
        await self._server.leave_disks(self.gateway.other)
        self._server.begin_anew()

    def _on_news(self) -> None:
        """The other gateway says over the network that it has the disks."""
        if self.gateway.is_active and self.gateway.is_cut_off:
            self._server.give_up("the other gateway has the disks, and Ceph does not answer here")

    def move(self, *, force: bool = False) -> dict[str, Any]:
        """Let the disks move to the other gateway, whichever of the two is asked.

        `force`: also if hosts could find other disks there. Then a standby takes over, too, if the
        other gateway does not answer.

        Returns which one gets them. Raises CannotMove.
        """
        gateway, state = self.gateway, self.gateway.state()
        harm = state.differs if state.differs is not None and state.differs.is_harmful else None
        if harm is not None and not force:
            raise CannotMove(
                f"the configs of the two gateways differ in {harm.key}, so hosts could find other"
                " disks there; copy the right file to both machines, and reload both. --force moves"
                " the disks all the same"
            )
        if state.states[gateway.other] == "silent" and (gateway.is_active or harm is None):
            raise CannotMove("the other gateway does not answer; start it, or look at its log")
        if gateway.is_active:
            self._hand_over()
            return {"to": gateway.other}
        gateway.ask_for_disks(force=force)
        return {"to": gateway.name}
