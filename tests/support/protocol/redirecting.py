"""A server that redirects logins, like a standby gateway."""

from pyiscsi_target.client import Portal
from pyiscsi_target.config.values import Endpoint
from pyiscsi_target.iscsi.target.events import LoginHeld
from pyiscsi_target.server.portal import Peer
from tests.support.servers.live import Live

TWO_PORTALS = {"portals": ["127.0.0.1:0", "127.0.0.1:0"]}


def redirect_to_second_portal(live: Live) -> Portal:
    """Make the first portal redirect all logins to the second, and return the first."""
    first, second = (portal.endpoint for portal in live.app.running.portals)

    async def find_target(login: LoginHeld, peer: Peer) -> Endpoint | None:
        return second if peer.portal.endpoint == first else None

    live.app.running.find_target = find_target
    return Portal(first.host, first.port)
