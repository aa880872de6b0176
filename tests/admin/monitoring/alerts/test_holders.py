"""The level of the alerts about a reservation holder that is absent or no longer allowed."""

import pytest

from pyiscsi_target.admin.monitoring.alert_log import AlertLog
from pyiscsi_target.admin.monitoring.alerts.alert import TRANSIENT_S, summary
from pyiscsi_target.admin.monitoring.alerts.reservations import held_by_denied
from pyiscsi_target.client import Initiator, Portal, Reservations, ReservationType, Session
from pyiscsi_target.client.initiator import random_isid
from tests.support.frontends.commands import succeeds
from tests.support.servers.live import MIB, config_of, serving
from tests.support.servers.server import TARGET

HOLDER, OTHER = (f"iqn.2026-11.lab.example:{name}" for name in ("holder", "other"))
TYPE = ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY


async def connect(live, name):
    session = await Session.connect(Portal(*live.address()), TARGET, Initiator(name, random_isid()))
    await session.ready(0)
    await session.ready(1)
    return session


@pytest.fixture
async def live(tmp_path):
    """The holder of two disks has logged out. The other node is registered only on "first"."""
    disks = {name: {"path": "ram:", "size": MIB} for name in ("first", "second")}
    config = config_of(tmp_path, disks=disks, targets={TARGET: {"initiators": [HOLDER, OTHER]}})
    async with serving(config, tmp_path) as live:
        holder, other = await connect(live, HOLDER), await connect(live, OTHER)
        for lun in (0, 1):
            await Reservations(holder, lun).register(1)
            await Reservations(holder, lun).reserve(1, TYPE)
        await Reservations(other, 0).register(2)
        await holder.logout()
        await live.until(lambda: HOLDER not in live.app._units["first"].hosts)
        yield live
        other.drop()


def levels(live):
    return [(alert.kind, alert.disk, alert.level) for alert in summary(live.app.alerts.find())]


@pytest.mark.slow
async def test_absent_holder_is_critical_only_if_a_connected_path_cannot_write(live):
    assert levels(live) == [
        ("holder_gone", "first", "warning"),
        ("holder_gone", "second", "critical"),
    ]
    warning = live.app.alerts.find()[0]
    assert warning.command is None, "a purge would release the reservation for fenced nodes"
    log = AlertLog()
    log.update([warning], 0.0)
    assert log.update([warning], TRANSIENT_S) == ([warning], [])

    unregistered_path = await connect(live, OTHER)
    assert levels(live) == [("holder_gone", None, "critical")]
    critical = live.app.alerts.find()[0]
    assert log.update([critical], TRANSIENT_S + 1) == ([critical], [])
    unregistered_path.drop()


async def test_reservation_of_all_registrants_needs_only_one_of_them(live):
    session = await connect(live, OTHER)
    disk = Reservations(session, 0)
    await disk.register(3)
    await disk.preempt(3, 1, ReservationType.WRITE_EXCLUSIVE_ALL_REGISTRANTS)
    holder = await connect(live, HOLDER)
    await Reservations(holder, 0).register(1)
    await holder.logout()
    await live.until(lambda: HOLDER not in live.app._units["first"].hosts)
    assert levels(live) == [("holder_gone", "second", "critical")]
    session.drop()


@pytest.mark.slow
async def test_denied_holder_is_critical_only_if_a_connected_path_cannot_write(live, tmp_path):
    targets = live.app.running.targets
    assert held_by_denied([HOLDER, "iqn.2026-11.lab.example:denied"], "first", targets, "") is None
    await succeeds("deny", tmp_path / "config.toml", HOLDER)
    assert levels(live) == [
        ("holder_removed", "first", "warning"),
        ("holder_removed", "second", "critical"),
    ]
