"""Detection of hosts that keep reconnecting, and of paths that drop large packets."""

import asyncio
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from pyiscsi_target.admin.control.requests import SnapshotRequest
from pyiscsi_target.admin.monitoring.alerts.flapping import (
    PROOF_S,
    WINDOW_S,
    FlappingPath,
    FlappingPaths,
)
from pyiscsi_target.client import cdbs
from pyiscsi_target.server.close_reason import CloseReason
from pyiscsi_target.server.transport.tcp_info import TcpState
from tests.support.frontends.commands import succeeds
from tests.support.protocol.peer import INITIATOR
from tests.support.servers.live import MIB, config_of, serving
from tests.support.servers.server import TARGET
from tests.support.system.network import enter, narrow_bridge


class Host:
    """A host whose session is sampled every second."""

    def __init__(self, address="192.0.2.2", local_address="192.0.2.1", isid=bytes(6)):
        self.hosts = FlappingPaths()
        self.now_s = 0.0
        peer = SimpleNamespace(address=address, local_address=local_address)
        self._connection = Mock(peer=peer, tcp_state=lambda: self._state, received_at_s=0.0)
        self._session: Any = SimpleNamespace(
            connections={0: self._connection},
            device=None,
            is_responding=True,
            login_result=SimpleNamespace(initiator_name=INITIATOR, isid=isid),
        )

    def update(self, *, timeouts=0, overtaken=0, sent=0, received=0, packets=0):
        unacknowledged = 2 * bool(timeouts)
        self._state = TcpState(
            timeouts, 9000, unacknowledged, overtaken, sent, received, 0, packets
        )
        self.now_s += 1
        self.hosts.update([self._session], self.now_s)

    def hang(self, **totals):
        """Lose packets for some seconds, although a later one has arrived."""
        for timeouts in range(1, 6):
            self.update(timeouts=timeouts, overtaken=1, **totals)

    def lose(self, reason):
        self.hosts.closed(self._session, self._connection, reason)
        old = self._connection
        self._connection = self._session.connections[0] = Mock(
            peer=old.peer, tcp_state=old.tcp_state, received_at_s=self.now_s
        )

    def alerts(self):
        return [host.ping for host in self.hosts]


def test_host_that_sends_but_receives_no_data_raises_an_alert():
    host = Host("fe80::2", "fe80::1%eth1")
    for timeouts in range(5):
        host.update(timeouts=timeouts, received=100)
    assert not host.alerts(), "it may have lost its power"
    host.update(timeouts=5, received=148)
    assert not host.alerts(), "it was frozen, and TCP has not tried again since"
    host.update(timeouts=6, received=148)
    assert host.alerts() == ["ping -M do -s 8952 fe80::2%eth1"]
    host.update(sent=5000, received=200)  # its next login
    assert host.alerts()
    host.update(sent=2 << 20, received=300)
    assert not host.alerts(), "it gets its data now"


def test_host_that_receives_only_the_last_packet_raises_an_alert():
    """That packet is smaller than the others."""
    host = Host()
    for timeouts in (1, 2, 3):
        assert not host.alerts()
        host.update(timeouts=timeouts, overtaken=1, received=100)
    assert host.alerts()


LARGE_READ = {"sent": 65584, "packets": 8}
SMALL_READS = {"sent": 560 * 4000, "packets": 4000}


def test_outage_after_large_packets_raises_no_alert():
    host = Host()
    host.update(**LARGE_READ)
    host.hang(**LARGE_READ)
    assert not host.alerts()


def test_many_small_packets_do_not_hide_a_mismatch():
    host = Host()
    host.update(**SMALL_READS)
    host.hang(**SMALL_READS)
    assert host.alerts()
    host.update(sent=SMALL_READS["sent"] + 20000, packets=SMALL_READS["packets"] + 20)
    assert not host.alerts(), "the packets that hung have arrived"


def test_large_packets_of_long_ago_do_not_hide_a_mismatch():
    host = Host()
    host.update(**LARGE_READ)
    host.now_s += PROOF_S
    host.hang(**LARGE_READ)
    assert host.alerts()


def test_mismatch_that_begins_in_mid_session_raises_an_alert_at_the_next_login():
    """An idle connection that has carried much data before does not clear it."""
    host = Host()
    idle_state = TcpState(0, 9000, 0, 0, 90 * MIB, 0, 0, 11000)
    host._session.connections[1] = Mock(peer=host._connection.peer, tcp_state=lambda: idle_state)
    host.update(**LARGE_READ)
    host.hang(**LARGE_READ)
    host.lose("reinstated")
    host.hang(sent=2000, packets=10)
    assert host.alerts() == ["ping -M do -s 8972 192.0.2.2"]


@pytest.mark.parametrize(
    "reason", ["no answer to a ping", "the initiator is unreachable", "reinstated"]
)
def test_host_that_repeatedly_loses_its_connection_raises_an_alert(reason):
    host = Host()
    for _ in range(3):
        assert not host.alerts()
        for _ in range(6):
            host.update(received=100)
        host.lose(reason)
    assert host.alerts() == ["ping -M do -s 8972 192.0.2.2"]
    host.now_s += WINDOW_S
    host.update()
    assert not host.alerts()


def test_network_boots_raise_no_alert():
    """iPXE never closes the connection from which it has loaded the kernel."""
    host = Host(isid=bytes.fromhex("40002723 5c1e"))
    for _ in range(5):
        host.update(received=100)
        host.lose("no answer to a ping")
    assert not host.alerts()


@pytest.mark.parametrize("reason", ["closed by the initiator", "dropped on purpose", "reinstated"])
def test_closed_connections_raise_no_alert(reason):
    """Many programs close their connection without a logout."""
    host = Host()
    for number in range(20):
        host.update(received=number)
        host.lose(reason)
    assert not host.alerts()


def fake_session(description, now_s):
    """Return a session, given its host, its target, and "+" if it responds, as in "a1+"."""
    host, target, *responds = description
    peer = SimpleNamespace(address="192.0.2.2", local_address="192.0.2.1")
    state = {"is_responding": bool(responds), "closed": False, "received_at_s": now_s - 45}
    connection = Mock(peer=peer, tcp_state=lambda: None, **state)
    login_result = SimpleNamespace(initiator_name=host, isid=bytes(6))
    return Mock(connections={0: connection}, device=target, login_result=login_result, **state)


@pytest.mark.parametrize(
    ("descriptions", "losses"),
    [
        pytest.param("a1 b1", {}, id="together"),
        pytest.param("a1 b1 c2+", {}, id="another cluster remains"),
        pytest.param("a1 b1 c1+", {"a": 3, "b": 3}, id="one remains"),
        pytest.param("a1 b2", {"a": 3, "b": 3}, id="separate targets"),
        pytest.param("a1 a1 a2", {"a": 3}, id="one host with three sessions"),
    ],
)
def test_timeouts_count_unless_a_whole_cluster_falls_silent(descriptions, losses):
    paths = FlappingPaths()
    for now_s in (100.0, 200.0, 300.0):
        sessions = [fake_session(description, now_s) for description in descriptions.split()]
        while silent := [session for session in sessions if not session.is_responding]:
            paths.update(sessions, now_s)
            paths.closed(silent[0], silent[0].connections[0], CloseReason.PING_TIMEOUT)
            sessions.remove(silent[0])
    assert {host.initiator: len(host.lost_at_s) for host in paths} == losses


def test_timeout_counts_again_after_the_cluster_has_resumed():
    paths = FlappingPaths()
    for now_s in (100.0, 200.0, 300.0):
        first, second = fake_session("a1", now_s), fake_session("b1", now_s)
        paths.update([first, second], now_s)
        first.is_responding = first.connections[0].is_responding = True
        paths.update([first, second], now_s)
        for session in (first, second):
            paths.closed(session, session.connections[0], CloseReason.PING_TIMEOUT)
    assert [host.initiator for host in paths] == ["a"]


async def test_dismissal_and_restore_forget_only_their_own_hosts(tmp_path):
    first, second, other = (f"iqn.2026-11.lab.example:{name}" for name in ("a", "b", "c"))
    disks = {name: {"path": f"{name}.img", "size": MIB} for name in ("data", "spare", "other")}
    targets = {
        TARGET: {"initiators": [first, second], "luns": {0: "data"}},
        f"{TARGET}2": {"initiators": [other], "luns": {0: "other"}},
    }
    async with serving(config_of(tmp_path, disks=disks, targets=targets), tmp_path) as live:

        def unsteady():
            return [alert.initiator for alert in live.app.alerts.find()]

        for name in (first, second, other):
            path = FlappingPath(name, "192.0.2.2")
            path.lost_at_s.extend([asyncio.get_running_loop().time()] * 3)
            live.app._host_alerts.flapping._hosts[name, path.address] = path
        assert str(live.app.alerts.find()[0].others[0]).endswith(f"host_unsteady:{first}")
        await succeeds("status", tmp_path / "config.toml", "--dismiss", f"host_unsteady:{first}")
        request = SnapshotRequest(disks=["spare", "data"], snapshot="lab")
        await live.app.handlers["snapshot"](request)
        await live.app.handlers["restore"](request.model_copy(update={"dry_run": True}))
        assert unsteady() == [second, other]
        await live.app.handlers["restore"](request)
        assert unsteady() == [other]


@pytest.mark.slow
@pytest.mark.usefixtures("steady_clock")
async def test_repeated_ping_timeouts_raise_an_alert(tmp_path):
    """A timeout that is caused by fault injection does not count."""
    pings = {"ping_interval_s": 0.1, "ping_timeout_s": 0.1}
    async with serving(config_of(tmp_path, server=pings), tmp_path) as live:
        for is_cut in (True, False, False, False):
            assert not live.app.status.alerts.find()
            peer = await live.log_in()
            if is_cut:
                live.app.faults.add({"freeze": True, "initiator": INITIATOR})
            await live.until(lambda: not live.app.connections.sessions.by_tsih)
            live.app.faults.clear()
            await peer.wait_closed()
        (alert,) = live.app.status.alerts.find()
        assert (alert.kind, alert.initiator) == ("host_unsteady", INITIATOR)
        assert "3 times" in alert.text


# With a real network


@pytest.fixture
def narrow(request):
    with narrow_bridge(*request.param) as networks:
        yield networks


@pytest.mark.exhaustive(after=1)
@pytest.mark.parametrize(
    ("narrow", "portal", "command"),
    [
        ((4000, 1500, 4), "192.0.2.1:3260", "ping -M do -s 3972 192.0.2.2"),
        ((1500, 1400, 6), "[2001:db8::1]:3260", "ping -M do -s 1452 2001:db8::2"),
    ],
    indirect=["narrow"],
)
async def test_mtu_mismatch_raises_an_alert_with_a_ping_command(tmp_path, narrow, portal, command):
    server, host = narrow
    async with serving(config_of(tmp_path, server={"portals": [portal]}), tmp_path) as live:
        enter(host)
        peer = await live.log_in()
        enter(server)
        assert not live.app.status.alerts.find()
        await peer.send(peer.scsi(cdbs.read_16(0, 128), read_bytes=65536)[1])
        alert = await _alert(live, peer)
        assert (alert.kind, alert.command) == ("host_unsteady", command)


async def _alert(live, peer):
    """Wait for an alert while the host keeps sending."""
    while not (found := live.app.status.alerts.find()):
        await peer.send(peer.nop_out()[1])
        await asyncio.sleep(0.1)  # the kernel retransmits the lost packets
    return found[0]
