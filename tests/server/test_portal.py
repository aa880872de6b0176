"""Listening sockets: binding, accepting, and running out of file descriptors."""

import asyncio
import errno
import logging
import socket
from collections.abc import Callable
from contextlib import closing

import pytest

from pyiscsi_target.admin.control import ask
from pyiscsi_target.config.own_addresses import has_address
from pyiscsi_target.config.values import Endpoint
from pyiscsi_target.server.portal import Peer as Ends
from pyiscsi_target.server.portal import (
    Portal,
    PortalError,
    PortalListener,
    Portals,
    bind,
    bound_endpoint,
)
from tests.support.servers.live import config_of, recording, serving
from tests.support.servers.server import TARGET
from tests.support.system.network import ip, network_namespace

LOOPBACK = Endpoint("127.0.0.1", 0)


# Binding


def test_port_0_binds_a_free_port():
    with bind(LOOPBACK) as listening:
        bound = bound_endpoint(LOOPBACK, listening)
        assert bound.port != 0
        assert listening.getsockname() == ("127.0.0.1", bound.port)
        assert not listening.getblocking()


def test_a_port_in_use_is_an_error():
    with bind(LOOPBACK) as listening:
        port = listening.getsockname()[1]
        with pytest.raises(OSError, match="in use"):
            bind(Endpoint("127.0.0.1", port))


def test_binding_a_nonlocal_address_fails():
    with pytest.raises(OSError, match=r"(?i)assign|address"):
        bind(Endpoint("192.0.2.1", 0))


def test_both_wildcards_share_a_port():
    """The IPv6 socket accepts only IPv6, so the default portals do not collide."""
    if not socket.has_ipv6:
        pytest.skip("needs IPv6")
    with bind(Endpoint("0.0.0.0", 0)) as ipv4:
        port = ipv4.getsockname()[1]
        with bind(Endpoint("::", port)) as ipv6:
            assert ipv6.getsockname()[1] == port


# Errors in accept


class FailingSocket(socket.socket):
    """A listening socket whose `accept` fails with `error`."""

    error: int | None = None
    asked = 0

    def accept(self):
        self.asked += 1
        if self.error is not None:
            raise OSError(self.error, "on purpose")
        return super().accept()


class Listening:
    """A listener over a `FailingSocket` socket, and the timers that it sets."""

    def __init__(self, monkeypatch):
        with bind(LOOPBACK) as plain:
            self.socket = FailingSocket(fileno=plain.detach())
        self.socket.setblocking(False)
        self.accepted: list[tuple[socket.socket, Ends]] = []
        self.timers: list[Callable[[], object]] = []
        loop = asyncio.get_running_loop()
        monkeypatch.setattr(loop, "call_later", lambda _, callback: self.timers.append(callback))
        portal = Portal(bound_endpoint(LOOPBACK, self.socket), 1)
        self.listener = PortalListener(portal, self.socket, self._made)

    def _made(self, accepted, ends):
        self.accepted.append((accepted, ends))

    def close(self):
        self.listener.close()
        for accepted, _ in self.accepted:
            accepted.close()


async def run_loop(times=20):
    for _ in range(times):
        await asyncio.sleep(0)


@pytest.mark.parametrize("error", [errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM])
async def test_listener_pauses_when_descriptors_run_out(monkeypatch, error):
    listening = Listening(monkeypatch)
    listening.socket.error = error
    with recording() as records, socket.create_connection(listening.socket.getsockname()):
        await run_loop()
        assert listening.socket.asked == 1, "no busy loop over what stays readable"
        assert [r.getMessage() for r in records if r.levelno == logging.ERROR] == ["accept_failed"]
        listening.socket.error = None
        (resume,) = listening.timers
        resume()
        await run_loop()
        assert len(listening.accepted) == 1
        listening.close()


async def test_listener_closed_during_a_pause_stays_closed(monkeypatch):
    listening = Listening(monkeypatch)
    listening.socket.error = errno.EMFILE
    with recording(), socket.create_connection(listening.socket.getsockname()):
        await run_loop()
        listening.close()
        (resume,) = listening.timers
        resume()
        await run_loop()
    assert listening.socket.asked == 1


async def test_aborted_connection_does_not_pause_the_listener(monkeypatch):
    listening = Listening(monkeypatch)
    listening.socket.error = errno.ECONNABORTED
    with socket.create_connection(listening.socket.getsockname()):
        await run_loop(3)
        listening.socket.error = None
        await run_loop()
        assert len(listening.accepted) == 1
        assert not listening.timers
        listening.close()


async def test_accepted_socket_has_its_addresses_and_options(monkeypatch):
    listening = Listening(monkeypatch)
    with socket.create_connection(listening.socket.getsockname()) as theirs:
        await run_loop()
        ((accepted, ends),) = listening.accepted
        assert (ends.address, ends.port) == theirs.getsockname()
        assert ends.local_address == "127.0.0.1"
        assert str(ends) == "{}:{}".format(*theirs.getsockname())
        assert not accepted.getblocking()
        assert accepted.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
        listening.close()


async def test_closed_listener_refuses_connections(monkeypatch):
    listening = Listening(monkeypatch)
    address = listening.socket.getsockname()
    listening.close()
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(address)


# Addresses that are added and removed


def listening_at(portals):
    return [portal.endpoint.host for portal in portals.open]


async def test_portals_follow_addresses_that_are_added_and_removed():
    """This includes an interface that is recreated with another index."""
    hosts = ["127.0.0.1", "192.0.2.1", "2001:db8::1", "fe80::1%veth0"]
    endpoints = [Endpoint(host, 3260) for host in hosts]
    with network_namespace(), recording(), closing(Portals()) as portals:
        assert [*portals.prepare(endpoints)] == endpoints[1:]
        portals.change(endpoints, [1, 2, 3, 4], lambda accepted, _: accepted.close())
        assert listening_at(portals) == hosts[:1]
        assert [*portals.missing] == endpoints[1:]
        for _ in range(2):
            ip("link add veth0 type veth peer name veth1")
            ip("address add 192.0.2.1/24 dev veth0")
            ip("address add 2001:db8::1/64 dev veth0 nodad")
            ip("address add fe80::1/64 dev veth0 nodad")
            ip("link set veth0 up")
            ip("link set veth1 up")
            portals.refresh()
            assert listening_at(portals) == hosts
            assert not portals.missing
            assert [portal.group_tag for portal in portals.open] == [1, 2, 3, 4]
            for endpoint in endpoints[1:]:
                socket.create_connection((endpoint.host, endpoint.port)).close()
            ip("link delete veth0")
            ip("link add other type veth peer name another")  # takes the old interface's index
            portals.refresh()
            assert listening_at(portals) == hosts[:1]
            ip("link delete other")


async def test_missing_addresses_are_fatal_only_at_startup():
    """A running server continues without any address, even across a reload."""
    endpoints = [Endpoint("192.0.2.1", 3260), Endpoint("2001:db8::1", 3260)]
    with network_namespace(), recording(), closing(Portals()) as portals:
        with pytest.raises(PortalError, match=r"192\.0\.2\.1:3260.*\[2001:db8::1\]:3260"):
            portals.prepare(endpoints)
        ip("address add 192.0.2.1/24 dev lo")
        portals.prepare(endpoints)
        portals.change(endpoints, [1, 2], lambda accepted, _: accepted.close())
        ip("address delete 192.0.2.1/24 dev lo")
        portals.refresh()
        assert not portals.open
        assert portals.prepare(endpoints) == {}
        with pytest.raises(PortalError, match="use a local address"):
            portals.prepare([Endpoint("198.51.100.1", 3260)])


async def test_port_in_use_at_a_new_address_is_fatal_only_at_startup():
    """Later, it must not stop a server that hosts are using."""
    endpoints = [Endpoint("127.0.0.1", 3260), Endpoint("192.0.2.1", 3260)]
    with network_namespace(), recording(), closing(Portals()) as portals:
        portals.prepare(endpoints)
        portals.change(endpoints, [1, 2], lambda accepted, _: accepted.close())
        ip("address add 192.0.2.1/24 dev lo")
        with socket.create_server(("192.0.2.1", 3260)):
            portals.refresh()
            assert "stop the program" in portals.missing[endpoints[1]]
            with pytest.raises(PortalError, match="in use"):
                Portals().prepare([Endpoint("127.0.0.1", 0), endpoints[1]])
        portals.refresh()
        assert listening_at(portals) == ["127.0.0.1", "192.0.2.1"]


@pytest.mark.slow
async def test_startup_waits_for_a_tentative_address(monkeypatch):
    """After a boot, an IPv6 address is not usable immediately."""
    endpoint = Endpoint("2001:db8::1", 3260)
    with network_namespace(), recording(), closing(Portals()) as portals:
        ip("link add veth0 type veth peer name veth1")
        ip("link set veth0 up")
        ip("address add 2001:db8::1/64 dev veth0")  # tentative until its cable is plugged in

        async def plug_in(_):
            ip("link set veth1 up")
            await sleep(0.1)

        sleep = asyncio.sleep
        monkeypatch.setattr(asyncio, "sleep", plug_in)
        with pytest.raises(PortalError):
            portals.prepare([endpoint])
        assert has_address(endpoint.host)
        await portals.wait_for_tentative([endpoint])
        assert portals.prepare([endpoint]) == {}


@pytest.mark.slow
async def test_a_session_at_a_wildcard_portal_reports_the_address_that_it_connected_to(tmp_path):
    targets = {TARGET: {"initiators": ["127.0.0.1"]}}
    config = config_of(tmp_path, server={"portals": ["0.0.0.0:0"]}, targets=targets)
    async with serving(config, tmp_path) as live:
        port = live.address()[1]
        await live.log_in(address=("127.0.0.1", port))
        status = await asyncio.to_thread(ask, config.server.state_dir, "status")
    assert [session["portal"] for session in status["sessions"]] == [f"127.0.0.1:{port}"]


def test_no_port_is_opened_if_another_is_in_use(monkeypatch):
    with bind(LOOPBACK) as other:
        opened = []
        monkeypatch.setattr(socket.socket, "listen", lambda self, backlog: opened.append(self))
        with pytest.raises(PortalError):
            Portals().prepare([LOOPBACK, Endpoint(*other.getsockname())])
    assert not opened
