"""The play on a good server, and on servers with a fault, which it must notice."""

import asyncio
from collections.abc import Callable
from dataclasses import replace

import pytest

from pyiscsi_target.client import ClientError, CommandFailed, Reservations, Result, Session, Status
from pyiscsi_target.demo.incidents import Incident
from pyiscsi_target.demo.node import Node
from pyiscsi_target.demo.outcome import Kept, Takeover
from pyiscsi_target.demo.scene import WINDOWS, Timing
from pyiscsi_target.demo.server import demo_server
from pyiscsi_target.demo.shared_log import DemoFailed, Record
from pyiscsi_target.demo.story import Event, EventType
from pyiscsi_target.scsi.reservations import State
from tests.support.scenarios.fast_failover import FAST

BLOCK = 512
POWER_OF_A = Incident("power", "A", 1.0)
POWER_OF_B = Incident("power", "B", 1.0)
NETWORK = Incident("network", "A", 1.0)
SLOW = Incident("slow", "A", 1.0)
ENDLESS = replace(FAST, together_s=60.0)  # until something fails
# The owner has time to answer, and the challenger to be refused, also on a busy machine.
PATIENT = replace(FAST, challenge_s=0.5, alone_s=0.5)


class Played:
    """A play on a running server. `at` runs a function when an event is told."""

    def __init__(self, server):
        self.events: list[Event] = []
        self.unit = server.app._units["quorum"]
        self._server = server
        self._hooks: dict[tuple[EventType, str], Callable[[], None]] = {}
        self.prepare(POWER_OF_A)

    def prepare(self, *incidents, timing=FAST):
        self.play = self._server.simulation(incidents, timing, self._on_event)
        self.a, self.b = self.play.nodes.values()

    async def run(self, *incidents, timing=FAST):
        self.prepare(*incidents, timing=timing)
        return await self.play.run()

    def at(self, type, who, hook):
        self._hooks[type, who] = hook

    def _on_event(self, event):
        self.events.append(event)
        if hook := self._hooks.pop((event.type, event.node), None):
            hook()

    @property
    def told(self):
        """What was told, without the records."""
        return [f"{e.node} {e.text}" for e in self.events if e.type != "record"]

    def put(self, lba, block):
        """Write to the disk directly."""
        assert self.unit.store.write_now(lba * BLOCK, [block])

    def forget(self, node=None):
        """Let the server forget the registration of a node, or the reservation."""
        known = self.unit.reservations
        state = replace(known, reservation=None)
        if node is not None:
            others = {nexus: key for nexus, key in known.registrations.items() if key != node.key}
            state = replace(known, registrations=others)
        self.unit._reservations = state
        self.unit._update_unrestricted()

    async def fails(self, complaint):
        with pytest.raises(DemoFailed, match=complaint):
            await self.play.run()
        assert self.a.session.closed
        assert self.b.session.closed


@pytest.fixture
async def played(tmp_path):
    async with demo_server(tmp_path) as server:
        played = Played(server)
        yield played
        await played.play.close()


class TestIncidents:
    async def test_the_owner_loses_its_power(self, played):
        outcome = await played.run(POWER_OF_A)
        (takeover,) = outcome.results
        assert isinstance(takeover, Takeover)
        assert (takeover.old, takeover.new, takeover.unfinished) == ("A", "B", True)
        assert takeover.first_record - takeover.last_record in (1, 2)
        assert takeover.challenge_s >= FAST.challenge_s
        assert min(takeover.noticed_s, takeover.target_s) > 0
        records = [int(event.disk) for event in played.events if event.type == "record"]
        gone = set(range(takeover.last_record + 1, takeover.first_record))  # never acknowledged
        assert records == sorted(set(range(1, outcome.last_record + 1)) - gone)
        assert [event.at_s for event in played.events] == sorted(e.at_s for e in played.events)
        beginnings = [
            "A logs in",
            "B logs in",
            "A registers key 000000414D736674",
            "B registers key 000000424D736674",
            "A reserves",
            "A LOSES POWER writing record",
            "B misses 2 heartbeats from A",
            "B challenges",
            "B challenge is not contested",
            "B preempts A",
            "B reads back all",
            "A reconnects",
            "A record",
            "A registers key 000000414D736674",
            "A reads all",
        ]
        assert len(played.told) == len(beginnings)
        for line, beginning in zip(played.told, beginnings, strict=True):
            assert line.startswith(beginning)
        assert set(played.unit.reservations.registrations.values()) == {
            played.a.key,
            played.b.key,
        }

    async def test_the_other_node_loses_its_power(self, played):
        outcome = await played.run(POWER_OF_B)
        assert outcome.results == [Kept("power", "A", "B")]
        assert played.told[5:-1] == ["B LOSES POWER", "B reconnects as the same nexus"]

    @pytest.mark.slow
    async def test_the_network_is_cut(self, played):
        """Both nodes reach the disk. The owner defends it, and the challenger loses."""
        outcome = await played.run(NETWORK, timing=PATIENT)
        assert outcome.results == [Kept("network", "A", "B")]
        told = [line.partition(":")[0] for line in played.told[5:-1]]
        assert told == [
            "A NETWORK DOWN",
            "B misses 2 heartbeats from A",
            "B challenges, waits 0.5 s",
            "A preempts the challenger",
            "B is preempted",
            f"B {[e for e in played.events if e.type == 'refused'][1].text.split(':')[0]}",
            "A can reach B again",
            "B registers key 000000424D736674",
        ]

    async def test_the_disk_is_slow(self, played):
        slow: list[int] = []
        played.at("power", "A", lambda: slow.append(played._server.app.faults.count))
        outcome = await played.run(SLOW)
        assert outcome.results == [Kept("slow", "A", "B")]
        assert (slow, played._server.app.faults.count) == ([1], 0)

    async def test_an_owner_that_does_not_defend_the_disk(self, played, monkeypatch):
        """It lives and writes. The disk refuses it, and it becomes the other node."""

        async def nothing(self):
            """Do not look for challengers."""

        monkeypatch.setattr(Node, "_renew", nothing)
        outcome = await played.run(NETWORK, POWER_OF_B)
        first, second = outcome.results
        assert isinstance(first, Takeover)
        assert isinstance(second, Takeover)
        assert (first.old, first.new, first.unfinished) == ("A", "B", False)
        assert (second.old, second.new, second.unfinished) == ("B", "A", True)

    async def test_a_button(self, played):
        """What it breaks comes before what is planned, and only when all is well."""
        played.prepare(POWER_OF_B, timing=replace(FAST, lead_s=0.5))
        played.play.press("slow")  # nothing has begun
        assert not played.play.is_steady
        played.at("record", "A", lambda: played.play.press("power"))
        played.at("power", "A", lambda: played.play.press("slow"))
        outcome = await played.play.run()
        first, second = outcome.results
        assert isinstance(first, Takeover)
        assert isinstance(second, Takeover)
        assert (first.new, second.new) == ("B", "A")


async def test_plays_follow_each_other_on_one_disk(played):
    """The server must not take the new play for a failover."""
    for _ in range(2):
        outcome = await played.run(POWER_OF_A)
        assert len(outcome.results) == 1
    names = [node.session.initiator.name for node in (played.a, played.b)]
    assert [[one.old, one.new] for one in played.unit.failovers()] == [names] * 2


class TestServersThatAreWrong:
    async def test_reservations_end_with_the_connection(self, played):
        played.at("power", "A", played.forget)
        await played.fails("lost the registration or the reservation of node A")

    async def test_a_registration_ends_with_the_connection(self, played, monkeypatch):
        async def only_b(self):
            return 3, [played.b.key]

        played.at("power", "A", lambda: monkeypatch.setattr(Reservations, "read_keys", only_b))
        await played.fails("lost the registration or the reservation of node A")

    async def test_clear_does_nothing(self, played, monkeypatch):
        monkeypatch.setattr(Reservations, "clear", nothing)
        await played.fails("a node is still registered after CLEAR")

    async def test_a_registration_is_not_kept(self, played, monkeypatch):
        monkeypatch.setattr(Reservations, "register", nothing)
        await played.fails("the registered keys do not match the keys of the two nodes")

    async def test_a_reservation_is_invisible(self, played, monkeypatch):
        monkeypatch.setattr(Reservations, "read_reservation", nothing)
        await played.fails("node B does not see the reservation")

    async def test_a_challenger_is_preempted_without_an_owner(self, played):
        def arm():
            played.at("wait", "B", lambda: played.forget(played.b))

        # The first wait is for heartbeats, the second is the challenge.
        played.at("wait", "B", arm)
        await played.fails("node B was preempted, but node A is off")

    async def test_a_preemption_does_nothing(self, played, monkeypatch):
        monkeypatch.setattr(Reservations, "preempt", nothing)
        await played.fails("node B is not the only registered node")

    async def test_a_preemption_gives_no_reservation(self, played, monkeypatch):
        preempt = Reservations.preempt

        async def and_release(self, key, victim, kind):
            await preempt(self, key, victim, kind)
            await self.release(key, kind)

        monkeypatch.setattr(Reservations, "preempt", and_release)
        await played.fails("node B does not hold the reservation")

    async def test_an_acknowledged_record_is_lost(self, played):
        played.at("power", "A", lambda: played.put(1, bytes(BLOCK)))
        await played.fails("record 1 of node A was acknowledged but is missing")

    async def test_a_record_is_overwritten(self, played):
        other = Record(1, "C").encode(BLOCK)
        played.at("power", "A", lambda: played.put(1, other))
        await played.fails("node C overwrote record 1 of node A")

    async def test_a_record_appears_that_nobody_has_written(self, played):
        def write_two():
            following = len(played.play.scene.log.writers) + 1
            for number in (following, following + 1):
                played.put(number, Record(number, "A").encode(BLOCK))

        played.at("power", "A", write_two)
        await played.fails("is on the disk, but no node wrote it")

    async def test_the_preempted_node_can_write(self, played, monkeypatch):
        def open_the_gate():
            monkeypatch.setattr(State, "conflicts", lambda *_: False)

        played.at("good", "B", open_the_gate)
        await played.fails("node A could write without a registration")

    async def test_a_refused_write_changes_the_disk(self, played, monkeypatch):
        write = Session.write

        async def always(self, lun, lba, data, **how):
            try:
                await write(self, lun, lba, data, **how)
            except CommandFailed:
                played.put(lba, bytes(data))
                raise

        monkeypatch.setattr(Session, "write", always)
        await played.fails("a rejected write modified the disk")

    async def test_the_new_owner_loses_its_reservation(self, played):
        played.at("refused", "A", played.forget)
        await played.fails("node B has lost its reservation")

    async def test_a_record_is_lost_after_the_takeover(self, played):
        played.at("refused", "A", lambda: played.put(2, bytes(BLOCK)))
        await played.fails("record 2 of node [AB] was acknowledged but is missing")

    async def test_the_disk_refuses_its_owner(self, played, monkeypatch):
        def close_the_gate():
            monkeypatch.setattr(
                State, "conflicts", lambda _, nexus, access: access.name == "WRITES"
            )
            played.unit.unrestricted = frozenset()

        played.prepare(timing=ENDLESS)
        played.at("record", "A", close_the_gate)
        with pytest.raises(CommandFailed, match="RESERVATION CONFLICT"):
            await played.play.run()


async def nothing(self, *_, **__):
    """Do nothing, with status GOOD."""


@pytest.mark.parametrize(("owner", "incidents"), [("A", []), ("B", [POWER_OF_A])])
async def test_an_error_while_an_owner_renews_ends_the_play(played, monkeypatch, owner, incidents):
    async def fails(self):
        if self.name == owner:
            raise ClientError("renewal")

    monkeypatch.setattr(Node, "_renew", fails)
    with pytest.raises(ClientError, match="renewal"):
        await played.run(*incidents, timing=ENDLESS)


async def test_a_refusal_without_a_conflict_is_an_error(played, monkeypatch):
    write = Session.write

    async def medium_error(self, lun, lba, data, **how):
        if self is played.a.session and played.play.scene.owner == "B":
            raise CommandFailed("WRITE(16)", lun, Result(Status.CHECK_CONDITION))
        await write(self, lun, lba, data, **how)

    monkeypatch.setattr(Session, "write", medium_error)
    with pytest.raises(CommandFailed, match="CHECK CONDITION"):
        await played.play.run()


async def test_cancelling_closes_the_sessions(played):
    playing = asyncio.create_task(played.play.run())
    challenging = asyncio.Event()
    played.at("wait", "B", challenging.set)
    await challenging.wait()
    playing.cancel()
    with pytest.raises(asyncio.CancelledError):
        await playing
    assert played.b.session.closed


def test_the_challenger_waits_for_more_than_two_renewals():
    for timing in (Timing(), WINDOWS):
        assert timing.challenge_s > 2 * timing.renew_s
        assert timing.slow_s < timing.renew_s
