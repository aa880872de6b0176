"""Defers or redirects logins to targets that another server may be serving.

If `RunningConfig.find_target` is set, a login waits until that function locates the target. This
blocks nothing else, and is limited by `login_timeout_s`. Like any connection without a session, a
waiting one is closed if the connection limit is reached.

Only allowed initiators get this far. Discovery needs no disks, so every server handles it locally.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from typing import Protocol

from ..config.values import Endpoint
from ..iscsi.constants import LoginStatus
from ..iscsi.target.events import LoginHeld
from ..iscsi.target.login import LoginError, TargetMoved
from ..log import log_event
from .portal import Peer

# Takes the login and its peer. Returns the address to redirect to, or None if this server serves
# the target. It may wait, and may raise LoginError.
FindTarget = Callable[[LoginHeld, Peer], Awaitable[Endpoint | None]]

_log = logging.getLogger(__name__)


class HeldConnection(Protocol):
    """A connection whose login is deferred."""

    peer: Peer

    def continue_login(self, denial: LoginError | None = None) -> None: ...


class DeferredLogins:
    """The logins that are waiting for `find_target`."""

    def __init__(self) -> None:
        self._waiting: dict[HeldConnection, asyncio.Task[None]] = {}

    def add(self, event: LoginHeld, connection: HeldConnection, find_target: FindTarget) -> None:
        """Continue or reject the login when `find_target` returns."""
        answering = self._answer(event, connection, find_target)
        self._waiting[connection] = asyncio.create_task(answering)

    def remove(self, connection: HeldConnection) -> None:
        """Stop waiting, because the connection has closed."""
        if (waiting := self._waiting.pop(connection, None)) is not None:
            waiting.cancel()

    async def _answer(
        self, event: LoginHeld, connection: HeldConnection, find_target: FindTarget
    ) -> None:
        denial: LoginError | None = None
        try:
            endpoint = await find_target(event, connection.peer)
        except LoginError as error:
            denial = error
        except Exception as error:
            log_event(_log, logging.ERROR, "internal_error", peer=connection.peer, exc=error)
            denial = LoginError(LoginStatus.TARGET_ERROR, "internal error")
        else:
            if endpoint is not None:
                denial = TargetMoved(str(endpoint))
        del self._waiting[connection]  # so that closing the connection does not cancel this task
        connection.continue_login(denial)
