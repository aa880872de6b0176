"""The warning about a vanished node or path."""

import socket

import pytest

from pyiscsi_target.admin.monitoring.alerts import lost_paths, redundancy
from pyiscsi_target.admin.monitoring.alerts.alert import Alert
from pyiscsi_target.admin.monitoring.alerts.flapping import IPXE_ISID
from pyiscsi_target.client import Initiator, Portal, Reservations, ReservationType, Session
from pyiscsi_target.client.initiator import random_isid
from tests.support.frontends.commands import succeeds
from tests.support.servers.live import MIB, config_of, serving
from tests.support.servers.server import TARGET

A, B = (f"iqn.2026-11.lab.example:{name}" for name in "ab")
SERVER = {"portals": ["127.0.0.1:0", "127.0.0.2:0"], "on_problem": ["true"]}
TYPE = ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY


class Cluster:
    """A server with two portals, whose alerts are updated after each step."""

    def __init__(self, live):
        self.live = live
        self.sessions = []

    async def connect(self, name, portal=0, isid=None):
        endpoint = self.live.app.running.portals[portal].endpoint
        initiator = Initiator(name, isid or random_isid())
        session = await Session.connect(Portal(endpoint.host, endpoint.port), TARGET, initiator)
        self.sessions.append(session)
        await session.ready(0)
        self.alerts()
        return session

    async def end(self, session, *, logs_out=False):
        sessions = self.live.app.connections.sessions.by_tsih
        before = len(sessions)
        if logs_out:
            await session.logout()
        else:
            session.drop()
        await self.live.until(lambda: len(sessions) < before)
        self.alerts()

    def alerts(self):
        for _ in range(3):  # to notice a loss, to raise its alert, and to report it
            self.live.app.status.measure(0.0)
        return [(alert.kind, alert.initiator) for alert in self.live.app.alerts.find()]

    def notified(self):
        """Return how many alerts have been reported as raised, and as resolved."""
        queue = self.live.app.alerts.notifier._queue
        return len(queue.begun), len(queue.ended)


@pytest.fixture
def config(tmp_path, monkeypatch):
    monkeypatch.setattr(redundancy, "GRACE_S", 0)
    monkeypatch.setattr(redundancy, "TOGETHER_S", 0)
    monkeypatch.setattr("pyiscsi_target.admin.monitoring.notifier.COLLECT_S", 3600)
    return config_of(tmp_path, server=SERVER, targets={TARGET: {"initiators": [A, B]}})


@pytest.fixture
async def cluster(config, tmp_path):
    async with serving(config, tmp_path) as live:
        cluster = Cluster(live)
        yield cluster
        for session in cluster.sessions:
            session.drop()


@pytest.mark.slow
async def test_vanished_node_is_one_warning_after_the_grace_period(cluster, monkeypatch, tmp_path):
    monkeypatch.setattr(redundancy, "GRACE_S", 3600)
    await cluster.connect(A)
    for session in [await cluster.connect(B, portal) for portal in (0, 1)]:
        await cluster.end(session)
    assert cluster.alerts() == []
    first_loss, _ = cluster.live.app._redundancy.paths.losses.values()
    first_loss.degraded_since_s -= 3600
    assert cluster.alerts() == [("redundancy_lost", B)]
    monkeypatch.setattr(redundancy, "GRACE_S", 0)
    status = cluster.live.app.status.report()
    assert (status["health"], status["problems"], status["summary"]) == ("warning", [], [])
    for command in ("status", "health", "stop --dry-run"):
        await succeeds(*command.split(), tmp_path / "config.toml")
    await cluster.connect(B, 0)
    assert "1 of its 2 paths" in cluster.live.app.alerts.find()[0].text
    await cluster.connect(B, 1)
    assert (cluster.alerts(), cluster.notified()) == ([], (1, 1))


@pytest.mark.slow
async def test_losing_the_last_path_is_reported_and_resolves_nothing(cluster, monkeypatch):
    await cluster.connect(A)
    for session in [await cluster.connect(B, portal) for portal in (0, 1)]:
        await cluster.end(session)
    monkeypatch.setattr(lost_paths, "KEPT_S", 0)
    assert (cluster.alerts(), cluster.notified()) == ([("redundancy_lost", B)], (1, 0))
    assert cluster.live.app.alerts.notifier._queue.begun[0].extent > 1  # it replaces the first


@pytest.mark.slow
async def test_lone_host_has_a_warning_only_if_some_paths_work(cluster, monkeypatch):
    monkeypatch.setattr(redundancy, "GRACE_S", 3600)
    for session in [await cluster.connect(A, portal) for portal in (0, 1)]:
        await cluster.end(session)
    monkeypatch.setattr(redundancy, "GRACE_S", 0)
    assert cluster.alerts() == []
    await cluster.connect(A)
    assert cluster.alerts() == [("redundancy_lost", A)]


@pytest.mark.slow
async def test_shutdown_raises_nothing_even_if_one_path_is_dropped(cluster, monkeypatch):
    monkeypatch.setattr(redundancy, "GRACE_S", 3600)
    await cluster.connect(A)
    first, second = [await cluster.connect(B, portal) for portal in (0, 1)]
    await cluster.end(first)
    await cluster.end(second, logs_out=True)
    monkeypatch.setattr(redundancy, "GRACE_S", 0)
    assert cluster.alerts() == []


@pytest.mark.slow
async def test_ipxe_raises_nothing(cluster):
    await cluster.connect(A)
    await cluster.end(await cluster.connect(B, isid=IPXE_ISID + bytes(2)))
    assert cluster.notified() == (0, 0)


@pytest.mark.slow
@pytest.mark.parametrize("uses_both", [False, True], ids=["boot firmware", "two adapters"])
async def test_a_new_address_replaces_only_a_silent_one(cluster, monkeypatch, uses_both):
    first = await cluster.connect(A)
    connect = socket.socket.connect

    def connect_from_other_address(self, address):
        if self.family == socket.AF_INET:  # the server also connects a netlink socket
            self.bind(("127.0.0.3", 0))
        connect(self, address)

    with monkeypatch.context() as patch:
        patch.setattr(socket.socket, "connect", connect_from_other_address)
        await cluster.connect(A)
    if uses_both:
        await first.ready(0)
    await cluster.end(first)
    assert bool(cluster.alerts()) == uses_both
    assert bool(cluster.live.app.status.report()["lost_paths"]) == uses_both


@pytest.mark.slow
async def test_node_with_one_path_may_return_through_another_portal(cluster):
    await cluster.connect(A)
    await cluster.end(await cluster.connect(B, 0))
    await cluster.end(await cluster.connect(B, 1), logs_out=True)
    assert (cluster.alerts(), cluster.notified()) == ([], (1, 1))


@pytest.mark.slow
async def test_vanished_owner_has_one_alert_before_and_after_the_failover(cluster):
    owner, standby = await cluster.connect(A), await cluster.connect(B)
    await Reservations(owner, 0).register(1)
    await Reservations(standby, 0).register(2)
    await Reservations(owner, 0).reserve(1, TYPE)
    await cluster.end(owner)
    assert cluster.alerts() == [("holder_gone", A)]
    await Reservations(standby, 0).preempt(2, 1, TYPE)
    assert cluster.alerts() == [("redundancy_lost", A)]


@pytest.mark.slow
async def test_missing_portal_explains_its_lost_paths(cluster):
    app = cluster.live.app
    missing = Alert("portal_missing", "", "", cause=str(app.running.portals[1].endpoint))
    app.alerts.add(lambda _: [missing, Alert("restart_required", "", "")])
    await cluster.connect(A, 0)
    await cluster.end(await cluster.connect(A, 1))
    assert cluster.alerts() == [("portal_missing", None), ("restart_required", None)]


@pytest.mark.slow
@pytest.mark.parametrize("command", [f"deny {B}", "portal disable 127.0.0.2"])
async def test_warning_ends_if_the_config_excludes_the_path(cluster, tmp_path, command):
    await cluster.connect(A)
    await cluster.end(await cluster.connect(B, 1))
    *words, argument = command.split()
    assert cluster.live.app.status.report()["lost_paths"]
    await succeeds(*words, tmp_path / "config.toml", argument)
    assert (cluster.alerts(), cluster.notified()) == ([], (1, 1))
    assert cluster.live.app.status.report()["lost_paths"] == []


@pytest.mark.slow
async def test_warning_lasts_while_the_config_allows_one_of_its_targets(cluster):
    await cluster.connect(A)
    await cluster.end(await cluster.connect(B))
    (loss,) = cluster.live.app._redundancy.paths.losses.values()
    loss.targets.add(f"{TARGET}-removed")
    assert cluster.alerts() == [("redundancy_lost", B)]


async def test_host_with_two_paths_may_return_from_new_addresses(cluster):
    await cluster.connect(A)
    for session in [await cluster.connect(B, portal) for portal in (0, 1)]:
        await cluster.end(session)
    paths = cluster.live.app._redundancy.paths
    paths.in_use[B] = {path._replace(address="192.0.2.2") for path in paths.losses}
    cluster.live.app._redundancy.update([], 0.0)
    assert not any(loss.has_alert for loss in paths.losses.values())


@pytest.mark.slow
async def test_node_shares_a_disk_with_one_that_is_only_registered(cluster, monkeypatch):
    monkeypatch.setattr(redundancy, "GRACE_S", 3600)
    registrant = await cluster.connect(A)
    await Reservations(registrant, 0).register(1)
    await cluster.end(registrant, logs_out=True)
    await cluster.end(await cluster.connect(B))
    await cluster.connect(A)
    monkeypatch.setattr(redundancy, "GRACE_S", 0)
    assert cluster.alerts() == [("redundancy_lost", B)]


async def test_warning_survives_restarts_until_it_is_dismissed(config, tmp_path, monkeypatch):
    async with serving(config, tmp_path) as live:
        cluster = Cluster(live)
        survivor = await cluster.connect(A)
        await cluster.end(await cluster.connect(B))
        monkeypatch.setattr(redundancy, "GRACE_S", 3600)
        await survivor.logout()
    async with serving(config, tmp_path) as live:
        cluster = Cluster(live)
        assert cluster.alerts() == []
        survivor = await cluster.connect(A)
        assert cluster.alerts() == [("redundancy_lost", B)]
        await succeeds("status", tmp_path / "config.toml", "--dismiss", "b")
        assert (cluster.alerts(), cluster.notified()) == ([], (1, 0))
        await survivor.logout()
    async with serving(config, tmp_path) as live:
        cluster = Cluster(live)
        survivor = await cluster.connect(A)
        assert cluster.alerts() == []
        await survivor.logout()


@pytest.mark.slow
async def test_only_the_node_that_was_missing_before_a_pause_is_reported_again(
    config, tmp_path, monkeypatch
):
    monkeypatch.setattr(lost_paths, "KEPT_S", 0)
    async with serving(config, tmp_path) as live:
        cluster = Cluster(live)
        owner, standby = await cluster.connect(A), await cluster.connect(B)
        with monkeypatch.context() as patch:
            patch.setattr(lost_paths, "KEPT_S", 3600)
            await cluster.end(standby)
        await cluster.end(owner)
    async with serving(config, tmp_path) as live:
        cluster = Cluster(live)
        owner = await cluster.connect(A)
        assert cluster.alerts() == []
        monkeypatch.setattr(redundancy, "RESUMED_S", 0)
        assert cluster.alerts() == [("redundancy_lost", B)]
        await owner.logout()


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["together", "dismissal", "logout"])
async def test_warning_does_not_return_after_a_pause(cluster, monkeypatch, ending):
    monkeypatch.setattr(redundancy, "RESUMED_S", 0)
    if ending == "together":
        monkeypatch.setattr(redundancy, "TOGETHER_S", 3600)
    owner = await cluster.connect(A)
    for session in [await cluster.connect(B, portal) for portal in (0, 1)]:
        await cluster.end(session)
    if ending == "dismissal":
        cluster.live.app._redundancy.dismiss(B)
    if ending == "logout":
        await cluster.end(await cluster.connect(B), logs_out=True)
    await cluster.end(owner)
    await cluster.connect(A)
    assert cluster.alerts() == []


async def test_nodes_may_start_in_any_order_after_a_restore(cluster, monkeypatch):
    expect_new_start = cluster.live.app._redundancy.expect_new_start
    survivor = await cluster.connect(A)
    await cluster.end(await cluster.connect(B))
    monkeypatch.setattr(redundancy, "GRACE_S", 3600)
    for is_off, restored, is_expected in ((False, B, True), (True, A, True), (True, B, False)):
        if is_off:
            await cluster.end(survivor)
        expect_new_start(restored.__eq__)
        if is_off:
            survivor = await cluster.connect(A)
        assert bool(cluster.alerts()) == is_expected


@pytest.mark.slow
async def test_alert_has_ended_for_lack_of_nodes_if_any_of_its_paths_is_off(cluster):
    losses = cluster.live.app._redundancy.paths.losses
    portal = cluster.live.app.running.portals[0].endpoint
    for name, address, off_since_s in ((A, "a", None), (A, "b", 1.0), (B, "c", None)):
        loss = lost_paths.Loss(0.0, set(), set(), off_since_s=off_since_s)
        losses[lost_paths.NetworkPath(name, address, portal)] = loss
    assert cluster.live.app._redundancy.is_off(A)
    assert not cluster.live.app._redundancy.is_off(B)


@pytest.mark.slow
async def test_cluster_is_off_even_if_another_one_is_running(tmp_path, monkeypatch):
    """They share only a read-only disk."""
    monkeypatch.setattr(redundancy, "GRACE_S", 0)
    (tmp_path / "setup.img").write_bytes(bytes(MIB))
    disks = {
        "disk": {"path": "ram:", "size": MIB},
        "setup": {"path": "setup.img", "read_only": True},
    }
    other = f"{TARGET}2"
    targets = {TARGET: {}, other: {"luns": {0: "setup"}}}
    async with serving(config_of(tmp_path, disks=disks, targets=targets), tmp_path) as live:
        await live.log_in(other)
        cluster = Cluster(live)
        first, second = await cluster.connect(A), await cluster.connect(B)
        await cluster.end(first)
        assert cluster.alerts() == [("redundancy_lost", A)]
        await cluster.end(second)
        assert cluster.alerts() == []
