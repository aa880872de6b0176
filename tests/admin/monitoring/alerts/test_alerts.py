"""Alerts: when they are raised, and that `status`, the metrics and the log agree."""

import asyncio
import shlex
import subprocess
import sys
from types import SimpleNamespace
from typing import Any

import pytest
from click.testing import CliRunner

from pyiscsi_target.admin.control import ask
from pyiscsi_target.admin.control.requests import ConnectRequest
from pyiscsi_target.admin.monitoring.alert_log import AlertLog
from pyiscsi_target.admin.monitoring.alerts.alert import KINDS, TRANSIENT_S, Alert
from pyiscsi_target.admin.monitoring.alerts.disks import FULL_BYTES
from pyiscsi_target.admin.monitoring.alerts.server import of_gateways
from pyiscsi_target.admin.monitoring.delivery import Severity
from pyiscsi_target.admin.monitoring.notifier import _Queue
from pyiscsi_target.cli import main
from pyiscsi_target.client import Initiator, LoginRefused, Portal, Session
from pyiscsi_target.client.cdbs import read_16, write_16
from pyiscsi_target.iscsi.chap import Credentials
from pyiscsi_target.pair.digests import Difference
from pyiscsi_target.pair.gateway import PairState
from pyiscsi_target.server.access.acl import ConfiguredTargets
from pyiscsi_target.storage.devices import writers
from pyiscsi_target.web.metrics import metrics_text
from tests.support.frontends.commands import succeeds
from tests.support.protocol.peer import INITIATOR, ISID
from tests.support.protocol.reserving import REGISTER, RESERVE, persistent_reserve_out, reserve_out
from tests.support.servers.live import MIB, config_of, recording, serving
from tests.support.servers.server import TARGET
from tests.support.system.capabilities import HOLES, needs
from tests.support.system.loop_device import loop_device
from tests.support.system.small_file_system import fill_up, small_file_system

OTHER = "iqn.2026-11.lab.example:other"


@pytest.fixture
async def live(tmp_path):
    async with serving(config_of(tmp_path), tmp_path) as live:
        yield live


async def alerts(live):
    return (await report(live))["problems"]


async def report(live):
    return await asyncio.to_thread(ask, live.app.running.config.server.state_dir, "status")


async def metrics(live):
    answer = await asyncio.to_thread(ask, live.app.running.config.server.state_dir, "metrics")
    return metrics_text(answer).decode().splitlines()


async def run(alert):
    """Run the command that an alert suggests."""
    program, *words = shlex.split(alert["command"])
    assert program == "pyiscsi-target"
    done = await asyncio.to_thread(CliRunner().invoke, main, words)
    assert done.exit_code == 0, done.output
    return done.stdout


@pytest.mark.slow
async def test_healthy_server_has_no_alerts(live):
    await live.log_in()
    assert await alerts(live) == []
    lines = await metrics(live)
    for name, kind in KINDS.items():
        assert f'pyiscsi_alerts{{kind="{name}",level="{kind.level}"}} 0.0' in lines
        assert (f'pyiscsi_problems{{kind="{name}"}} 0.0' in lines) != kind.is_advisory


@pytest.mark.slow
async def test_health_is_the_highest_level_and_leads_the_notification(live, tmp_path):
    alerts: list[Alert] = []
    live.app.alerts.add(lambda _: alerts)
    assert (await report(live))["health"] == "healthy"
    for kind, level in (("restart_required", "warning"), ("holder_gone", "critical")):
        alerts.append(Alert(kind, f"{kind}.", "Fix it."))
        status = await report(live)
        assert (status["health"], status["alerts"][0]["kind"]) == (level, kind)
        line = f"{level.capitalize()}: {kind}. Fix it."
        output = (await succeeds("status", tmp_path / "config.toml")).stdout
        assert f"Health: {level}\n{line}" in output
        assert _Queue(begun=alerts).entries("", {})[0] == (line, Severity.FAILURE)


@pytest.mark.slow
async def test_full_file_system_raises_an_alert_until_space_is_freed(tmp_path):
    """The status, the metrics and the log all report it."""
    with small_file_system(tmp_path) as mounted:
        data = {"path": str(mounted / "data.vhdx"), "size": 64 * MIB, "space_warning": 0}
        disks = {"data": data}
        async with serving(config_of(tmp_path, disks=disks), tmp_path) as live:
            disk = live.app._disks.by_name["data"]
            await live.until(lambda: disk.available_bytes is not None)  # the first probe
            fill_up(mounted)
            await asyncio.to_thread(disk.check_file)
            found = await report(live)
            (alert,) = found["problems"]
            assert (alert["kind"], alert["disk"]) == ("disk_full", "data")
            assert str(mounted) in alert["remedy"]
            assert found["disks"][0]["problem"] == "no space is left, so writes fail"
            assert found["disks"][0]["ready"]
            lines = await metrics(live)
            assert 'pyiscsi_disk_problem{disk="data"} 1.0' in lines
            assert 'pyiscsi_problems{kind="disk_full"} 1.0' in lines
            live.app.status.measure(0)
            (event,) = live.events("problem")
            assert (event["kind"], event["disk"]) == ("disk_full", "data")
            (mounted / "filler").unlink()
            await asyncio.to_thread(disk.check_file)
            assert await alerts(live) == []


@pytest.mark.slow
async def test_low_space_raises_an_alert_unless_the_file_is_fully_allocated(live):
    disk = live.app._disks.by_name["disk"]
    await live.until(lambda: disk.available_bytes is not None)  # the next probe is in 10 s
    disk.available_bytes, disk.own_bytes = FULL_BYTES, MIB
    (alert,) = await alerts(live)
    assert alert["kind"] == "disk_nearly_full"
    assert "can grow by only 1 MiB" in alert["text"]
    disk.own_bytes = 64 * MIB
    assert await alerts(live) == []


@pytest.mark.slow
@needs(HOLES)
async def test_low_space_alert_is_raised_when_hosts_are_warned(tmp_path):
    disks = {"disk": {"path": "disk.img", "size": 64 * MIB, "space_warning": "1000 TiB"}}
    async with serving(config_of(tmp_path, disks=disks), tmp_path) as live:
        await live.until(lambda: bool(live.events("disk_space_low")))
        (alert,) = await alerts(live)
        assert alert["kind"] == "disk_nearly_full"


@pytest.mark.slow
async def test_missing_disk_raises_an_alert(tmp_path):
    disks = {"disk": {"path": "missing.img"}}
    async with serving(config_of(tmp_path, disks=disks), tmp_path) as live:
        live.allowed_error = "disk_not_ready"
        found = await report(live)
        (alert,) = found["problems"]
        assert alert["kind"] == "disk_not_ready"
        assert "missing.img" in alert["text"]
        assert not found["disks"][0]["ready"]


@pytest.mark.slow
async def test_disconnected_reservation_holder_raises_an_alert(live):
    """Its command releases the disk. There is no alert while the host has another path."""
    peer = await live.log_in()
    await reserve_out(peer, REGISTER, 0, 1)
    await reserve_out(peer, RESERVE, 1)
    second = await live.log_in(isid=bytes.fromhex("400001370009"))
    await peer.log_out()
    assert "holder_gone" not in [alert["kind"] for alert in await alerts(live)]
    await second.log_out()
    assert await alerts(live) == []  # the cluster is off
    await live.log_in(initiator=OTHER)
    (alert,) = await alerts(live)
    assert (alert["kind"], alert["initiator"]) == ("holder_gone", INITIATOR)
    assert "Removed 1 registration of" in await run(alert)
    assert await alerts(live) == []


@pytest.mark.slow
async def test_alerts_for_the_disks_of_one_host_are_summarized(tmp_path):
    """The summary has one entry with one command, and the full list has one for each disk."""
    names = [f"disk{number}" for number in range(8)]
    disks = {name: {"path": f"{name}.img", "size": MIB} for name in names}
    async with serving(config_of(tmp_path, disks=disks), tmp_path) as live:
        peer = await live.log_in()
        for lun in range(len(names)):
            for action, keys in ((REGISTER, (0, 1)), (RESERVE, (1, 0))):
                while (await persistent_reserve_out(peer, action, *keys, lun=lun)).status:
                    pass  # a unit attention of a LUN that was not used yet
        await peer.log_out()
        await live.log_in(initiator=OTHER)
        found = await report(live)
        assert [one["disk"] for one in found["problems"]] == names
        (entry,) = found["summary"]
        assert (entry["initiator"], entry["disk"]) == (INITIATOR, None)
        assert '"disk1", "disk2", "disk3", "disk4", "disk5", and 2 more.' in entry["text"]
        await run(entry)
        assert await alerts(live) == []


async def test_two_writers_raise_an_alert_until_one_disconnects(live):
    first, second = await live.log_in(), await live.log_in(initiator=OTHER, isid=ISID)
    for peer in (first, second, first):
        assert not (await peer.command(write_16(0, 1), data=bytes(512))).status
    (alert,) = await alerts(live)
    assert (alert["kind"], alert["disk"]) == ("two_writers", "disk")
    assert f"{INITIATOR} and {OTHER}" in alert["text"]
    live.app.status.measure(0)
    assert len(live.events("two_writers")) == 1
    assert not live.events("problem")
    await second.log_out()
    assert await alerts(live) == []


@pytest.mark.slow
async def test_stale_registration_raises_an_alert_with_a_purge_command(live):
    peer = await live.log_in(isid=ISID)
    await reserve_out(peer, REGISTER, 0, 1)
    await reserve_out(peer, RESERVE, 1)
    await live.log_in(isid=bytes.fromhex("400001370009"))
    await peer.log_out()
    (alert,) = await alerts(live)
    assert alert["kind"] == "registration_left"
    assert alert["initiator_port"] == f"{INITIATOR},i,0x{ISID.hex()}"
    await run(alert)
    assert await alerts(live) == []


@pytest.mark.slow
async def test_denied_initiator_raises_an_alert_until_it_is_allowed(tmp_path):
    config = config_of(tmp_path, targets={TARGET: {"initiators": [INITIATOR]}})
    async with serving(config, tmp_path) as live:
        with pytest.raises(LoginRefused):
            await live.log_in(initiator=OTHER)
        (alert,) = await alerts(live)
        assert (alert["kind"], alert["initiator"]) == ("initiator_refused", OTHER)
        assert "127.0.0.1" in alert["text"]
        assert (alert["address"], alert["target"]) == ("127.0.0.1", TARGET)
        assert not alert["needs_password"]
        await run(alert)
        assert await alerts(live) == []


@pytest.mark.parametrize("others", [{}, {f"{TARGET}2": {"initiators": [INITIATOR]}}])
async def test_denied_login_names_its_target_if_there_are_several(tmp_path, others):
    config = config_of(tmp_path, targets={TARGET: {"initiators": [INITIATOR]}, **others})
    async with serving(config, tmp_path) as live:
        with pytest.raises(LoginRefused):
            await live.log_in(initiator=OTHER)
        (alert,) = await alerts(live)
        assert (TARGET in alert["text"]) == bool(others)


async def test_session_limit_raises_an_alert_until_a_session_closes(tmp_path):
    targets = {TARGET: {"limits": {"max_sessions": 1}}}
    async with serving(config_of(tmp_path, targets=targets), tmp_path) as live:
        peer = await live.log_in()
        with pytest.raises(LoginRefused):
            await live.log_in(initiator=OTHER)
        (alert,) = await alerts(live)
        assert (alert["kind"], alert["initiator"]) == ("initiator_refused", OTHER)
        assert "raise max_sessions in the limits of the target, which is 1" in alert["text"]
        assert alert["command"] is None  # `allow` would not help
        await peer.log_out()
        assert await alerts(live) == []


async def test_invalid_initiator_name_gets_no_allow_command(tmp_path):
    """Allowing `*` would allow everyone."""
    config = config_of(tmp_path, targets={TARGET: {"initiators": [INITIATOR]}})
    async with serving(config, tmp_path) as live:
        with pytest.raises(LoginRefused):
            await live.log_in(initiator="*")
        (alert,) = await alerts(live)
        assert alert["command"] is None


@pytest.mark.slow
async def test_missing_chap_secret_raises_an_alert_until_chap_is_disabled(tmp_path):
    (tmp_path / "secret").write_text("a-secret-of-16-b")
    chap = {"user": "host", "secret_file": "secret"}
    async with serving(config_of(tmp_path, targets={TARGET: {"chap": chap}}), tmp_path) as live:
        with pytest.raises(LoginRefused):
            await live.log_in()
        (alert,) = await alerts(live)
        assert (alert["needs_password"], alert["target"]) == (True, TARGET)
        assert f'"host" and the secret from {tmp_path / "secret"}' in alert["remedy"]
        config = live.app.running.config
        open_target = config.targets[TARGET].model_copy(update={"chap": ()})
        live.app.running.config = config.model_copy(update={"targets": {TARGET: open_target}})
        live.app.running.targets = ConfiguredTargets(live.app.running.config)
        assert await alerts(live) == []


@pytest.mark.slow
async def test_wrong_chap_secret_raises_an_alert_without_a_command(tmp_path):
    (tmp_path / "secret").write_text("a-secret-of-16-b")
    chap = {"user": "host", "secret_file": "secret"}
    async with serving(config_of(tmp_path, targets={TARGET: {"chap": chap}}), tmp_path) as live:
        initiator = Initiator(credentials=Credentials("host", b"another-secret"))
        with pytest.raises(LoginRefused):
            await Session(Portal(*live.address()), TARGET, initiator).reconnect()
        (alert,) = await alerts(live)
        assert str(tmp_path / "secret") in alert["remedy"]
        assert alert["command"] is None
        assert not alert["needs_password"]


def logged(change):
    """Return the events that `change` logs, each with the kind of its alert."""
    with recording() as records:
        change(AlertLog())
    fields = [(record.getMessage(), getattr(record, "event_fields", {})) for record in records]
    return [(event, values["kind"]) for event, values in fields]


def test_alert_is_logged_once_when_raised_and_once_when_cleared():
    full = Alert("disk_full", "No space.", "Free some.", disk="data")

    def change(log):
        for now_s in (0, 1, 2):
            log.update([full], now_s)
        for now_s in (3, 4):
            log.update([], now_s)

    assert logged(change) == [("problem", "disk_full"), ("problem_ended", "disk_full")]


def test_fluctuating_free_space_is_logged_once():
    low = Alert("disk_nearly_full", "Little space.", "Free some.", disk="data")

    def change(log):
        for begin_s in (0, 100):
            log.update([low], begin_s)
            log.update([low], begin_s + TRANSIENT_S)
            log.update([], begin_s + TRANSIENT_S + 1)
            log.update([low], begin_s + TRANSIENT_S + 2)
        log.update([], 1000)
        assert not log._seen

    assert logged(change) == [("problem", low.kind), ("problem_ended", low.kind)]


def test_a_host_that_restarts_is_not_logged():
    gone = Alert("holder_gone", "It is gone.", "Start it.", disk="data", initiator=OTHER)

    def restart(log):
        log.update([gone], 0)
        log.update([gone], TRANSIENT_S - 1)
        log.update([], 2 * TRANSIENT_S)

    assert logged(restart) == []
    assert logged(lambda log: [log.update([gone], now) for now in (0, TRANSIENT_S)]) == [
        ("problem", "holder_gone")
    ]


def test_alert_with_a_dedicated_event_is_not_logged_again():
    missing = Alert("disk_not_ready", "It is missing.", "Bring it.", disk="data")

    def change(log):
        log.update([missing], 0)
        log.update([], TRANSIENT_S)

    assert logged(change) == []


@pytest.mark.slow
async def test_return_of_a_lost_file_is_logged(live, tmp_path):
    """Its loss has a dedicated event."""
    live.allowed_error = "disk_file_lost"
    file, elsewhere = tmp_path / "disk.img", tmp_path / "moved.img"
    for old, new, event in (
        (file, elsewhere, "disk_file_lost"),
        (elsewhere, file, "disk_file_back"),
    ):
        assert not live.events("problem_ended")
        old.rename(new)
        live.app._disks.probe_requested.set()  # probe the files now
        await live.until(lambda event=event: bool(live.events(event)))
        live.app.status.measure(0)
    assert len(live.events("disk_file_lost")) == 1
    assert not live.events("problem")
    (ended,) = live.events("problem_ended")
    assert (ended["kind"], ended["disk"]) == ("disk_file_lost", "disk")
    assert '"disk"' in ended["alert"]


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
async def test_suggested_command_recovers_a_deleted_image(live, tmp_path):
    live.allowed_error = "disk_file_lost"
    peer, disk = await live.log_in(), live.app._disks.by_name["disk"]
    assert not (await peer.command(write_16(7, 1), data=b"z" * 512)).status
    await peer.log_out()
    await live.until(lambda: disk.available_bytes is not None)  # the first probe must not race
    (tmp_path / "disk.img").unlink()
    await asyncio.to_thread(disk.check_file)
    (alert,) = await alerts(live)
    copy, _, reload = alert["command"].rpartition(" && ")
    await asyncio.to_thread(subprocess.run, copy, shell=True, check=True)
    await run({"command": reload})
    assert await alerts(live) == []
    assert (await (await live.log_in()).command(read_16(7, 1), read_bytes=512)).data == b"z" * 512


@pytest.mark.parametrize(
    ("key", "is_harmful", "harm", "silent"),
    [
        ("disks.a.path", True, "will not take over", " --force"),
        ("targets.x.chap.secret_file", False, "unable to log in", None),
        ("server.web", False, "in server.web.", None),
    ],
)
def test_gateways_with_different_configs_raise_an_alert(key, is_harmful, harm, silent):
    states = {"a": "standby", "b": "silent"}
    state = PairState(states, {}, differs=Difference(key, is_harmful=is_harmful))
    gateway: Any = SimpleNamespace(
        state=lambda: state, other="b", why_waiting=None, is_active=False
    )
    differ, gone = of_gateways(gateway, "config.toml")
    assert (differ.kind, gone.kind) == ("gateways_differ", "gateway_silent")
    assert harm in differ.text
    assert (gone.command is not None) == (silent is not None)
    assert (silent or "") in (gone.command or "")


async def test_image_that_cannot_be_reopened_raises_an_alert(live):
    damaged_backend: Any = SimpleNamespace(harm="it was cut short; make it longer")
    disk = live.app._disks.by_name["disk"]
    before, disk.backend = disk.backend, damaged_backend
    (alert,) = live.app.status.alerts.find()
    disk.backend = before
    assert (alert.kind, alert.disk) == ("image_harmed", "disk")
    assert "it was cut short; make it longer" in alert.text


@pytest.mark.slow
async def test_unavailable_portal_raises_an_alert_and_is_not_advertised(tmp_path):
    """The connection commands and discovery list only the other portals."""
    portals = ["192.0.2.1:3260", "127.0.0.1:0"]
    async with serving(config_of(tmp_path, server={"portals": portals}), tmp_path) as live:
        (alert,) = await alerts(live)
        assert alert["kind"] == "portal_missing"
        assert "192.0.2.1:3260" in alert["text"]
        assert 'pyiscsi_problems{kind="portal_missing"} 1.0' in await metrics(live)
        (portal,) = (await report(live))["server"]["portals"]
        peer = await (await live.connect()).log_in(None)
        assert await peer.discover() == [("TargetName", TARGET), ("TargetAddress", f"{portal},2")]
        assert (await reload(live, tmp_path, portals=portals))["errors"] == []
        for name in (portal, "192.0.2.1"):  # the second, if no portal is available
            lines = (await live.app.handlers["connect"](ConnectRequest(target=TARGET)))["lines"]
            assert any(name in line for line in lines)
            live.app.running.portals = []
        added = await reload(live, tmp_path, portals=[*portals, "[2001:db8::1]:3260"])
        assert added["applied"]
        assert "[2001:db8::1]:3260" in added["errors"][0]


async def reload(live, directory, *, portals):
    live.allowed_error = "reload_unfinished"
    config = config_of(directory, server={"portals": portals})
    return await asyncio.to_thread(ask, config.server.state_dir, "reload")


async def test_image_that_is_mounted_while_served_raises_an_alert(live, tmp_path, monkeypatch):
    """Loop devices take no lock, so nothing prevents that."""
    monkeypatch.setattr(writers, "_RECENT_S", 0.0)
    disk = live.app._disks.by_name["disk"]
    await live.until(lambda: disk.available_bytes is not None)  # the first probe must not race
    with loop_device(tmp_path, image=tmp_path / "disk.img") as loop:
        await asyncio.to_thread(live.app._disks.by_name["disk"].check_file)
        (alert,) = await alerts(live)
        assert (alert["kind"], alert["disk"]) == ("local_writer", "disk")
        assert f"{loop} can write to it" in alert["text"]
        assert alert["command"] == f"losetup --detach {loop}"
    await asyncio.to_thread(live.app._disks.by_name["disk"].check_file)
    assert await alerts(live) == []
