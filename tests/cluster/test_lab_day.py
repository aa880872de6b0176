"""A day in a two-node Windows lab: after each step, the server reports what a person would say.

The nodes behave as Windows does. The owner checks its reservation every 3 s and rarely writes, the
other node is silent, and a challenger waits 7 s before it preempts the owner. The clock advances
only when the test says so, so every figure is exact.
"""

import asyncio

import pytest

from pyiscsi_target.admin.control.requests import ValidationRequest
from pyiscsi_target.client import Initiator, Portal, Reservations, ReservationType, Session
from pyiscsi_target.client.connection import on_connected
from pyiscsi_target.validate.nodes import isid_of
from tests.support.frontends.commands import succeeds
from tests.support.servers.live import MIB, config_of, serving
from tests.support.servers.server import TARGET
from tests.support.system.clock import ManualClock

TYPE = ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY
PREFIX = "iqn.1991-05.com.microsoft:"
WINDOWS_ISID = bytes.fromhex("400001370000")
RENEW_S, CHALLENGE_S = 3, 7
SETTLE_S = 180  # for sessions to time out, alerts to be raised and notifications to be sent
NIGHT_S = 14 * 3600


class Node:
    def __init__(self, lab, name, key):
        self.lab, self.name, self.key = lab, PREFIX + name, key
        self.session = None
        self.is_running = False
        self.is_owner = False

    async def start(self):
        """Boot or resume. The server has closed the session of a saved node, or does so now."""
        initiator = Initiator(self.name, WINDOWS_ISID)
        self.session = await Session.connect(self.lab.portal, TARGET, initiator)
        self.lab.sessions.append(self.session)
        self.disk = Reservations(self.session, 0)
        await self.session.ready(0)
        self.is_running = True

    async def write(self):
        await self.session.ready(0)
        await self.session.write(0, 0, bytes(512))

    async def reserve(self):
        await self.session.ready(0)
        await self.disk.register_and_ignore(self.key)
        await self.disk.reserve(self.key, TYPE)
        self.is_owner = True

    async def release(self):
        self.is_owner = False
        await self.disk.release(self.key, TYPE)
        await self.disk.register_and_ignore(0)

    async def preempt(self, owner):
        await self.session.ready(0)
        await self.disk.register_and_ignore(self.key)
        await self.lab.wait(CHALLENGE_S)
        await self.disk.preempt(self.key, owner.key, TYPE)
        self.is_owner, owner.is_owner = True, False

    def freeze(self):
        """Lose power, or be saved. Neither closes the connection."""
        self.is_running = False
        self.session._connected._transport.pause_reading()

    async def shut_down(self, *, logs_out):
        self.is_running = False
        if logs_out:
            await self.session.logout()
        else:
            self.session.drop()
        await self.lab.live.until(lambda: not self.connections())

    def connections(self):
        sessions = self.lab.live.app.connections.sessions.by_tsih.values()
        return [one.connection for one in sessions if one.login_result.initiator_name == self.name]

    async def pass_second(self):
        if self.is_owner and self.lab.clock.elapsed_s % RENEW_S == 0:
            await self.session.ready(0)
            await self.disk.read_reservation()
        for connection in self.connections():  # reply to the server's pings
            liveness = connection._liveness
            await self.lab.live.until(lambda: liveness._asked_at_s <= connection.received_at_s)  # noqa: B023


class Lab:
    def __init__(self, live, clock):
        self.live, self.clock = live, clock
        self.portal = Portal(*live.address())
        self.nodes = Node(self, "node1", 1), Node(self, "node2", 2)
        self.sessions = []
        self.messages = []
        self.alerts_seen = set()
        self.failovers_seen = 0
        live.app.alerts.notifier._send = self._receive

    async def _receive(self, name, entries):
        self.messages += [entry.text for of_target in entries.values() for entry in of_target]
        return {}

    async def wait(self, seconds):
        for _ in range(seconds):
            self.clock.elapsed_s += 1
            for _ in range(4):  # for the server's timers
                await asyncio.sleep(0)
            for node in self.nodes:
                if node.is_running:
                    await node.pass_second()
            self.alerts_seen.update(alert.kind for alert in self.live.app.alerts.find())

    async def until_renewal(self):
        await self.wait(RENEW_S - self.clock.elapsed_s % RENEW_S)

    async def pass_night(self):
        self.clock.elapsed_s += NIGHT_S
        await self.expect()

    def status(self):
        return self.live.app.status.report()

    def responding(self):
        sessions = self.status()["sessions"]
        return {one["initiator"].removeprefix(PREFIX): one["responding"] for one in sessions}

    async def expect(self, health="healthy", alerts=(), messages=(), failovers=(), briefly=()):
        """Let the lab settle, and check everything that was reported since the previous step."""
        await self.wait(SETTLE_S)
        status = self.status()
        assert (status["health"], [one["kind"] for one in status["alerts"]]) == (health, [*alerts])
        assert self.alerts_seen == {*alerts, *briefly}
        assert len(self.messages) == len(messages), self.messages
        for text, start in zip(self.messages, messages, strict=True):
            assert text.startswith(start)
        new = status["failovers"][self.failovers_seen :]
        assert [describe(failover) for failover in new] == [*failovers]
        self.messages, self.alerts_seen = [], set()
        self.failovers_seen += len(new)


def describe(failover):
    text = f"{failover['from']} to {failover['to']} in {failover['duration_s']:g} s"
    if failover["was_busy"]:
        text += f", {failover['gap_s']:g} s without writes"
    return text.replace(PREFIX, "")


@pytest.fixture
async def lab(tmp_path, monkeypatch):
    server = {"on_problem": ["true"], "poll_us": 0}
    disks = {"data": {"path": "ram:", "size": MIB}}
    async with serving(config_of(tmp_path, server=server, disks=disks), tmp_path) as live:
        with monkeypatch.context() as patch:
            lab = Lab(live, ManualClock(patch))
            yield lab
        for session in lab.sessions:
            session.drop()


async def validate(lab):
    """Provoke what the validator does, under the names of the real nodes."""
    announcements = []

    def announce(host, port):
        request = ValidationRequest(target=TARGET, run="1", peer=f"{host}:{port}")
        announcements.append(asyncio.ensure_future(lab.live.app.handlers["validation"](request)))

    async def connect(number):
        initiator = Initiator(f"{PREFIX}node{number}", isid_of(number, 1))
        session = await Session.connect(lab.portal, TARGET, initiator)
        await session.ready(0)
        await session.write(0, 0, bytes(512))
        await Reservations(session, 0).register(number)
        return session

    token = on_connected.set(announce)
    first, second = await connect(1), await connect(2)
    on_connected.reset(token)
    await first.write(0, 0, bytes(512))
    await Reservations(first, 0).reserve(1, TYPE)
    first.drop()
    await lab.wait(CHALLENGE_S)
    await Reservations(second, 0).preempt(2, 1, TYPE)
    await second.write(0, 0, bytes(512))
    await Reservations(second, 0).clear(2)
    await second.logout()


@pytest.mark.slow
async def test_every_report_of_a_day_is_true(lab, tmp_path):
    node1, node2 = lab.nodes
    await node1.start()
    await node2.start()
    await validate(lab)
    await lab.expect()

    # Format the disk on one node, and bring it online on the other.
    await node1.write()
    await lab.wait(60)
    await node2.write()
    await lab.expect()

    # The first node had not taken it offline.
    await node1.write()
    await lab.expect(
        "critical", ["two_writers"], ["Critical: node1 and node2 have written alternately"]
    )
    await succeeds("status", tmp_path / "config.toml", "--dismiss", "two_writers:data")
    await lab.expect()

    # Create the cluster, and move the disk deliberately.
    await node2.reserve()
    await lab.expect()
    await node2.release()
    await lab.wait(1)
    await node1.reserve()
    await lab.expect(
        messages=['node1 has taken over disk "data" from node2.'],
        failovers=["node2 to node1 in 1 s"],
    )

    # Pull the plug of the owner, whose disk is idle.
    await node1.write()
    await lab.wait(100)
    await lab.until_renewal()
    node1.freeze()
    await node2.preempt(node1)
    await lab.wait(4)
    assert lab.responding() == {"node1": False, "node2": True}
    await lab.wait(33)
    assert "node1" in lab.responding()  # the probe has not shortened the timeout
    await node2.write()
    await lab.expect(
        "warning",
        ["redundancy_lost"],
        ['node2 has taken over disk "data" from node1.', "Warning: node1 lost its connection"],
        ["node1 to node2 in 7 s"],
    )
    assert lab.status()["failovers"][-1]["gap_s"] > 140
    await node1.start()
    await lab.expect(messages=["Resolved: node1 lost its connection"])

    # Pull the other plug while a client is writing. The node reboots promptly.
    for _ in range(3):
        await lab.wait(1)
        await node2.write()
    node2.freeze()
    await node1.preempt(node2)
    await lab.wait(5)
    await node1.write()
    await lab.wait(20)
    await node2.start()
    await lab.expect(
        messages=['node1 has taken over disk "data" from node2.'],
        failovers=["node2 to node1 in 7 s, 12 s without writes"],
    )

    # Save both nodes for the night, and resume the owner first.
    node1.freeze()
    await lab.wait(30)
    node2.freeze()
    await lab.expect()
    await lab.pass_night()
    await node1.start()
    await lab.expect()
    await node2.start()
    await lab.expect()

    # Save them again, and start the other node first.
    node2.freeze()
    node1.freeze()
    await lab.expect()
    await lab.pass_night()
    await node2.start()
    await node2.preempt(node1)
    await node2.write()
    await lab.expect(briefly=["holder_gone"])
    await node1.start()
    await lab.expect()

    # Shut down one node after the other.
    for logs_out in (True, False):
        await node1.shut_down(logs_out=logs_out)
        await lab.wait(30)
        await node2.shut_down(logs_out=logs_out)
        await lab.expect()
        await lab.pass_night()
        await node2.start()
        await node1.start()
        await lab.expect()

    # The last node is shut down much later than the first.
    await node1.shut_down(logs_out=False)
    await lab.expect("warning", ["redundancy_lost"], ["Warning: node1 lost its connection"])
    await node2.shut_down(logs_out=False)
    await lab.expect(messages=["No node is connected, so this alert has ended: node1 lost"])

    # The owner fails, and the other node does not take over.
    await node2.start()
    await node1.start()
    await lab.wait(10)
    node2.freeze()
    await lab.expect("critical", ["holder_gone"], ["Critical: node2 holds the reservation"])
    await node1.shut_down(logs_out=True)
    await lab.expect(messages=["No node is connected, so this alert has ended: node2 holds"])
