"""What the server adds to a session with several connections: access, fencing, liveness, memory."""

import asyncio

import pytest

from pyiscsi_target.admin.control import ask
from pyiscsi_target.client import LoginRefused
from pyiscsi_target.client.cdbs import write_16
from pyiscsi_target.iscsi.constants import LoginStatus, TaskManagement
from pyiscsi_target.iscsi.pdu import ScsiResponse
from pyiscsi_target.scsi.task import Status
from pyiscsi_target.server.close_reason import CloseReason
from tests.conformance.test_section_4_connections import content, finish_answering
from tests.server.test_blackhole import FREEZE, OTHER, assert_silent
from tests.server.test_dead_paths import pass_time
from tests.support.frontends.commands import succeeds
from tests.support.protocol.multiple_connections import BLOCK, Connections, config_with
from tests.support.protocol.reserving import PREEMPT_AND_ABORT, REGISTER, RESERVE, reserve_out
from tests.support.servers.live import MIB, serving

SECOND_HOST = "127.0.0.2"


@pytest.fixture
async def live(tmp_path):
    async with serving(config_with(tmp_path), tmp_path) as live:
        yield live


@pytest.fixture
def session(live):
    with Connections(live.address()) as connections:
        yield connections


async def test_a_session_has_one_connection_by_default(tmp_path):
    async with serving(config_with(tmp_path, connections=None), tmp_path) as live:
        with Connections(live.address()) as session, pytest.raises(LoginRefused) as refused:
            await session.open()
        assert refused.value.status == LoginStatus.TOO_MANY_CONNECTIONS


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("cid", [1, 2])
@pytest.mark.parametrize(
    ("rule", "status"),
    [
        ({"chap": {"user": "host", "secret_file": "secret"}}, LoginStatus.AUTHENTICATION_FAILURE),
        ({"luns": {"1": "disk"}}, LoginStatus.AUTHORIZATION_FAILURE),
    ],
)
async def test_a_known_tsih_grants_nothing(tmp_path, rule, status, cid):
    (tmp_path / "secret").write_text("a long enough secret")
    config = config_with(tmp_path, initiators=[{"address": SECOND_HOST, **rule}, "*"])
    async with serving(config, tmp_path) as live:
        with Connections(live.address()) as session:
            first, third = await session.add(1), await session.add(3)
            with pytest.raises(LoginRefused) as refused:
                await session.add(cid, source=SECOND_HOST)
            assert refused.value.status == status
            assert await content(first, 0) == await content(third, 0) == b"\0"


async def test_no_connection_of_a_fenced_node_writes(live, session):
    first, second = await session.open()
    other = await live.log_in(initiator=OTHER)
    await reserve_out(first, REGISTER, 0, 1)
    await reserve_out(second, RESERVE, 1)
    await reserve_out(other, REGISTER, 0, 2)
    _, receiving = second.scsi(write_16(0, 1), data=b"a" * BLOCK, serve=False)
    await second.send(receiving)
    r2t = await second.r2t()
    delayed, (tag, early) = first.write(1, b"b"), second.write(2, b"c")
    await second.send(early)
    await second.round_trip()

    await reserve_out(other, PREEMPT_AND_ABORT, 2, 1)
    await second.send(second.data_out(r2t, b"a" * BLOCK))
    assert (await first.run(delayed)).status == Status.CHECK_CONDITION
    assert (await second.finish(tag)).status != Status.GOOD
    assert [await content(first, lba) for lba in range(3)] == [b"\0"] * 3


async def test_abort_covers_all_connections_and_answers_a_command_that_overtook_it(live, session):
    first, second = await session.open()
    store = live.hold()
    (covered, earlier), (tag, abort) = (
        second.read(0),
        first.management(TaskManagement.ABORT_TASK_SET),
    )
    later, read = second.read(1)
    await second.send(earlier, read)
    await second.round_trip()
    await first.send(abort)
    await finish_answering(first, tag, second)
    store.gate.set()
    response = await second.finish(later)
    assert isinstance(response.pdu, ScsiResponse)
    assert response.asc == (0x47, 0x7F)
    await live.until(lambda: not live.app._units["disk"].tasks.unfinished)
    await second.round_trip()
    assert covered not in second.finished


async def test_only_the_commands_of_a_silent_connection_are_in_doubt(live, session, monkeypatch):
    lively, silent = await session.open()
    unit = live.app._units["disk"]
    async with unit.tasks.quiesce():
        tag, write = silent.write(0, b"o")
        await silent.send(write)
        await silent.round_trip()
        await pass_time(live, monkeypatch, 6, answering=lively)
    assert (await lively.run(lively.write(1, b"n"))).status == Status.GOOD
    assert (await silent.finish(tag)).must_retry
    assert await content(lively, 0) == b"\0"


async def test_a_write_that_waited_for_its_turn_during_a_pause_is_in_doubt(
    live, session, monkeypatch
):
    first, second = await session.open()
    (_, filler), (tag, write) = first.read(1), second.write(0, b"o")
    await second.send(write)
    await second.round_trip()
    loop = asyncio.get_running_loop()
    now = loop.time
    first.send_now(filler)
    monkeypatch.setattr(loop, "time", lambda: now() + 6)
    assert (await second.finish(tag)).must_retry


@pytest.mark.usefixtures("steady_clock")
async def test_a_gap_that_stays_ends_the_session(live, session, monkeypatch):
    monkeypatch.setattr("pyiscsi_target.server.connections.STALL_TIMEOUT_S", 2)
    first, second = await session.open()
    _, (_, reset) = second.read(0), first.management(TaskManagement.LOGICAL_UNIT_RESET)
    await first.send(reset)
    await first.round_trip()
    loop = asyncio.get_running_loop()
    now = loop.time
    live.app.connections._check()
    monkeypatch.setattr(loop, "time", lambda: now() + 3)
    live.app.connections._check()
    await second.wait_closed()
    assert [one["reason"] for one in live.events("connection_lost")] == [CloseReason.DATA_MISSING]


async def test_the_connection_that_fills_a_gap_gets_memory(live, session):
    """The other one has taken all of it, for commands that wait for the gap."""
    first, second = await session.open()
    live.exhaust_memory()
    filler = first.scsi(write_16(0, 2048), data=b"a" * MIB, immediate_bytes=256 * 1024)
    waiting = [second.write(0, b"b", 512) for _ in range(8)]
    await second.send(*(pdu for _, pdu in waiting))
    await second.round_trip()
    assert live.app.connections.memory.exceeding
    assert (await first.run(filler)).status == Status.GOOD
    assert {(await second.finish(tag)).status for tag, _ in waiting} == {Status.GOOD}


async def test_faults_affect_all_connections(live, session):
    first, second = await session.open()
    live.app.faults.add(FREEZE)
    tag, nop = second.nop_out()
    await second.send(nop)
    await live.log_in(initiator=OTHER)
    assert_silent(second)
    live.app.faults.clear()
    await second.finish(tag)
    assert live.app.connections.drop(first.initiator) == 1
    await first.wait_closed()
    await second.wait_closed()


@pytest.mark.slow
async def test_status_and_reload_see_all_connections(live, session, tmp_path):
    first, second = await session.add(1), await session.add(2, source=SECOND_HOST)
    config = tmp_path / "config.toml"
    (report,) = (await asyncio.to_thread(ask, tmp_path / "state", "status"))["sessions"]
    hosts = [one["address"].partition(":")[0] for one in report["connections"]]
    assert hosts == ["127.0.0.1", SECOND_HOST]
    assert SECOND_HOST in (await succeeds("status", config)).output

    config.write_text(config.read_text().replace('["*"]', '["127.0.0.1"]'))
    reloading = asyncio.create_task(succeeds("reload", config))
    await first.receive_one()
    assert (await first.run(first.write(0, b"a"))).status == Status.CHECK_CONDITION
    await second.log_out()
    await reloading
    assert first.messages
    assert second.messages
