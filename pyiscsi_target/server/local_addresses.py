"""The server's own networks, and the address at which other machines reach it."""

import os
import socket
from collections.abc import Iterator
from ipaddress import IPv4Interface, IPv6Interface, ip_address, ip_interface, ip_network
from pathlib import Path

_REMOTE_ADDRESSES = {  # for each wildcard, a destination that only the default route matches
    "0.0.0.0": (socket.AF_INET, "192.0.2.1"),
    "::": (socket.AF_INET6, "2001:db8::1"),
}
_LOOPBACK = ("127.0.0.0/8", "::1/128")
_PRIVATE = tuple(map(ip_network, ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "fc00::/7")))


def private_networks() -> list[str]:
    """Return the loopback networks and the private networks that this machine is on."""
    networks = {
        str(interface.network): None
        for interface in _interfaces()
        if any(interface in private for private in _PRIVATE)
    }
    return [*_LOOPBACK, *networks]


def address(wildcard: str) -> str:
    """Return the address that clients should use for a listener on `0.0.0.0` or `::`."""
    family, remote = _REMOTE_ADDRESSES[wildcard]
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        try:
            probe.connect((remote, 9))  # sends nothing: the kernel only chooses a route
            return str(probe.getsockname()[0])
        except OSError:  # no default route
            pass
    version = ip_address(wildcard).version
    usable = (
        str(interface.ip)
        for interface in _interfaces()
        if interface.version == version and not (interface.is_loopback or interface.is_link_local)
    )
    return next(usable, "localhost")


def _interfaces() -> Iterator[IPv4Interface | IPv6Interface]:
    import ifaddr  # every command imports this module, and few need this

    for adapter in ifaddr.get_adapters():
        for found in adapter.ips:
            host = found.ip if isinstance(found.ip, str) else found.ip[0]
            yield ip_interface(f"{host}/{found.network_prefix}")


def in_container() -> bool:
    """Return whether this process runs in a container, and so may be behind NAT."""
    marks = (Path("/.dockerenv"), Path("/run/.containerenv"))  # of Docker and of Podman
    return "KUBERNETES_SERVICE_HOST" in os.environ or any(mark.exists() for mark in marks)
