"""Socket options and network advice that both the server and the client need."""

import contextlib
import os
import socket
import struct
import sys

from . import shell

# SO_LINGER with a time of 0 (socket(7)). The fields of Windows' struct linger are shorts.
_NO_LINGER = struct.pack("hh" if os.name == "nt" else "ii", 1, 0)
_PING_HEADERS_IPV4, _PING_HEADERS_IPV6 = 28, 48  # bytes of IP and ICMP
# The ping commands that differ from Linux's, by (platform, whether the address is IPv6).
_PING_OPTIONS = {
    ("win32", False): "ping -f -l",
    ("win32", True): "ping -l",
    ("darwin", False): "ping -D -s",
    ("darwin", True): "ping6 -D -s",
}

PLAIN_PING_FIRST = "first get a plain ping to work, which Windows Firewall blocks by default"


def reset_on_close(connection: socket.socket) -> None:
    """Make closing a TCP connection send RST and discard the data that has not been sent."""
    with contextlib.suppress(OSError):  # macOS rejects options once the peer has reset it
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _NO_LINGER)


def ping_command(address: str, packet_length: int) -> str:
    """Return this system's command that sends unfragmented packets of this total length."""
    is_ipv6 = ":" in address
    length = packet_length - (_PING_HEADERS_IPV6 if is_ipv6 else _PING_HEADERS_IPV4)
    options = _PING_OPTIONS.get((sys.platform, is_ipv6), "ping -M do -s")
    return f"{options} {length} {shell.quote(address)}"
