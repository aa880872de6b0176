"""Failovers during which a server process is stopped or killed."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from pyiscsi_target.admin.control import ask
from pyiscsi_target.admin.monitoring.history.files import read_records, write_records
from pyiscsi_target.admin.monitoring.recorder import EVENTS_FILE
from pyiscsi_target.client import Initiator, Portal, Reservations, ReservationType, Session
from pyiscsi_target.scsi.monitoring.owner_activity import BUSY_S
from tests.support.frontends.commands import command
from tests.support.servers.server import TARGET, Setup, serving

OLD, NEW = (Initiator(f"iqn.2026-11.lab.example:node{number}") for number in (1, 2))
TYPE = ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY
SETUP = Setup({"data": {"path": "data.img", "size": "1 MiB"}}, server={"drain_timeout_s": 0})

pytestmark = pytest.mark.slow


class Lab:
    """A server process, and the sessions of two nodes that share its disk."""

    def __init__(self, server, directory, sessions):
        self.server, self.sessions = server, sessions
        self.state_dir = directory / "state"
        self.config = directory / "config.toml"

    async def log_in(self, initiator):
        session = await Session.connect(Portal(*self.server.address), TARGET, initiator)
        self.sessions.push_async_callback(session.close)
        await session.ready(0)
        return session

    async def start_cluster(self):
        old, new = await self.log_in(OLD), await self.log_in(NEW)
        await Reservations(old, 0).register(1)
        await Reservations(new, 0).register(2)
        await Reservations(old, 0).reserve(1, TYPE)
        await old.write(0, 0, bytes(512))
        return old, new

    async def until_saved(self, text):
        async with asyncio.timeout(30):
            while text not in str(read_records(self.state_dir / EVENTS_FILE)):  # noqa: ASYNC110
                await asyncio.sleep(0.05)

    async def failovers(self):
        return (await asyncio.to_thread(ask, self.state_dir, "status"))["failovers"]

    async def status_text(self):
        return (await command("status", self.config)).output

    async def stop(self, *, kills):
        process = self.server.process
        await asyncio.to_thread(process.kill if kills else process.stop)


@asynccontextmanager
async def running(directory):
    with serving(SETUP, directory) as server:
        async with AsyncExitStack() as sessions:
            yield Lab(server, directory, sessions)


async def take_over(lab):
    new = await lab.log_in(NEW)
    await Reservations(new, 0).preempt(2, 1, TYPE)
    await new.write(0, 0, bytes(512))


@pytest.mark.exhaustive(after=1)
@pytest.mark.parametrize("kills", [False, True])
async def test_failover_that_began_before_a_restart_has_an_unknown_time(tmp_path, kills):
    async with running(tmp_path) as lab:
        old, _ = await lab.start_cluster()
        await old.close()
        await lab.until_saved("disk_user")
        await lab.stop(kills=kills)
    async with running(tmp_path) as lab:
        await take_over(lab)
        (failover,) = await lab.failovers()
    assert (failover["to"], failover["is_time_unknown"]) == (NEW.name, True)


@pytest.mark.exhaustive
async def test_owner_that_fails_while_the_server_is_down_has_a_failover_of_unknown_time(tmp_path):
    async with running(tmp_path) as lab:
        await lab.start_cluster()
        await lab.until_saved("disk_user")
        await lab.stop(kills=True)
    async with running(tmp_path) as lab:
        await take_over(lab)
        (failover,) = await lab.failovers()
    assert (failover["from"], failover["to"]) == (OLD.name, NEW.name)
    assert failover["is_time_unknown"]
    assert (failover["began"], failover["duration_s"], failover["gap_s"]) == (None, None, None)
    async with running(tmp_path) as lab:
        assert await lab.failovers() == [failover]
        assert "duration unknown" in await lab.status_text()


@pytest.mark.exhaustive
@pytest.mark.parametrize("kills", [False, True])
async def test_restart_before_the_first_write_leaves_the_time_unknown(tmp_path, kills):
    async with running(tmp_path) as lab:
        old, new = await lab.start_cluster()
        for _ in range(int(BUSY_S * 15)):  # only a busy disk is measured by its writes
            await asyncio.sleep(0.1)
            await old.write(0, 0, bytes(512))
        await Reservations(new, 0).preempt(2, 1, TYPE)
        await lab.until_saved("failover_details")
        await lab.stop(kills=kills)
    async with running(tmp_path) as lab:
        await (await lab.log_in(NEW)).write(0, 0, bytes(512))
        (failover,) = await lab.failovers()
        assert "duration unknown" in await lab.status_text()
    assert (failover["is_time_unknown"], failover["gap_s"]) == (True, None)


@pytest.mark.exhaustive
async def test_takeover_that_a_kill_has_kept_from_being_saved_is_recorded(tmp_path):
    async with running(tmp_path) as lab:
        _, new = await lab.start_cluster()
        await lab.until_saved("disk_user")
        records = read_records(lab.state_dir / EVENTS_FILE)
        await Reservations(new, 0).preempt(2, 1, TYPE)
        await lab.stop(kills=True)
    write_records(lab.state_dir / EVENTS_FILE, records)
    async with running(tmp_path) as lab:
        (failover,) = await lab.failovers()
    assert (failover["to"], failover["is_time_unknown"]) == (NEW.name, True)
    assert failover["steps"][-1]["action"] == "unseen"


@pytest.mark.exhaustive
async def test_release_before_a_restart_is_still_a_move(tmp_path):
    async with running(tmp_path) as lab:
        old, _ = await lab.start_cluster()
        await Reservations(old, 0).release(1, TYPE)
        await lab.stop(kills=False)
    async with running(tmp_path) as lab:
        new = await lab.log_in(NEW)
        await Reservations(new, 0).reserve(2, TYPE)
        await new.write(0, 0, bytes(512))
        (failover,) = await lab.failovers()
    assert (failover["is_move"], failover["is_time_unknown"]) == (True, True)


async def test_restart_is_no_failover_if_the_owner_returns_last(tmp_path):
    async with running(tmp_path) as lab:
        await lab.start_cluster()
        await lab.stop(kills=False)
    async with running(tmp_path) as lab:
        await lab.log_in(NEW)
        assert await lab.failovers() == []
        await (await lab.log_in(OLD)).write(0, 0, bytes(512))
        assert await lab.failovers() == []


async def test_cluster_that_was_off_before_the_restart_does_not_fail_over(tmp_path):
    async with running(tmp_path) as lab:
        for session in await lab.start_cluster():
            await session.close()
    async with running(tmp_path) as lab:
        await take_over(lab)
        assert await lab.failovers() == []
