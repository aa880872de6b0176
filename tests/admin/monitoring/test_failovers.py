"""When the status reports a failover, and when that begins."""

import asyncio

import pytest

from pyiscsi_target.admin.control import ask
from pyiscsi_target.admin.control.requests import LiveRequest, Request
from pyiscsi_target.client import Initiator, Portal, Reservations, ReservationType, Session
from pyiscsi_target.client.cdbs import write_16
from pyiscsi_target.iscsi.constants import RESERVED_TAG
from pyiscsi_target.scsi.monitoring import failovers as failover_watch
from pyiscsi_target.server.transport.liveness import NO_RESPONSE_S
from tests.support.frontends.web_api import serving_web_api
from tests.support.protocol.peer import INITIATOR
from tests.support.protocol.reserving import PREEMPT, REGISTER, RESERVE, reserve_out
from tests.support.servers.live import config_of, serving
from tests.support.servers.server import TARGET
from tests.support.system.clock import ManualClock


@pytest.mark.slow
@pytest.mark.parametrize("end", ["disable", "log out"])
async def test_taking_a_cluster_offline_is_not_a_failover(tmp_path, end):
    async with serving_web_api(tmp_path) as page:

        async def failovers():
            return (await asyncio.to_thread(ask, page.state_dir, "status"))["failovers"]

        nodes, sessions = [], page.live.app.connections.sessions.by_key
        for key in (1, 2):
            initiator = Initiator(f"iqn.2026-11.example.test:node{key}")
            nodes.append(await Session.connect(Portal(*page.live.address()), TARGET, initiator))
            await nodes[-1].ready(0)
            await Reservations(nodes[-1], 0).register(key)
        owner, other = nodes
        await Reservations(owner, 0).reserve(1, ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY)
        await owner.write(0, 0, bytes(512))
        await owner.close()
        await page.live.until(lambda: len(sessions) == 1)
        assert len(await failovers()) == 1

        if end == "disable":
            await page.do(await page.preview("disable-target", name=TARGET, force=True))
        await other.close()
        await page.live.until(lambda: not sessions)
        assert await failovers() == []


@pytest.mark.parametrize(
    ("logs_out", "is_late", "count"), [(False, False, 1), (False, True, 0), (True, False, 0)]
)
async def test_failover_is_recorded_if_the_survivor_reconnects_in_time(
    tmp_path, monkeypatch, logs_out, is_late, count
):
    if is_late:
        monkeypatch.setattr(failover_watch, "RECONNECT_S", 0)
    async with serving(config_of(tmp_path), tmp_path) as live:
        owner, survivor = [await live.log_in(initiator=f"{INITIATOR}{key}") for key in (1, 2)]
        await reserve_out(owner, REGISTER, 0, 1)
        await reserve_out(survivor, REGISTER, 0, 2)
        await reserve_out(owner, RESERVE, 1)
        await owner.command(write_16(0, 1), data=bytes(512))
        owner.close()
        if logs_out:
            await survivor.log_out()
        survivor.close()
        await live.until(lambda: not live.app.connections.sessions.by_key)
        survivor = await live.log_in(initiator=f"{INITIATOR}2")
        await reserve_out(survivor, PREEMPT, 2, 1)
        assert len(live.app.status.report()["failovers"]) == count


@pytest.mark.slow
async def test_failover_starts_when_an_idle_owner_resets_its_connection(tmp_path):
    async with serving(config_of(tmp_path), tmp_path) as live:
        owner, other = [await live.log_in(initiator=f"{INITIATOR}{key}") for key in (1, 2)]
        await reserve_out(owner, REGISTER, 0, 1)
        await reserve_out(other, REGISTER, 0, 2)
        await reserve_out(owner, RESERVE, 1)
        await owner.command(write_16(0, 1), data=bytes(512))
        sessions = live.app.connections.sessions.by_key
        next(iter(sessions.values())).connection.received_at_s -= 20
        live.app._units["disk"].monitor.failover_watch.last_write_s -= 20
        owner.close()
        await live.until(lambda: len(sessions) == 1)
        await reserve_out(other, PREEMPT, 2, 1)
        (failover,) = live.app.status.report()["failovers"]
        _, disconnected, _ = failover["steps"]
        assert (failover["began"], failover["was_busy"]) == (disconnected["time"], False)


async def test_watching_pings_only_holders_and_starts_no_timeout(tmp_path, monkeypatch):
    async with serving(config_of(tmp_path, server={"poll_us": 0}), tmp_path) as live:
        owner, other = [await live.log_in(initiator=f"{INITIATOR}{key}") for key in (1, 2)]
        await reserve_out(owner, REGISTER, 0, 1)
        await reserve_out(other, REGISTER, 0, 2)
        await reserve_out(owner, RESERVE, 1)
        sessions = [*live.app.connections.sessions.by_key.values()]

        def pinged():
            return [one.connection._engine._ping_ttt != RESERVED_TAG for one in sessions]

        def wait(seconds):
            for _ in range(seconds):  # or the server would assume that it was paused
                clock.elapsed_s += 1
                live.app.connections._check()

        with monkeypatch.context() as patch:
            clock = ManualClock(patch)
            wait(2)
            await live.app.handlers["status"](Request())
            assert pinged() == [False, False]
            await live.app.handlers["live"](LiveRequest())
            assert pinged() == [True, False]

            wait(int(NO_RESPONSE_S))
            status = live.app.status.report()
            assert [session["responding"] for session in status["sessions"]] == [False, True]
            assert all(session.is_responding for session in sessions)
            wait(20)  # longer than the ping timeout
            assert not sessions[0].connection.closed

            await owner.receive_one()  # and reply
            await live.until(lambda: not any(pinged()))
            assert sessions[0].appears_alive
            assert sessions[0].silent_s == 0


@pytest.mark.parametrize("is_silent", [True, False])
async def test_preempted_new_holder_has_failed_once_it_ignores_a_ping(
    tmp_path, monkeypatch, is_silent
):
    async with serving(config_of(tmp_path, server={"poll_us": 0}), tmp_path) as live:
        holder, other = [await live.log_in(initiator=f"{INITIATOR}{key}") for key in (1, 2)]
        await reserve_out(holder, REGISTER, 0, 1)
        await reserve_out(other, REGISTER, 0, 2)
        session, _ = live.app.connections.sessions.by_key.values()
        with monkeypatch.context() as patch:
            clock = ManualClock(patch)
            await reserve_out(holder, RESERVE, 1)
            clock.elapsed_s += 1
            await reserve_out(other, PREEMPT, 2, 1)
            if not is_silent:
                await holder.ready()
            assert live.app.status.report()["failovers"] == []
            for _ in range(int(NO_RESPONSE_S) + 1):  # or the server would assume that it was paused
                clock.elapsed_s += 1
                live.app.connections._check()
                live.app.status.measure(0.0)
            failovers = live.app.status.report()["failovers"]
        assert [failover["from"] for failover in failovers] == [f"{INITIATOR}1"] * is_silent
        assert not session.connection.closed
