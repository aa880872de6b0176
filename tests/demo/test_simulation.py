"""The simulation against a correct server, and against faulty servers that it must detect."""

import asyncio
from collections.abc import Callable
from dataclasses import replace

import pytest

from pyiscsi_target.client import ClientError, CommandFailed, Reservations, Result, Session, Status
from pyiscsi_target.demo import shared_log
from pyiscsi_target.demo.incidents import Incident
from pyiscsi_target.demo.node import Node
from pyiscsi_target.demo.outcome import Kept, Outcome, Takeover
from pyiscsi_target.demo.scene import WINDOWS, Timing
from pyiscsi_target.demo.server import demo_server
from pyiscsi_target.demo.shared_log import DemoFailed, Record
from pyiscsi_target.demo.simulation import RECOVERY_MAXIMUM_S
from pyiscsi_target.demo.story import Event, EventType
from pyiscsi_target.scsi.reservations import State
from tests.support.scenarios.fast_failover import FAST
from tests.support.storage.logical_unit import overwrite_raw_image

BLOCK = 512
RING_BLOCKS = 16
POWER_OF_A = Incident("power", "A", 1.0)
POWER_OF_B = Incident("power", "B", 1.0)
NETWORK = Incident("network", "A", 1.0)
SLOW = Incident("slow", "A", 1.0)
ENDLESS = replace(FAST, together_s=60.0)  # until something fails


class Scenario:
    """A simulation on a running server. `at` registers a hook for an event."""

    def __init__(self, server):
        self.events: list[Event] = []
        self.unit = server.app._units["quorum"]
        self._server = server
        self._hooks: dict[tuple[EventType, str], Callable[[], None]] = {}
        self._running: asyncio.Task[Outcome]
        self.prepare(POWER_OF_A)

    def prepare(self, *incidents, timing=FAST):
        self.simulation = self._server.simulation(incidents, timing, self._on_event)
        self.a, self.b = self.simulation.nodes.values()

    async def run(self, *incidents, timing=FAST):
        self.prepare(*incidents, timing=timing)
        return await self._server.perform(self.simulation)

    def start(self, *incidents, timing=FAST):
        self.prepare(*incidents, timing=timing)
        self._running = asyncio.create_task(self._server.perform(self.simulation))
        return self._running

    async def until(self, condition):
        """Wait for a condition, during which the run that `start` began must not end."""
        while not condition():
            await asyncio.wait([self._running], timeout=FAST.record_s)
            assert not self._running.done(), self._running.result()

    async def write(self, count):
        """Wait until the nodes have written `count` more records."""
        log = self.simulation.scene.log
        last = log.last_number + count
        await self.until(lambda: log.last_number >= last)

    def at(self, type, who, hook):
        self._hooks[type, who] = hook

    def _on_event(self, event):
        self.events.append(event)
        if hook := self._hooks.pop((event.type, event.node), None):
            hook()

    @property
    def transcript(self):
        """The event lines, without the records."""
        return [f"{e.node} {e.text}" for e in self.events if e.type != "record"]

    def put(self, lba, block):
        """Write to the disk directly."""
        overwrite_raw_image(self.unit, lba * BLOCK, block)

    def forget(self, node=None):
        """Remove a node's registration, or else the reservation, from the server."""
        known = self.unit.reservations
        state = replace(known, reservation=None)
        if node is not None:
            others = {nexus: key for nexus, key in known.registrations.items() if key != node.key}
            state = replace(known, registrations=others)
        self.unit._reservations = state
        self.unit._update_unrestricted()

    async def fails(self, message):
        with pytest.raises(DemoFailed, match=message):
            await self.simulation.run()
        assert self.a.session.closed
        assert self.b.session.closed


@pytest.fixture
async def scenario(tmp_path):
    async with demo_server(tmp_path) as server:
        scenario = Scenario(server)
        yield scenario
        await scenario.simulation.close()


class TestIncidents:
    async def test_other_node_takes_over_when_the_owner_loses_power(self, scenario):
        outcome = await scenario.run(POWER_OF_A)
        (takeover,) = outcome.results
        assert isinstance(takeover, Takeover)
        assert (takeover.old, takeover.new, takeover.unfinished) == ("A", "B", True)
        assert takeover.first_record - takeover.last_record in (1, 2)
        assert takeover.challenge_s >= FAST.challenge_s
        assert takeover.gap_s == pytest.approx(scenario.unit.monitor.failover_watch.past[-1].gap_s)
        assert min(takeover.noticed_s, takeover.target_s) > 0
        records = [int(event.disk) for event in scenario.events if event.type == "record"]
        unacknowledged = set(
            range(takeover.last_record + 1, takeover.first_record)
        )  # never acknowledged
        assert records == sorted(set(range(1, outcome.last_record + 1)) - unacknowledged)
        assert [event.at_s for event in scenario.events] == sorted(e.at_s for e in scenario.events)
        prefixes = [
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
        assert len(scenario.transcript) == len(prefixes)
        for line, prefix in zip(scenario.transcript, prefixes, strict=True):
            assert line.startswith(prefix)
        assert set(scenario.unit.reservations.registrations.values()) == {
            scenario.a.key,
            scenario.b.key,
        }

    @pytest.mark.slow
    async def test_owner_keeps_the_disk_when_the_other_node_loses_power(self, scenario):
        outcome = await scenario.run(POWER_OF_B)
        assert outcome.results == [Kept("power", "A", "B")]
        assert scenario.transcript[5:-1] == ["B LOSES POWER", "B reconnects as the same nexus"]

    @pytest.mark.slow
    async def test_owner_defends_the_disk_during_a_network_partition(
        self, steady_clock, scenario, monkeypatch
    ):
        execute = Session.execute

        async def execute_in_no_time(*arguments, **options):
            """The owner must respond during the challenge, however slow the disk is."""
            with steady_clock.stopped():
                return await execute(*arguments, **options)

        monkeypatch.setattr(Session, "execute", execute_in_no_time)
        registered = []

        def after_the_challenge():
            scenario.at("good", "A", lambda: registered.append(scenario.b.registered))

        scenario.at("wait", "B", after_the_challenge)
        outcome = await scenario.run(NETWORK)
        assert registered == [False]  # as soon as the owner has removed the key
        assert outcome.results == [Kept("network", "A", "B")]
        transcript = [line.partition(":")[0] for line in scenario.transcript[5:-1]]
        assert transcript == [
            "A NETWORK DOWN",
            "B misses 2 heartbeats from A",
            "B challenges, waits 0.05 s",
            "A preempts the challenger",
            "B is preempted",
            f"B {[e for e in scenario.events if e.type == 'refused'][1].text.split(':')[0]}",
            "A can reach B again",
            "B registers key 000000424D736674",
        ]

    async def test_owner_keeps_a_slow_disk(self, scenario):
        slow: list[int] = []
        scenario.at("power", "A", lambda: slow.append(scenario._server.app.faults.count))
        outcome = await scenario.run(SLOW)
        assert outcome.results == [Kept("slow", "A", "B")]
        assert (slow, scenario._server.app.faults.count) == ([1], 0)

    async def test_owner_that_does_not_defend_the_disk_loses_it(self, scenario, monkeypatch):
        """It keeps writing, gets a reservation conflict, and rejoins as the standby."""
        renew = Node._renew

        async def only_b_defends(self):
            """Otherwise, on a busy machine, A could take the disk back before B loses power."""
            if self.name == "B":
                await renew(self)

        monkeypatch.setattr(Node, "_renew", only_b_defends)
        outcome = await scenario.run(NETWORK, POWER_OF_B)
        first, second = outcome.results
        assert isinstance(first, Takeover)
        assert isinstance(second, Takeover)
        assert (first.old, first.new, first.unfinished) == ("A", "B", False)
        assert (second.old, second.new, second.unfinished) == ("B", "A", True)
        assert min(first.noticed_s, first.challenge_s, first.target_s) >= 0

    @pytest.mark.slow
    async def test_slow_first_write_does_not_shorten_the_detection(self, scenario, monkeypatch):
        """The server's gap ends when the write arrives, long before it is acknowledged."""
        write = Session.write

        async def acknowledge_late(self, lun, lba, data, **options):
            await write(self, lun, lba, data, **options)
            scene = scenario.simulation.scene
            if scene.pending_takeover:
                scene._started_s -= 10

        monkeypatch.setattr(Session, "write", acknowledge_late)
        (takeover,) = (await scenario.run(POWER_OF_A)).results
        assert takeover.noticed_s > 0
        assert takeover.challenge_s >= FAST.challenge_s

    @pytest.mark.slow
    async def test_partition_lasts_until_a_slow_takeover_is_complete(self, scenario, monkeypatch):
        """The old owner finds itself fenced before the new one has checked its PREEMPT."""
        preempt = Reservations.preempt

        async def respond_late(self, key, victim, kind):
            await preempt(self, key, victim, kind)
            while scenario.a.state != "fenced":  # noqa: ASYNC110 - there is no event to wait for
                await asyncio.sleep(FAST.heartbeat_s)
            await asyncio.sleep(5 * FAST.alone_s)

        monkeypatch.setattr(Node, "_renew", do_nothing)
        monkeypatch.setattr(Reservations, "preempt", respond_late)
        (takeover,) = (await scenario.run(NETWORK)).results
        assert takeover.new == "B"


class TestPresenter:
    async def test_nothing_fails_and_the_run_continues_until_it_is_finished(self, scenario):
        running = scenario.start(POWER_OF_A, timing=replace(FAST, lead_s=0.0, together_s=0.0))
        scenario.simulation.take_control()
        await scenario.write(20)
        scenario.simulation.finish()
        outcome = await running
        assert outcome.results == []
        assert scenario.transcript[5:] == [f"B reads all {outcome.last_record} records"]

    async def test_press_takes_control_and_is_ignored_during_an_incident(self, scenario):
        scenario.at("record", "A", lambda: scenario.simulation.press("power"))
        scenario.at("power", "A", lambda: scenario.simulation.press("slow"))
        running = scenario.start(POWER_OF_B, timing=replace(FAST, lead_s=60.0))
        await scenario.until(lambda: scenario.simulation.scene.owner == "B")
        assert scenario.simulation.is_controlled
        scenario.simulation.finish()
        assert [result.new for result in (await running).results] == ["B"]

    async def test_second_press_does_not_replace_one_that_has_yet_to_start(self, scenario):
        running = scenario.start(timing=replace(FAST, together_s=60.0))
        await scenario.until(lambda: scenario.simulation.is_steady)
        scenario.simulation.press("power")
        assert not scenario.simulation.accepts_press
        scenario.simulation.press("slow")
        scenario.simulation.finish()
        assert [result.new for result in (await running).results] == ["B"]

    @pytest.mark.slow(after=1)
    @pytest.mark.parametrize("button", ["finish", "take_control"])
    async def test_failover_that_has_begun_completes(self, scenario, button):
        running = scenario.start(POWER_OF_A, POWER_OF_B)
        scenario.at("power", "A", getattr(scenario.simulation, button))
        if button == "take_control":
            await scenario.until(lambda: scenario.simulation.is_controlled)
            await scenario.until(lambda: scenario.simulation.is_steady)
            await scenario.write(20)
            scenario.simulation.finish()
        assert [result.new for result in (await running).results] == ["B"]
        assert scenario.a.is_healthy

    async def test_long_pause_is_not_mistaken_for_a_failed_recovery(self, scenario):
        running = scenario.start()
        scenario.simulation.take_control()
        await scenario.write(1)
        scenario.simulation.scene._started_s -= 2 * RECOVERY_MAXIMUM_S
        await scenario.write(20)
        scenario.simulation.finish()
        await running


@pytest.fixture
def small_ring(monkeypatch):
    monkeypatch.setattr(shared_log, "CHUNK_BLOCKS", 2)
    monkeypatch.setattr(shared_log, "RING_BLOCKS", RING_BLOCKS)


@pytest.mark.usefixtures("small_ring")
class TestLongRuns:
    @pytest.mark.slow(after=1)
    @pytest.mark.parametrize("failovers", [2, 8])
    async def test_records_and_results_are_bounded(self, scenario, monkeypatch, failovers):
        monkeypatch.setattr("pyiscsi_target.demo.scene.RESULTS_MAXIMUM", 1)
        running = scenario.start()
        scenario.simulation.take_control()
        for _ in range(failovers):
            await scenario.write(RING_BLOCKS)
            scenario.simulation.press("power")
            await scenario.until(lambda: not scenario.simulation.is_steady)
            await scenario.until(lambda: scenario.simulation.is_steady)
        scenario.simulation.finish()
        outcome = await running
        assert (len(outcome.results), outcome.omitted_results) == (1, failovers - 1)
        assert 0 < outcome.last_record - outcome.retired_records <= RING_BLOCKS
        assert await scenario.a.session.read(0, 1 + RING_BLOCKS, 1) == bytes(BLOCK)

    async def test_next_run_erases_a_log_that_has_wrapped_around(self, scenario):
        for number in range(2, RING_BLOCKS + 2):
            scenario.put(shared_log.block_of(number), Record(number, "B").encode(BLOCK))
        await scenario.a.log_in()
        await scenario.b.log_in()
        await scenario.a.clear_disk()
        assert not any(await scenario.a.session.read(0, 1, RING_BLOCKS))

    async def test_lost_record_is_detected_before_its_block_is_reused(self, scenario):
        scenario.prepare(timing=ENDLESS)
        scenario.at("record", "A", lambda: scenario.put(1, bytes(BLOCK)))
        await scenario.fails("record 1 of node A was acknowledged but is missing")


@pytest.mark.slow
async def test_consecutive_simulations_each_record_one_failover(scenario):
    """The server must not mistake the start of a new simulation for a failover."""
    for _ in range(2):
        outcome = await scenario.run(POWER_OF_A)
        assert len(outcome.results) == 1
    names = [node.session.initiator.name for node in (scenario.a, scenario.b)]
    assert [[one.old, one.new] for one in scenario.unit.monitor.failover_watch.past] == [names] * 2


class TestFaultyServers:
    async def test_reservation_lost_with_the_connection_is_detected(self, scenario):
        scenario.at("power", "A", scenario.forget)
        await scenario.fails("lost the registration or the reservation of node A")

    @pytest.mark.slow
    async def test_registration_lost_with_the_connection_is_detected(self, scenario, monkeypatch):
        async def only_b(self):
            return 3, [scenario.b.key]

        scenario.at("power", "A", lambda: monkeypatch.setattr(Reservations, "read_keys", only_b))
        await scenario.fails("lost the registration or the reservation of node A")

    async def test_ineffective_clear_is_detected(self, scenario, monkeypatch):
        monkeypatch.setattr(Reservations, "clear", do_nothing)
        await scenario.fails("a node is still registered after CLEAR")

    async def test_ineffective_register_is_detected(self, scenario, monkeypatch):
        monkeypatch.setattr(Reservations, "register", do_nothing)
        await scenario.fails("the registered keys do not match the keys of the two nodes")

    async def test_invisible_reservation_is_detected(self, scenario, monkeypatch):
        monkeypatch.setattr(Reservations, "read_reservation", do_nothing)
        await scenario.fails("node B does not see the reservation")

    async def test_challenger_preempted_without_an_owner_is_detected(self, scenario):
        def arm():
            scenario.at("wait", "B", lambda: scenario.forget(scenario.b))

        # The first wait is for heartbeats, the second is the challenge.
        scenario.at("wait", "B", arm)
        await scenario.fails("node B was preempted, but node A is off")

    @pytest.mark.slow
    async def test_ineffective_preempt_is_detected(self, scenario, monkeypatch):
        monkeypatch.setattr(Reservations, "preempt", do_nothing)
        await scenario.fails("node B is not the only registered node")

    @pytest.mark.slow
    async def test_preempt_without_a_new_reservation_is_detected(self, scenario, monkeypatch):
        preempt = Reservations.preempt

        async def and_release(self, key, victim, kind):
            await preempt(self, key, victim, kind)
            await self.release(key, kind)

        monkeypatch.setattr(Reservations, "preempt", and_release)
        await scenario.fails("node B does not hold the reservation")

    @pytest.mark.slow
    async def test_lost_acknowledged_record_is_detected(self, scenario):
        scenario.at("power", "A", lambda: scenario.put(1, bytes(BLOCK)))
        await scenario.fails("record 1 of node A was acknowledged but is missing")

    @pytest.mark.slow
    async def test_overwritten_record_is_detected(self, scenario):
        other = Record(1, "C").encode(BLOCK)
        scenario.at("power", "A", lambda: scenario.put(1, other))
        await scenario.fails("node C overwrote record 1 of node A")

    @pytest.mark.slow
    async def test_record_that_no_node_wrote_is_detected(self, scenario):
        def write_two():
            following = len(scenario.simulation.scene.log.writers) + 1
            for number in (following, following + 1):
                scenario.put(number, Record(number, "A").encode(BLOCK))

        scenario.at("power", "A", write_two)
        await scenario.fails("is on the disk, but no node wrote it")

    @pytest.mark.slow
    async def test_write_by_the_preempted_node_is_detected(self, scenario, monkeypatch):
        def allow_everything():
            monkeypatch.setattr(State, "conflicts", lambda *_: False)

        scenario.at("good", "B", allow_everything)
        await scenario.fails("node A could write without a registration")

    @pytest.mark.slow
    async def test_rejected_write_that_changes_the_disk_is_detected(self, scenario, monkeypatch):
        write = Session.write

        async def always(self, lun, lba, data, **options):
            try:
                await write(self, lun, lba, data, **options)
            except CommandFailed:
                scenario.put(lba, bytes(data))
                raise

        monkeypatch.setattr(Session, "write", always)
        await scenario.fails("a rejected write modified the disk")

    @pytest.mark.slow
    async def test_reservation_lost_by_the_new_owner_is_detected(self, scenario):
        scenario.at("refused", "A", scenario.forget)
        await scenario.fails("node B has lost its reservation")

    @pytest.mark.slow
    async def test_record_lost_after_the_takeover_is_detected(self, scenario):
        scenario.at("refused", "A", lambda: scenario.put(2, bytes(BLOCK)))
        await scenario.fails("record 2 of node [AB] was acknowledged but is missing")

    async def test_conflict_for_the_owner_stops_the_simulation(self, scenario, monkeypatch):
        def reject_writes():
            monkeypatch.setattr(
                State, "conflicts", lambda _, nexus, access: access.name == "WRITES"
            )
            scenario.unit.unrestricted = frozenset()

        scenario.prepare(timing=ENDLESS)
        scenario.at("record", "A", reject_writes)
        with pytest.raises(CommandFailed, match="RESERVATION CONFLICT"):
            await scenario.simulation.run()


async def do_nothing(self, *_, **__):
    """Do nothing, with status GOOD."""


@pytest.mark.slow
@pytest.mark.parametrize(("owner", "incidents"), [("A", []), ("B", [POWER_OF_A])])
async def test_error_during_a_renewal_stops_the_simulation(scenario, monkeypatch, owner, incidents):
    async def fails(self):
        if self.name == owner:
            raise ClientError("renewal")

    monkeypatch.setattr(Node, "_renew", fails)
    with pytest.raises(ClientError, match="renewal"):
        await scenario.run(*incidents, timing=ENDLESS)


@pytest.mark.slow
async def test_failure_other_than_a_conflict_is_an_error(scenario, monkeypatch):
    write = Session.write

    async def medium_error(self, lun, lba, data, **options):
        if self is scenario.a.session and scenario.simulation.scene.owner == "B":
            raise CommandFailed("WRITE(16)", lun, Result(Status.CHECK_CONDITION))
        await write(self, lun, lba, data, **options)

    monkeypatch.setattr(Session, "write", medium_error)
    with pytest.raises(CommandFailed, match="CHECK CONDITION"):
        await scenario.simulation.run()


@pytest.mark.slow
async def test_cancelling_closes_the_sessions(scenario):
    running = asyncio.create_task(scenario.simulation.run())
    challenging = asyncio.Event()
    scenario.at("wait", "B", challenging.set)
    await challenging.wait()
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running
    assert scenario.b.session.closed


def test_the_challenger_waits_for_more_than_two_renewals():
    for timing in (Timing(), WINDOWS):
        assert timing.challenge_s > 2 * timing.renew_s
        assert timing.slow_s < timing.renew_s
