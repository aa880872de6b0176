"""Notifies a gateway over the iSCSI network that it has been replaced.

A gateway that has lost only its connection to Ceph cannot learn of a takeover there. It still
responds to its initiators' pings, so they would keep waiting for it. The successor notifies it by
logging in to a target that does not exist, which needs no extra port or firewall rule. Anyone could
send this login, so only a gateway that has lost the cluster acts on it.
"""

import asyncio
from typing import Protocol

from ..client import ClientError, Initiator, Portal, Session
from ..config.values import parse_endpoint
from ..server.login_policy import REPLACED
from ..state.owned_object import Owner

_TIMEOUT_S = 3.0
_PAUSE_S, _PAUSE_MAX_S = 1.0, 60.0


class Listener(Protocol):
    """The new active gateway, which knows whether the old one has returned as a standby."""

    @property
    def standby_is_polling(self) -> bool: ...


async def notify_replaced(old: Owner, gateway: Listener) -> None:
    """Keep notifying the previous owner of the disks until it polls as a standby."""
    pause_s = _PAUSE_S
    while not gateway.standby_is_polling:
        for portal in map(parse_endpoint, old.portals):
            try:
                session = await Session.connect(
                    Portal(portal.host, portal.port), REPLACED, Initiator(), timeout_s=_TIMEOUT_S
                )
                await session.close()
            except ClientError:  # the login is rejected, or the gateway is down
                pass
        await asyncio.sleep(pause_s)
        pause_s = min(2 * pause_s, _PAUSE_MAX_S)
