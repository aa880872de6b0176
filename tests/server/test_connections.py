"""Limits on connections, and which ones are closed to make room."""

from typing import cast

import pytest

from pyiscsi_target.config.values import Endpoint
from pyiscsi_target.server.connection import Connection
from pyiscsi_target.server.connections import ConnectionLimits
from pyiscsi_target.server.portal import Peer as Ends
from pyiscsi_target.server.portal import Portal
from tests.support.frontends.commands import succeeds
from tests.support.protocol.peer import Peer
from tests.support.servers.live import config_of, serving

LOOPBACK = Endpoint("127.0.0.1", 0)


class FakeConnection:
    """A fake connection."""

    def __init__(self, limits, address):
        self.peer = Ends(address, 1, "192.0.2.1", Portal(LOOPBACK, 1))
        self.closed = False
        limits.add(cast(Connection, self))

    def close(self, reason):
        self.closed = True


def accept(limits, *addresses):
    accepted = []
    for address in addresses:
        assert limits.make_room(address)
        accepted.append(FakeConnection(limits, address))
    return accepted


def closed(connections):
    return [connection.closed for connection in connections]


def test_a_new_connection_replaces_the_oldest_without_a_session():
    limits = ConnectionLimits(total=3, per_address=3)
    connections = accept(limits, "a", "b", "c")
    limits.keep(cast(Connection, connections[0]))
    connections += accept(limits, "d", "e")
    assert closed(connections) == [False, True, True, False, False]
    assert limits.count == 3


def test_busiest_address_loses_its_own_connections_first():
    limits = ConnectionLimits(total=5, per_address=5)
    connections = accept(limits, "node", "a", "a", "a", "a", "a", "a")
    assert closed(connections) == [False, True, True, False, False, False, False]
    assert closed(accept(limits, "other node")) == [False]
    assert not connections[0].closed


def test_per_address_limit_closes_the_oldest_connection():
    limits = ConnectionLimits(total=10, per_address=2)
    connections = accept(limits, "b", "a", "a", "a")
    assert closed(connections) == [False, True, False, False]


def test_sessions_are_not_replaced():
    limits = ConnectionLimits(total=3, per_address=2)
    connections = accept(limits, "a", "a", "b")
    for connection in connections:
        limits.keep(cast(Connection, connection))
    assert not limits.make_room("a")
    assert not limits.make_room("c")
    limits.remove(cast(Connection, connections[0]))
    assert limits.make_room("c")
    assert not any(closed(connections))


def test_closed_connections_are_forgotten():
    limits = ConnectionLimits(total=10, per_address=2)
    for connection in accept(limits, *"abcabcabc"):
        for _ in range(2):
            limits.remove(cast(Connection, connection))
    assert (limits.count, limits._by_address, limits._without_session) == (0, {}, {})


async def refused(live, **more):
    """Return whether a new connection is closed immediately."""
    peer = await live.connect(**more)
    try:
        await peer.send(peer.login_request())
        await peer.receive()
    except ConnectionError:
        return True
    return False


async def test_connections_over_the_total_limit_are_refused(tmp_path):
    config = config_of(tmp_path, server={"max_connections": 2})
    async with serving(config, tmp_path) as live:
        first = await live.log_in()
        await live.log_in(isid=bytes(6))
        assert await refused(live)
        assert await refused(live, source="127.0.0.2")
        await first.log_out()
        await live.until(lambda: len(live.app.connections.open) == 1)
        assert not await refused(live)
        assert len(live.events("connection_refused")) == 2


@pytest.mark.slow
@pytest.mark.parametrize("sources", [1, 20])
async def test_connections_without_a_session_do_not_keep_hosts_out(tmp_path, sources):
    """Silent connections, unfinished logins, and discovery sessions."""
    config = config_of(tmp_path, server={"max_connections": 20, "ping_interval_s": 600})
    async with serving(config, tmp_path) as live:
        node = await live.log_in()
        for number in range(60):
            idle = await live.connect(source=f"127.0.0.{1 + number % sources}")
            if number % 3 == 1:
                await idle.send(idle.login_request()[:60])
            elif number % 3 == 2:
                await idle.log_in(None, isid=bytes(5) + bytes([number]))
        other = await live.log_in(isid=bytes(6), source="127.0.0.99")
        assert (await other.command(bytes(6))).status == 0
        assert (await node.command(bytes(6))).status == 0
        assert len(live.app.connections.open) <= 20


@pytest.mark.slow
async def test_burst_of_connections_is_trimmed_to_the_limit(tmp_path):
    """The burst is larger than one batch of accepts."""
    config = config_of(tmp_path, server={"max_connections_per_address": 70})
    async with serving(config, tmp_path) as live:
        peers = [await live.connect() for _ in range(100)]
        await live.until(lambda: len(live.events("connection_dropped")) == 30)
        await live.until(lambda: len(live.app.connections.open) == 70)
        for peer in peers:
            peer.close()
        await live.until(lambda: not live.app.connections.open)


async def test_connection_reset_before_accept_is_harmless(tmp_path):
    async with serving(config_of(tmp_path), tmp_path) as live:
        for _ in range(20):
            peer = await Peer.connect(live.address())
            peer.reset()
        assert (await live.log_in()).finished
        await live.until(lambda: len(live.app.connections.open) == 1)


async def test_reload_applies_the_limit_per_address_immediately(tmp_path):
    config = config_of(tmp_path, server={"max_connections_per_address": 1})
    async with serving(config, tmp_path) as live:
        config_of(tmp_path, server={"max_connections_per_address": 2})
        await succeeds("reload", tmp_path / "config.toml")
        assert live.app.connections.limits.per_address == 2
