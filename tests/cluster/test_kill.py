"""kill -9 at each step of a PERSISTENT RESERVE OUT, then a restart, with real processes.

An acknowledged change survives. An unacknowledged one is applied completely or not at all: it is
applied once the first of the two state files is written.
"""

import signal
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import pytest

from pyiscsi_target.client import (
    ConnectionLost,
    Initiator,
    Reservations,
    ReservationType,
    Session,
)
from tests.support.servers.crashing_server import STEPS, crashing_server
from tests.support.servers.live import config_of
from tests.support.servers.server import TARGET

KEY_A, KEY_B = 0xA, 0xB
KIND = ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY
A = Initiator("iqn.2026-11.example.test:a", bytes(5) + b"\x0a")
B = Initiator("iqn.2026-11.example.test:b", bytes(5) + b"\x0b")


@dataclass(frozen=True)
class State:
    """PRGENERATION, the keys by initiator port, and the key of the reservation's holder."""

    generation: int
    keys: dict[str, int]
    holder: int | None = None


NOTHING = State(0, {})
BOTH = {A.port_name: KEY_A, B.port_name: KEY_B}


@dataclass(frozen=True)
class Case:
    """One service action: the state before and after it, and its request."""

    before: State
    after: State
    request: Callable[[Reservations, Reservations, bool], Awaitable[None]]


CASES = {
    "REGISTER": Case(
        State(1, {B.port_name: KEY_B}),
        State(2, BOTH),
        lambda a, b, aptpl: a.register(KEY_A, aptpl=aptpl),
    ),
    "RESERVE": Case(State(2, BOTH), State(2, BOTH, KEY_A), lambda a, b, _: a.reserve(KEY_A, KIND)),
    "PREEMPT": Case(
        State(2, BOTH, KEY_A),
        State(3, {B.port_name: KEY_B}, KEY_B),
        lambda a, b, _: b.preempt(KEY_B, KEY_A, KIND),
    ),
    "CLEAR": Case(State(2, BOTH, KEY_A), State(3, {}), lambda a, b, _: b.clear(KEY_B)),
}
every_case = pytest.mark.parametrize("case", CASES.values(), ids=CASES)
both_aptpl = pytest.mark.parametrize("aptpl", [False, True], ids=["APTPL=0", "APTPL=1"])


class Cluster:
    """Both nodes' reservations at one running server."""

    def __init__(self, a, b):
        self.sessions = (a, b)
        self.a, self.b = Reservations(a, 0), Reservations(b, 0)

    @classmethod
    async def connect(cls, portal):
        sessions = [await Session.connect(portal, TARGET, who) for who in (A, B)]
        for session in sessions:
            await session.ready(0)
        return cls(*sessions)

    async def make(self, state, aptpl):
        await self.b.register(KEY_B, aptpl=aptpl)
        if A.port_name in state.keys:
            await self.a.register(KEY_A, aptpl=aptpl)
        if state.holder == KEY_A:
            await self.a.reserve(KEY_A, KIND)

    async def state(self):
        generation, registrations = await self.b.read_full_status()
        reservation = await self.b.read_reservation()
        return State(
            generation,
            {it.initiator_port or "": it.key for it in registrations},
            reservation.key if reservation is not None else None,
        )

    async def close(self):
        for session in self.sessions:
            await session.close()


async def state_after_restart(config, boot_id=None):
    with crashing_server(config, boot_id=boot_id) as server:
        cluster = await Cluster.connect(server.portal)
        found = await cluster.state()
        await cluster.close()
        assert server.stop() == 0
    return found


async def die_at(config, case, aptpl, step):
    """Send the request, and check that the server is killed at `step`."""
    with crashing_server(config, step) as server:
        cluster = await Cluster.connect(server.portal)
        await cluster.make(case.before, aptpl)
        assert await cluster.state() == case.before
        server.arm()
        with pytest.raises(ConnectionLost):
            await case.request(cluster.a, cluster.b, aptpl)
        assert server.wait() == -signal.SIGKILL
        await cluster.close()


@pytest.fixture
def config(tmp_path):
    config_of(tmp_path, server={"state_dir": tmp_path / "state"})
    return tmp_path / "config.toml"


@pytest.mark.slow(after=1)
@every_case
@both_aptpl
@pytest.mark.parametrize("step", STEPS)
async def test_kill_at_any_step_leaves_the_old_or_the_new_state(config, case, aptpl, step):
    """SPC-5 5.14.4: A reservation that was acknowledged survives a server crash. An unacknowledged
    one is applied completely or not at all.
    """
    await die_at(config, case, aptpl, step)
    done = STEPS.index(step) >= STEPS.index("first written")
    assert await state_after_restart(config) == (case.after if done else case.before)


@pytest.mark.slow(after=1)
@every_case
@both_aptpl
async def test_acknowledged_change_survives_an_immediate_kill(config, case, aptpl):
    with crashing_server(config) as server:
        cluster = await Cluster.connect(server.portal)
        await cluster.make(case.before, aptpl)
        await case.request(cluster.a, cluster.b, aptpl)
        server.kill()
        await cluster.close()
    assert await state_after_restart(config) == case.after


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("step", ["first half written", "committed"])
@both_aptpl
async def test_reservations_survive_a_reboot(config, step, aptpl):
    """SPC-5 5.14.4: Reservations with APTPL=1 survive a power loss. The others are kept too."""
    case = CASES["PREEMPT"]
    await die_at(config, case, aptpl, step)
    kept = case.before if step == "first half written" else case.after
    expected = State(0, kept.keys, kept.holder)
    assert await state_after_restart(config, boot_id="another boot") == expected


@pytest.mark.slow
async def test_move_to_another_machine_keeps_the_generation(tmp_path):
    """With `moves`, a new boot ID counts as a restart."""
    config_of(tmp_path, server={"moves": True})
    case, config = CASES["PREEMPT"], tmp_path / "config.toml"
    await die_at(config, case, aptpl=False, step="committed")
    assert await state_after_restart(config, boot_id="other machine") == case.after


@pytest.mark.slow
async def test_server_saves_again_after_it_was_killed_while_saving(config):
    """The leftovers of an interrupted save do not block the next one."""
    case = CASES["PREEMPT"]
    for step in (
        "first half written",
        "second half written",
        "first half written",
        "first written",
    ):
        with crashing_server(config, step) as server:
            cluster = await Cluster.connect(server.portal)
            await cluster.b.register_and_ignore(KEY_B, aptpl=True)
            await cluster.a.register_and_ignore(KEY_A, aptpl=True)
            server.arm()
            with pytest.raises(ConnectionLost):
                await case.request(cluster.a, cluster.b, True)
            server.wait()
            await cluster.close()
    found = await state_after_restart(config)
    assert found.keys == {B.port_name: KEY_B}
