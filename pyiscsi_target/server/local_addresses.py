"""The server's own networks, and the address at which other machines reach it."""

import os
import socket
from collections.abc import Iterator, Sequence
from ipaddress import IPv4Interface, IPv6Interface, ip_address, ip_interface
from pathlib import Path

from ..config.model import ServerConfig
from ..config.own_addresses import has_address
from ..config.values import Endpoint, Network, parse_host
from ..util.os_errors import VOLUME

_REMOTE_ADDRESSES = {  # for each wildcard, a destination that only the default route matches
    "0.0.0.0": (socket.AF_INET, "192.0.2.1"),
    "::": (socket.AF_INET6, "2001:db8::1"),
}
NETWORK_INTERFACES = Path("/sys/class/net")
CONTAINER_MARKERS = ("/.dockerenv", "/run/.containerenv")  # of Docker and of Podman
_CONTAINER_VARIABLES = ("KUBERNETES_SERVICE_HOST", VOLUME)  # containerd leaves no marker


def own_networks() -> dict[str, Network]:
    """Return the network of each of this machine's addresses."""
    return {str(interface.ip): interface.network for interface in _interfaces()}


def address(wildcard: str) -> str:
    """Return the address that clients should use for a listener on `0.0.0.0` or `::`."""
    if routed := _default_route_address(wildcard):
        return routed
    version = ip_address(wildcard).version
    usable = (
        str(interface.ip)
        for interface in _interfaces()
        if interface.version == version and not (interface.is_loopback or interface.is_link_local)
    )
    return next(usable, "localhost")


def _default_route_address(wildcard: str) -> str | None:
    family, remote = _REMOTE_ADDRESSES[wildcard]
    try:
        return source_address(family, (remote, 9))
    except OSError:  # no default route, or no IPv6
        return None


def source_address(family: int, destination: tuple[object, ...]) -> str:
    """Return the local address from which a destination is reached. Raises OSError."""
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect(destination)  # sends nothing: the kernel only chooses a route
        return str(probe.getsockname()[0])


def is_wildcard(portal: Endpoint) -> bool:
    return portal.host in _REMOTE_ADDRESSES


def serves(portal: Endpoint, host: str) -> bool:
    """Return whether the portal listens on this address, which is in its canonical form."""
    if parse_host(portal.host) == host:
        return True
    return is_wildcard(portal) and (":" in host) == (":" in portal.host) and is_local(host)


def is_local(host: str) -> bool:
    """Return whether this machine has the address. A link-local one needs no `%` zone."""
    return has_address(host) or any(str(interface.ip) == host for interface in _interfaces())


def specific_endpoints(portals: Sequence[Endpoint]) -> list[Endpoint]:
    """Return the portals with each wildcard replaced by this machine's addresses, loopback last."""
    local = sorted(
        _interfaces(), key=lambda interface: (interface.is_loopback, interface.is_link_local)
    )
    endpoints: list[Endpoint] = []
    for portal in portals:
        hosts = [
            str(interface.ip)
            for interface in local
            if interface.version == ip_address(portal.host).version
        ]
        endpoints += (
            [Endpoint(host, portal.port) for host in hosts] if is_wildcard(portal) else [portal]
        )
    return [*dict.fromkeys(endpoints)]


def enabled_portals(server: ServerConfig, portals: Sequence[Endpoint]) -> Sequence[Endpoint]:
    """Return the portals to suggest to a client, which omit disabled addresses if possible."""
    if not server.disabled_addresses:
        return portals
    return [
        endpoint
        for endpoint in specific_endpoints(portals)
        if not server.is_disabled(endpoint.host)
    ] or portals


def _interfaces() -> Iterator[IPv4Interface | IPv6Interface]:
    import ifaddr  # imported late, because every command imports this module and few need it

    for adapter in ifaddr.get_adapters():
        for found in adapter.ips:
            host = found.ip if isinstance(found.ip, str) else found.ip[0]
            yield ip_interface(f"{host}/{found.network_prefix}")


def in_container() -> bool:
    """Return whether this process runs in a container."""
    has_variable = any(name in os.environ for name in _CONTAINER_VARIABLES)
    return has_variable or any(map(os.path.exists, CONTAINER_MARKERS))


def on_container_network() -> bool:
    """Return whether this is a container with a separate network, and so probably behind NAT.

    Such a network has only virtual interfaces. With the host's network, a container also sees the
    host's network cards, or at least the engine's bridge.
    """
    if not in_container():
        return False
    if socket.gethostname() == "docker-desktop":  # Docker Desktop runs in a VM behind NAT
        return True
    has_card = any(NETWORK_INTERFACES.glob("*/device"))
    has_bridge = any(NETWORK_INTERFACES.glob("*/bridge"))
    return not (has_card or has_bridge)
