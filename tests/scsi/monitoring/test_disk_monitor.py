"""A failure of monitoring never changes what a command does or returns."""

import asyncio
import inspect
from unittest.mock import Mock

import pytest

from pyiscsi_target.client.cdbs import read_16, write_16
from pyiscsi_target.scsi.device_server import execute
from pyiscsi_target.scsi.monitoring.disk_monitor import DiskMonitor
from pyiscsi_target.scsi.reservations import (
    Request,
    Reservation,
    ReservationType,
    ServiceAction,
    State,
)
from pyiscsi_target.scsi.sense import Asc, SenseKey
from pyiscsi_target.scsi.task import Status
from pyiscsi_target.storage.base import StorageError, StorageFault
from tests.support.protocol.peer import INITIATOR, LoginRefused
from tests.support.protocol.reserving import PREEMPT, REGISTER, RESERVE, reserve_out
from tests.support.servers.live import MIB, config_of, serving
from tests.support.storage.logical_unit import (
    make_disk,
    make_nexus,
    make_slow_disk,
    settle,
    start,
    task_for,
)

TYPE = ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY
ENTRY_POINTS = {
    name for name, _ in inspect.getmembers(DiskMonitor, inspect.isfunction) if name[0] != "_"
}
READ_KEYS = bytes.fromhex("5e 00 0000000000 0008 00")
RESERVE_6 = bytes.fromhex("16 0000000000")
COMPARE_AND_WRITE = bytes.fromhex("89 00 0000000000000000 000000 01 0000")


class Broken:
    """Fails whenever it is used, and records the functions that were running."""

    def __init__(self):
        self.callers = set()

    def __getattr__(self, name):
        frame = inspect.currentframe()
        while frame := frame.f_back:
            self.callers.add(frame.f_code.co_name)
        raise RuntimeError("a bug in the monitoring")

    def __call__(self, *args, **kwargs):
        return self.result

    __setitem__ = __call__


async def fence_and_reconnect(live):
    """Log in, fence a running write, replace a session and disconnect, and check each result."""
    unit = live.app._units["disk"]
    old, new = [await live.log_in(initiator=f"{INITIATOR}{key}") for key in (1, 2)]
    assert (await old.command(COMPARE_AND_WRITE, data=bytes(1024))).status == Status.GOOD
    await reserve_out(old, REGISTER, 0, 1)
    await reserve_out(new, REGISTER, 0, 2)
    await reserve_out(old, RESERVE, 1)
    assert (await old.command(READ_KEYS, read_bytes=8)).status == Status.GOOD

    store = live.hold()
    tag, pdu = old.scsi(write_16(0, 1), data=b"o" * 512, immediate_bytes=512)
    await old.send(pdu)
    await store.begun.get()
    preempt = asyncio.create_task(reserve_out(new, PREEMPT, 2, 1))
    await live.until(lambda: len(unit.reservations.registrations) == 1)
    await settle()
    has_waited = not preempt.done()
    store.gate.set()
    await preempt
    await old.finish(tag)
    assert has_waited

    old = await live.log_in(initiator=f"{INITIATOR}1")
    for peer, data, status in ((new, b"n", Status.GOOD), (old, b"o", Status.RESERVATION_CONFLICT)):
        written = await peer.command(write_16(0, 1), data=data * 512, immediate_bytes=512)
        assert written.status == status
    assert (await new.command(read_16(0, 1), read_bytes=512)).data == b"n" * 512

    await unit.purge_registrations(f"{INITIATOR}2")
    assert not unit.reservations.registrations
    await old.ready()
    assert (await old.command(RESERVE_6)).status == Status.GOOD
    old.close()
    new.close()
    await live.until(lambda: not live.app.connections.open)
    assert unit.reserved_by is None


@pytest.fixture
async def live(tmp_path, monitoring_bugs):
    config = config_of(tmp_path, disks={"disk": {"path": "ram:", "size": MIB}})
    async with serving(config, tmp_path) as live:
        live.allowed_error = "internal_error"
        yield live
    monitoring_bugs.clear()


async def test_every_entry_point_may_fail_and_is_logged_once(live):
    unit, broken = live.app._units["disk"], Broken()
    monitor = unit.monitor
    with pytest.MonkeyPatch.context() as patch:
        for name in ("reset", "wrote", "checked", "connected", "disconnected", "current"):
            patch.setattr(type(monitor.failover_watch), name, broken.__call__)
        patch.setattr(type(monitor.failover_watch), "sample_writes", broken.__call__)
        patch.setattr(monitor, "_statistics", broken)
        patch.setattr(monitor.writing_hosts, "_hosts", broken)
        patch.setattr(monitor.writing_hosts, "_locking", broken)
        await fence_and_reconnect(live)

        recorded = State({make_nexus().key: 1}, Reservation(TYPE, make_nexus().key))
        await unit.restore_reservations(recorded)
        assert unit.reservations.reservation == recorded.reservation
        error = StorageError(StorageFault.OUT_OF_SPACE, "full")
        assert unit.storage_failure(error, writing=True).sense_key is SenseKey.DATA_PROTECT
        assert live.app.status.report()["failovers"] == []
        monitor.sample()
    assert broken.callers >= ENTRY_POINTS | {"locked", "reserved"}
    assert len(live.events("internal_error")) == 1


async def test_observers_of_sessions_may_fail(live):
    connections, broken = live.app.connections, Broken()
    trace = Mock(disks=frozenset(), add=broken.__call__)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(connections, "on_lost", broken.__call__)
        patch.setattr(live.app._events, "_retain", broken)
        patch.setattr("pyiscsi_target.server.stale_registrations.device_name", broken)
        patch.setattr("pyiscsi_target.server.tracing.observer._Request", broken)
        connections.monitor.add_trace(trace)
        await fence_and_reconnect(live)
    assert broken.callers >= {"emit", "login_accepted", "command_ended", "session_closed", "closed"}


async def test_list_of_denied_logins_may_fail(live):
    broken = Broken()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(live.app.running.denied_logins, "_logins", broken)
        await live.log_in()
        with pytest.raises(LoginRefused):
            await live.log_in("iqn.2026-11.lab.example:unknown")
        live.app.running.denied_logins.config_changed(*[live.app.running.config] * 2)
    assert broken.callers >= {"forget", "add", "config_changed"}


@pytest.mark.parametrize("action", ["PREEMPT", "PREEMPT_AND_ABORT", "purge"])
async def test_running_write_is_stale_before_the_monitor_learns_of_the_change(action):
    old, new = make_nexus("old"), make_nexus("new")
    lu, store = make_slow_disk(State({old.key: 1, new.key: 2}, Reservation(TYPE, old.key)))
    write = task_for(old, write_16(0, 1), [bytes(512)])
    writing = start(execute(lu, write))
    await settle()
    seen = []

    def observe(*args):
        seen.append((write.aborted, write in lu.tasks._stale))
        store.gate.set()

    lu.monitor.reserved_out = lu.monitor.purged = observe
    if action == "purge":
        await lu.purge_registrations("old")
    else:
        request = Request(ServiceAction[action], scope_and_type=TYPE, key=2, action_key=1)
        await lu.change_reservations(task_for(new, "5f"), request)
    await asyncio.gather(writing, return_exceptions=True)
    assert seen == [(action != "PREEMPT", True)]


def test_logical_unit_has_few_enough_attributes_for_fast_lookups():
    assert len(vars(make_disk())) < 30


@pytest.mark.parametrize(
    ("responding", "is_off"), [([], True), ([False, False], True), ([False, True], False)]
)
def test_disk_is_off_only_if_no_host_responds(responding, is_off):
    lu = make_disk()
    for number, is_responding in enumerate(responding):
        nexus = make_nexus(f"node{number}")
        lu.attach(nexus, Asc.POWER_ON_OCCURRED)
        nexus.transport = Mock(is_responding=is_responding)
    assert lu.monitor.is_off == is_off
