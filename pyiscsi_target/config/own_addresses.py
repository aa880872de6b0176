"""Tests whether an IP address is currently local. Addresses change with link state and DHCP."""

import errno
import ipaddress
import socket
from pathlib import Path
from typing import Any

# Linux lists each IPv6 address with its flags. A new address is tentative, and cannot be used, for
# the second or two that duplicate address detection takes.
_IPV6_ADDRESSES = Path("/proc/net/if_inet6")
_TENTATIVE, _DUPLICATE = 0x40, 0x08

_MISSING = (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT, errno.ENODEV)


def resolve(host: str, port: int) -> tuple[socket.AddressFamily, Any]:
    """Return the family and address for `bind`, including a `%` zone. Raises OSError."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    found = socket.getaddrinfo(host, port, family, socket.SOCK_STREAM, 0, socket.AI_NUMERICHOST)
    return family, found[0][4]


def is_missing(error: OSError) -> bool:
    """Return whether `bind` or `resolve` failed because the address is not local, or not yet."""
    return isinstance(error, socket.gaierror) or error.errno in _MISSING


def has_address(host: str) -> bool:
    """Return whether the address is local, even if it is still tentative."""
    return is_usable(host) or is_tentative(host)


def is_usable(host: str) -> bool:
    """Return whether a socket can bind to the address now."""
    try:
        family, address = resolve(host, 0)
        with socket.socket(family, socket.SOCK_DGRAM) as probe:
            probe.bind(address)
    except OSError as error:
        return not is_missing(error)
    return True


def is_tentative(host: str) -> bool:
    """Return whether this is a local IPv6 address that is in duplicate address detection."""
    address = ipaddress.ip_address(host.partition("%")[0])
    if address.version == 4:
        return False
    try:
        lines = _IPV6_ADDRESSES.read_text(encoding="ascii").splitlines()
    except OSError:  # not Linux, or no IPv6
        return False
    digits = address.packed.hex()
    flags = [int(words[4], 16) for line in lines if (words := line.split())[0] == digits]
    return any(bits & _TENTATIVE and not bits & _DUPLICATE for bits in flags)
