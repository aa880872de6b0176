"""Tells a gateway over the network that it was replaced.

A gateway that has lost only the cluster hears nothing there, but still answers the pings of its
hosts, so they would stay and wait. The successor tells it by a login to a target that does not
exist. So this needs no port of its own, and no rule in a firewall. Anybody could send it, but only
a gateway that has lost the cluster believes it.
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
    """The gateway that hears the old one again when that is a standby."""

    @property
    def hears_standby(self) -> bool: ...


async def tell(old: Owner, gateway: Listener) -> None:
    """Tell the old owner of the disks until it asks as a standby."""
    pause_s = _PAUSE_S
    while not gateway.hears_standby:
        for portal in map(parse_endpoint, old.portals):
            try:
                session = await Session.connect(
                    Portal(portal.host, portal.port), REPLACED, Initiator(), timeout_s=_TIMEOUT_S
                )
                await session.close()
            except ClientError:  # it is refused, or nobody is there
                pass
        await asyncio.sleep(pause_s)
        pause_s = min(2 * pause_s, _PAUSE_MAX_S)
