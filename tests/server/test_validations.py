"""Nothing that a validation does is attributed to real nodes, and no initiator can pose as one."""

import asyncio
import shlex

import pytest
from click.testing import CliRunner

from pyiscsi_target.cli import main
from pyiscsi_target.client import Initiator, Portal, Reservations, ReservationType, Session
from pyiscsi_target.client.connection import on_connected
from pyiscsi_target.log import is_not_validation
from pyiscsi_target.scsi.reservations import Reservation, State
from pyiscsi_target.scsi.sense import Asc
from pyiscsi_target.scsi.task import Nexus
from pyiscsi_target.server import validations
from pyiscsi_target.server.stale_registrations import left_registrations
from pyiscsi_target.validate.nodes import isid_of
from tests.support.frontends.commands import fails, listed, succeeds
from tests.support.protocol.peer import INITIATOR
from tests.support.servers.live import config_of, serving
from tests.support.servers.server import TARGET
from tests.support.storage.logical_unit import make_disk, make_nexus


def retained(live):
    """Return the events since the server became ready."""
    events = live.app._events.later_than(0)
    return events[[one["event"] for one in events].index("ready") + 1 :]


async def log_in(live, isid, *, is_announced):
    """Log in under the name of the real node."""

    def announce(host, port):
        if is_announced:
            live.app.running.validations.announce(f"{host}:{port}")

    token = on_connected.set(announce)
    session = await Session.connect(Portal(*live.address()), TARGET, Initiator(INITIATOR, isid))
    on_connected.reset(token)
    await session.ready(0)
    return session


@pytest.mark.exhaustive
async def test_validation_is_one_event_and_is_never_attributed_to_the_nodes(tmp_path):
    server = {"ping_interval_s": 3000}  # the node answers no pings
    targets = {TARGET: {"initiators": [INITIATOR, f"{INITIATOR}2"]}}
    config = config_of(tmp_path, server=server, targets=targets)
    async with serving(config, tmp_path) as live:
        await live.log_in()
        before = len(live.records)
        quiet = live.app.status.report()
        words = [
            "validate",
            str(tmp_path / "config.toml"),
            "--challenge-wait",
            "0",
            "--allow-writes",
        ]
        validation = asyncio.create_task(asyncio.to_thread(CliRunner().invoke, main, words))
        while not validation.done():
            live.app.status.measure(0.0)
            status = live.app.status.report()
            for key in ("alerts", "failovers", "failed_commands", "lost_paths"):
                assert status[key] == quiet[key], key
            assert status["missing"] == [f"{INITIATOR}2"]
            assert [one["validator"] for one in status["sessions"]].count(False) == 1
            await asyncio.wait([validation], timeout=0.005)
        assert validation.result().exit_code == 0, validation.result().output
        assert [one["event"] for one in retained(live)] == ["login", "validation"]
        assert "result" in retained(live)[-1]
        records = [one for one in live.records[before:] if one.name.startswith("pyiscsi_target")]
        assert {"login", "reservation_changed"} <= {one.msg for one in records}
        assert {one.msg for one in filter(is_not_validation, records)} == {"validation"}


async def test_host_is_retired_although_a_validator_is_using_its_name(tmp_path):
    async with serving(config_of(tmp_path), tmp_path) as live:
        node = await log_in(live, isid_of(2, 1), is_announced=False)
        node.drop()
        await live.until(lambda: not live.app.connections.open)
        validator = await log_in(live, isid_of(1, 1), is_announced=True)
        result = await succeeds("reservations", tmp_path / "config.toml", "--clear-lost", INITIATOR)
        assert "was retired" in result.output
        validator.drop()


@pytest.mark.slow
async def test_initiator_with_the_validators_name_and_isid_is_not_hidden(tmp_path):
    async with serving(config_of(tmp_path), tmp_path) as live:
        validator = await log_in(live, isid_of(1, 1), is_announced=True)
        await Reservations(validator, 0).register(1)
        await Reservations(validator, 0).register_and_ignore(0)
        assert retained(live) == []
        impostor = await log_in(live, isid_of(1, 1), is_announced=False)
        await Reservations(impostor, 0).register(2)
        assert live.app.status.report()["disks"][0]["validator_ports"] == []
        await impostor.logout()
        events = [one["event"] for one in retained(live)]
        assert events == ["login", "reservation_changed", "logout"]
        validator.drop()


@pytest.mark.slow
async def test_restore_is_blocked_by_the_session_without_blaming_the_absent_node(tmp_path):
    file, disks = tmp_path / "config.toml", {"disk": {"path": "disk.vhdx", "size": "8MiB"}}
    async with serving(config_of(tmp_path, disks=disks), tmp_path) as live:
        await succeeds("disk", "snapshot", file, "start", "disk")
        validator = await log_in(live, isid_of(1, 1), is_announced=True)
        refusal = await fails("disk", "restore", file, "start", "disk", status=1)
        assert f"in use by {validations.VALIDATOR}; wait" in refusal
        preview = await succeeds("disk", "restore", file, "start", "disk", "--force", "--dry-run")
        assert INITIATOR not in preview.output
        validator.drop()


@pytest.mark.slow
async def test_lists_and_refusals_name_the_session_instead_of_the_absent_node(tmp_path):
    file, targets = tmp_path / "config.toml", {TARGET: {"initiators": [INITIATOR]}}
    async with serving(config_of(tmp_path, targets=targets), tmp_path) as live:
        validator = await log_in(live, isid_of(1, 1), is_announced=True)
        assert (await listed("initiator", file))[INITIATOR]["state"] == "disconnected"
        assert "`bench`" in (await succeeds("initiator", "list", file)).stdout
        target = (await listed("target", file))[TARGET]
        assert target["initiators"][0]["connected"] == []
        assert [one["initiator"] for one in target["connections"]] == [validations.VALIDATOR]
        for command in (["disk", "unmap", file, "disk"], ["target", "disable", file, TARGET]):
            assert f"in use by {validations.VALIDATOR};" in await fails(*command, status=1)
        assert f"in use by {validations.VALIDATOR};" in await fails(
            "disk", "detach", file, "disk", status=1
        )
        for command in (["target", "secret", file], ["deny", file, INITIATOR]):
            assert f"{INITIATOR} at" not in (await succeeds(*command, "--dry-run")).output
        await live.log_in()
        assert (await listed("initiator", file))[INITIATOR]["sessions"] == 1
        validator.drop()


@pytest.mark.parametrize(
    ("node_is_up", "kind"), [(True, "registration_left"), (False, "holder_gone")]
)
async def test_killed_validator_raises_an_alert(tmp_path, monkeypatch, node_is_up, kind):
    monkeypatch.setattr(validations, "PAUSE_S", 3600)
    async with serving(config_of(tmp_path), tmp_path) as live:
        if node_is_up:
            await live.log_in()
        validator = await log_in(live, isid_of(1, 1), is_announced=True)
        await Reservations(validator, 0).register(1)
        await Reservations(validator, 0).reserve(1, ReservationType.WRITE_EXCLUSIVE)
        assert "(validator)" in (await succeeds("status", tmp_path / "config.toml")).output
        validator.drop()
        await live.until(lambda: len(live.app.connections.sessions.by_key) == node_is_up)
        assert live.app.alerts.find() == []
        monkeypatch.setattr(validations, "PAUSE_S", 0)
        (alert,) = live.app.alerts.find()
        assert (alert.kind, alert.initiator) == (kind, None)
        await succeeds(*shlex.split(str(alert.command))[1:])
        assert live.app.alerts.find() == []


@pytest.fixture
def validating():
    """A validation in progress, and the key of its nexus, which has the name of the real node."""
    nexus = Nexus(INITIATOR, f"{INITIATOR},i,0x{isid_of(1, 1).hex()}", TARGET, 1, {})
    nexus.is_validator = True
    in_progress = validations.Validations()
    in_progress.session_opened(nexus)
    return in_progress, nexus.key


def disk_reserved_by(holder, registrant):
    reservation = Reservation(ReservationType.WRITE_EXCLUSIVE, holder)
    return make_disk(reservations=State({holder: 1, registrant: 2}, reservation))


def test_reservation_is_the_validators_only_if_it_is_the_holder(validating):
    in_progress, validator = validating
    node = make_nexus(INITIATOR).key
    assert in_progress.has_reserved(disk_reserved_by(validator, node))
    assert not in_progress.has_reserved(disk_reserved_by(node, validator))


def test_validation_does_not_hide_a_nodes_stale_registration(validating):
    in_progress, validator = validating
    stale_port = f"{INITIATOR},i,0x000000000001"
    disk = disk_reserved_by((stale_port, 1), validator)
    disk.attach(make_nexus(INITIATOR), Asc.POWER_ON_OCCURRED)
    assert left_registrations(disk, in_progress) == [stale_port]
