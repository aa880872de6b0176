"""Alerts of different kinds, levels and delays are ordered, merged and counted correctly."""

import asyncio

import pytest

from pyiscsi_target.admin.actions.alerts import _dismissible
from pyiscsi_target.admin.control import ask
from pyiscsi_target.admin.monitoring.alert_log import AlertLog
from pyiscsi_target.admin.monitoring.alerts.alert import TRANSIENT_S, Alert, summary
from pyiscsi_target.util.remedy import Remedy
from pyiscsi_target.web.metrics import metrics_text
from tests.support.servers.live import config_of, serving

NODE = "iqn.2026-11.example.test:node"


def alert_of(kind, **values):
    return Alert(kind, "It has failed.", "Fix it.", **values)


@pytest.mark.slow
async def test_status_lists_critical_alerts_first_and_metrics_count_their_levels(tmp_path):
    config = config_of(tmp_path)
    found = [
        alert_of("holder_gone"),
        alert_of("backup_late"),
        alert_of("secret_unavailable", is_harmless=True),
        alert_of("disk_full"),
    ]
    async with serving(config, tmp_path) as live:
        live.app.alerts.add(lambda _: found)
        kinds = [alert["kind"] for alert in live.app.status.report()["alerts"]]
        metrics = metrics_text(await asyncio.to_thread(ask, config.server.state_dir, "metrics"))
    assert kinds == ["disk_full", "holder_gone", "secret_unavailable", "backup_late"]
    assert b'pyiscsi_alerts{kind="secret_unavailable",level="warning"} 1.0' in metrics
    assert b'pyiscsi_alerts{kind="secret_unavailable",level="critical"} 0.0' in metrics


def test_each_alert_waits_for_the_longer_of_its_own_delay_and_that_of_its_kind():
    immediate = alert_of("disk_full")
    by_kind = alert_of("holder_gone", settles_s=1.0)
    by_itself = alert_of("disk_not_ready", settles_s=2 * TRANSIENT_S)
    alerts, log = [immediate, by_kind, by_itself], AlertLog()
    begun = [log.update(alerts, now_s)[0] for now_s in (0.0, 1.0, TRANSIENT_S, 2 * TRANSIENT_S)]
    assert begun == [[immediate], [], [by_kind], [by_itself]]


def test_merged_alert_offers_only_the_remedies_that_suit_all_of_its_disks():
    reload, restore = Remedy("Reload", "reload"), Remedy("Restore", "restore-disk")
    remedies = {"first": [reload, restore], "second": [reload, restore], "third": [reload]}
    alerts = [alert_of("disk_not_ready", disk=disk, others=remedies[disk]) for disk in remedies]
    (merged,) = summary(alerts)
    assert merged.others == [reload]


def test_denied_logins_are_shown_as_the_latest_one_at_a_known_target():
    targets = ["earlier", "later", None]
    alerts = [alert_of("initiator_refused", initiator=NODE, target=target) for target in targets]
    assert [alert.target for alert in summary(alerts)] == ["later"]


def test_warnings_of_one_initiator_are_dismissed_in_the_documented_order():
    kinds = ["redundancy_lost", "initiator_refused", "host_unsteady"]
    dismiss = Remedy("Dismiss", "dismiss-alert")
    alerts = [alert_of(kind, initiator=NODE, others=[dismiss]) for kind in reversed(kinds)]
    status = {"alerts": [alert.report() for alert in alerts], "problems": []}
    assert [alert.kind for alert in _dismissible(status)] == kinds
