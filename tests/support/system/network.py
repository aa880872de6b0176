"""Reserved ports, and a private network namespace whose addresses a test can change."""

import contextlib
import ctypes
import os
import socket
from collections.abc import Iterator

import pytest

from pyiscsi_target.config.own_addresses import is_usable
from tests.support.system.capabilities import NETWORKS
from tests.support.system.process import run_tool

_CLONE_NEWNET = 0x40000000

needs_ipv6 = pytest.mark.skipif(not is_usable("::1"), reason="this machine has no IPv6")


@contextlib.contextmanager
def reserved_port() -> Iterator[int]:
    """Yield a port on which a server can listen and restart, but which nobody else is given."""
    with socket.socket() as holder:
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(("0.0.0.0", 0))  # without listening
        yield holder.getsockname()[1]


def ip(command: str) -> None:
    """Run `ip` in this thread's network namespace."""
    run_tool(["ip", *command.split()])


@contextlib.contextmanager
def network_namespace() -> Iterator[int]:
    """Move this thread to a new namespace that has only loopback, and yield its descriptor.

    Sockets stay in the namespace in which they were created. Skips the test if it may not do this.
    """
    NETWORKS.require()
    with _network() as before:
        _call("unshare", _CLONE_NEWNET)
        try:
            ip("link set lo up")
            with _network() as new:
                yield new
        finally:
            enter(before)


@contextlib.contextmanager
def narrow_bridge(mtu: int, bridge_mtu: int, version: int = 4) -> Iterator[tuple[int, int]]:
    """A bridge that drops large packets, between the network namespaces of a server and a host.

    Yields both namespaces, and leaves this thread in the server's, whose address ends in 1.
    """
    addresses = ("192.0.2.1/24", "192.0.2.2/24")
    if version == 6:
        addresses = ("2001:db8::1/64 nodad", "2001:db8::2/64 nodad")
    with network_namespace() as server, network_namespace() as host:
        enter(server)
        ip("link add bridge type bridge")
        ip("link add port type veth peer name cable")
        ip(f"link set cable netns /proc/{os.getpid()}/fd/{host}")
        ip(f"link set port master bridge mtu {bridge_mtu} up")
        ip(f"link set bridge mtu {mtu} gso_max_segs 1 up")
        ip(f"address add {addresses[0]} dev bridge")
        enter(host)
        ip(f"link set cable mtu {mtu} up")
        ip(f"address add {addresses[1]} dev cable")
        enter(server)
        yield server, host


def enter(network: int) -> None:
    """Move this thread to another network namespace."""
    _call("setns", network, _CLONE_NEWNET)


@contextlib.contextmanager
def _network() -> Iterator[int]:
    descriptor = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def _call(name: str, *arguments: int) -> None:
    if getattr(ctypes.CDLL(None, use_errno=True), name)(*arguments):
        number = ctypes.get_errno()
        raise OSError(number, f"{name}: {os.strerror(number)}")
