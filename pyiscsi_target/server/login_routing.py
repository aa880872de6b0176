"""Which server an initiator logs in to, if several servers have the same targets.

Such a server sets `RunningConfig.find_target`. A login to a target then waits until that function
says where the target is. This blocks nothing else, and lasts `login_timeout_s` at most. Like every
connection without a session, a waiting one is closed if others need its place.

Only admitted initiators get so far. Discovery needs no disks, so every server answers it itself.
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

# Takes the name of the target and who wants it. Returns the address at which this peer must log in,
# or None if this server serves the target. It may wait for that, and may raise LoginError.
FindTarget = Callable[[LoginHeld, Peer], Awaitable[Endpoint | None]]

_log = logging.getLogger(__name__)


class HeldConnection(Protocol):
    """A connection whose login is held."""

    peer: Peer

    def continue_login(self, refusal: LoginError | None = None) -> None: ...


class HeldLogins:
    """The logins that wait for an answer of `find_target`."""

    def __init__(self) -> None:
        self._waiting: dict[HeldConnection, asyncio.Task[None]] = {}

    def add(self, event: LoginHeld, connection: HeldConnection, find_target: FindTarget) -> None:
        """Continue the login, or refuse it, when the function has answered."""
        answering = self._answer(event, connection, find_target)
        self._waiting[connection] = asyncio.create_task(answering)

    def remove(self, connection: HeldConnection) -> None:
        """The connection is closed."""
        if (waiting := self._waiting.pop(connection, None)) is not None:
            waiting.cancel()

    async def _answer(
        self, event: LoginHeld, connection: HeldConnection, find_target: FindTarget
    ) -> None:
        refusal: LoginError | None = None
        try:
            endpoint = await find_target(event, connection.peer)
        except LoginError as error:
            refusal = error
        except Exception as error:
            log_event(_log, logging.ERROR, "internal_error", peer=connection.peer, exc=error)
            refusal = LoginError(LoginStatus.TARGET_ERROR, "internal error")
        else:
            if endpoint is not None:
                refusal = TargetMoved(str(endpoint))
        del self._waiting[connection]  # or closing the connection would cancel this
        connection.continue_login(refusal)
