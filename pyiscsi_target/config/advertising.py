"""Which initiators receive the addresses in `advertise`.

A loopback connection comes from a local program, or is forwarded by an SSH tunnel or QEMU's user
networking. The two cannot be distinguished, so they receive `advertise` only if all portals are on
loopback, in which case it can only be meant for forwarded initiators.
"""

import ipaddress
from collections.abc import Iterable, Iterator

from .messages import Message
from .model import ServerConfig
from .values import Endpoint

_QEMU_HOST = "10.0.2.2"  # the host, as seen by a guest with user networking


def all_on_loopback(portals: Iterable[Endpoint]) -> bool:
    return all(_is_loopback(portal) for portal in portals)


def _is_loopback(endpoint: Endpoint) -> bool:
    return ipaddress.ip_address(endpoint.host).is_loopback


def unused_advertised_addresses(server: ServerConfig) -> Iterator[Message]:
    """Warn about `advertise` entries that are meant for forwarded initiators but never sent."""
    if all_on_loopback(server.portals):
        return
    for index, address in enumerate(server.advertise):
        if _is_loopback(address) or address.host == _QEMU_HOST:
            yield (
                ("server", "advertise", index),
                f"{address} has no effect: initiators that connect over loopback are given the"
                " address that they connected to, unless all portals are on loopback. To serve only"
                " forwarded initiators, set portals = ['127.0.0.1:3260']",
            )
