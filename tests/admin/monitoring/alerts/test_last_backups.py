"""Alerts for backups that failed or did not run."""

import re
import threading
from contextlib import contextmanager
from dataclasses import replace
from functools import partial

import pytest

from pyiscsi_target.admin.last_backups import watcher
from pyiscsi_target.admin.last_backups.results import (
    describe_damage,
    destinations_of,
    load_backup_ids,
    load_results,
)
from pyiscsi_target.admin.last_backups.store import LastBackups
from pyiscsi_target.admin.last_backups.watcher import running_lock
from pyiscsi_target.admin.monitoring import recorder
from pyiscsi_target.admin.monitoring.alert_log import NOT_INHERITED, AlertLog
from pyiscsi_target.admin.monitoring.alerts.backups import Job, backup_alerts
from pyiscsi_target.backup.offline_lock import holding
from pyiscsi_target.state.store import StateStore
from tests.support.servers.live import config_of

DAY_S = 86400


@pytest.fixture
def store(tmp_path):
    store = StateStore(tmp_path)
    yield store
    store.close()


def kinds(store, now_s):
    """Return the kinds of alerts that a newly started server would report."""
    return [one.kind for one in backup_alerts(LastBackups(store), "lab.toml", now_s)]


def note(backups, folder, error, now_s):
    backups.update({"folder": folder, "error": error}, now_s)


def test_server_without_disks_is_not_told_to_back_up(store):
    backups = LastBackups(store)
    note(backups, "/srv/backups", "no space left.", 0)
    (alert,) = backup_alerts(backups, "lab.toml", 1, has_disks=False)
    assert [action["action"] for action in alert.report()["actions"]] == ["forget-destination"]


def test_server_without_disks_keeps_the_remedies_that_need_none(store):
    jobs = {"/srv": Job("nightly", began_s=0)}
    alerts = [*backup_alerts(LastBackups(store), "lab.toml", 2 * DAY_S, jobs, has_disks=False)]
    assert "responding" in alerts[0].remedy


def test_a_success_elsewhere_does_not_hide_a_failure(store):
    backups = LastBackups(store)
    note(backups, "/srv/my backups", "no space left.", 0)
    note(backups, "/srv/other", None, 1)
    (alert,) = backup_alerts(backups, "lab.toml", 1)
    assert alert.text == "The last backup to /srv/my backups failed: no space left."
    assert str(alert.command) == "pyiscsi-target backup lab.toml '/srv/my backups'"
    note(backups, "/srv/my backups", None, 2)
    assert not kinds(store, 3)


def test_backup_killed_while_no_server_ran_raises_an_alert(store):
    LastBackups(store, watches=False).update({"folder": "/srv", "began": True}, 0)
    assert kinds(store, 1) == ["backup_failed"]
    LastBackups(store).update({"folder": "/srv", "forget": True}, 2)
    assert not kinds(store, 3)


def test_failure_stored_by_an_older_version_raises_an_alert(store):
    store.save("backups", {"folder": "/srv", "error": "no space left", "times_s": [1]})
    assert kinds(store, 2) == ["backup_failed"]


def test_overdue_backup_raises_an_alert(store):
    """The limit follows from the usual intervals, of which the weekend is the longest."""
    backups = LastBackups(store)
    for day in (0, 1, 4):
        assert not kinds(store, 1000 * DAY_S)  # one or two backups are not a schedule
        note(backups, "/srv/backups", None, day * DAY_S)
    assert not kinds(store, 10 * DAY_S)
    assert kinds(store, 10 * DAY_S + 1) == ["backup_late"]


def test_burst_of_manual_backups_is_not_taken_for_a_schedule(store):
    backups = LastBackups(store)
    for second in range(20):
        note(backups, "/srv/backups", None, second)
    assert not kinds(store, DAY_S)


@pytest.mark.parametrize(
    ("hours", "expected"),
    [((14, 15, 17), []), (range(8), ["backup_late"]), ((0, 12, 24), ["backup_late"])],
    ids=["one afternoon", "hourly", "twice a day"],
)
def test_only_a_schedule_that_stops_is_overdue(store, hours, expected):
    backups = LastBackups(store)
    for hour in hours:
        note(backups, "/srv/backups", None, hour * 3600)
    assert kinds(store, 3 * DAY_S) == expected


def test_a_failure_without_text_raises_an_alert(store):
    note(LastBackups(store), "/srv/backups", "", 0)
    assert kinds(store, 1) == ["backup_failed"]


def test_success_clears_the_failure_of_another_spelling_on_windows(store, monkeypatch):
    monkeypatch.setattr("os.path.normcase", str.lower)
    backups = LastBackups(store)
    note(backups, r"E:\Backups", "no space left.", 0)
    note(backups, r"e:\backups", None, 1)
    assert not kinds(store, 2)


def test_last_success_ignores_failures_and_times_from_a_wrong_clock(store):
    backups = LastBackups(store)
    assert backups.last_success() is None
    note(backups, "/srv/a", None, 1e10)
    note(backups, "/srv/b", None, DAY_S)
    note(backups, "/srv/b", "no space left", 2 * DAY_S)
    assert backups.last_success() == "1970-01-02T00:00:00.000Z"


def test_last_success_ignores_a_destination_whose_backups_were_all_deleted(store):
    backups = LastBackups(store)
    backups.update({"folder": "/srv/a", "id": "a", "error": None}, DAY_S)
    backups.update({"folder": "/srv/b", "id": "b", "error": None}, 2 * DAY_S)
    backups.update({"folder": "/srv/b", "id": None}, 3 * DAY_S)
    assert backups.last_success() == "1970-01-02T00:00:00.000Z"
    backups.update({"folder": "/srv/b", "id": "c", "error": None}, 4 * DAY_S)
    assert backups.last_success() == "1970-01-05T00:00:00.000Z"


def test_incomplete_backup_counts_as_written_but_a_failed_one_does_not(store):
    backups = LastBackups(store)
    backups.update(
        {"folder": "/srv", "error": "a disk is missing", "mount_point": "/", "id": "a"}, 1
    )
    note(backups, "/srv", "no space left", 2)
    backups.update({"folder": "/srv", "id": "usual"}, 3)
    results = LastBackups(store).results["/srv"]
    assert (results.written_s, results.written_id) == (1, "a")


CHANGED = "backup_destination_changed"
JOBS = {"/srv": Job("nightly", None)}


def after(store, *reports):
    """Return the results of a command that has reported these arguments, a day apart."""
    backups = LastBackups(store, watches=False)
    for day, arguments in enumerate(reports):
        backups.update({"folder": "/srv", **arguments}, day * DAY_S)
    return backups


def alerts(backups, jobs=None, now_s=0):
    return [*backup_alerts(backups, "lab.toml", now_s, jobs)]


@pytest.mark.parametrize(
    ("ids", "without_job", "with_job"),
    [
        (["a", "a"], [], []),
        (["a", "b"], [CHANGED], [CHANGED]),
        (["a", "b", "b"], [CHANGED], [CHANGED]),
        (["a", "b", "a"], [], []),
        (["a", "b", "c"], [], [CHANGED]),  # a script may move each backup away
        (["a", None, "b"], [], []),  # all backups were deleted
    ],
)
def test_backup_to_an_unexpected_drive_raises_an_alert(store, ids, without_job, with_job):
    backups = after(store, *({"id": id} for id in ids))
    assert [alert.kind for alert in alerts(backups)] == without_job
    assert [alert.kind for alert in alerts(backups, JOBS)] == with_job


def test_accepted_drives_can_alternate(store):
    backups = after(store, {"id": "a"}, {"id": "b"}, {"id": "b", "accept": True}, {"id": "a"})
    assert not alerts(backups)
    assert backups.results["/srv"].expected_ids == ["b", "a"]


def test_only_drive_that_an_older_version_has_stored_is_expected(store):
    store.save("backups", {"destinations": {"/srv": {"id": "a"}}})
    assert not kinds(store, 0)
    assert [alert.kind for alert in alerts(after(store, {"id": "b"}))] == [CHANGED]


def test_keys_of_a_newer_version_are_ignored(store):
    store.save("backups", {"destinations": {"/srv": {"error": "no space left", "later": 1}}})
    assert kinds(store, 0) == ["backup_failed"]


def test_job_errors_of_an_older_version_are_loaded(store):
    jobs = {"a": {"destination": "/a", "error": "full"}, "b": {"destination": "/b", "error": None}}
    store.save("backup-jobs", {"jobs": jobs})
    assert LastBackups(store).job_errors == {"/a": "full"}


def test_configured_directory_is_a_destination_before_the_first_backup(tmp_path):
    config = config_of(tmp_path, server={"backup_folder": str(tmp_path / "backups")})
    assert [*destinations_of(config, {})] == [tmp_path / "backups"]


def test_each_problem_of_a_destination_is_reported_and_ends_truthfully(store):
    backups = after(store, {"error": None, "damage": "DAMAGE", "mismatch": "MISMATCH"})
    log = AlertLog()

    def changes(now_s):
        begun, ended = log.update(alerts(backups, JOBS), now_s)
        assert all("schedule run" in str(alert.command) for alert in begun)
        words = partial(re.findall, "JOB|DAMAGE|MISMATCH")
        reasons = {word: alert.ended_because for alert in ended for word in words(alert.text)}
        return [word for alert in begun for word in words(alert.text)], reasons

    assert changes(0) == (["DAMAGE", "MISMATCH"], {})
    backups.job_errors = {"/srv": "JOB"}
    assert changes(1) == (["JOB"], {})
    backups.job_errors = {}
    assert changes(2) == ([], {"JOB": None})
    backups.update({"folder": "/srv", "damage": "DAMAGE, and more", "damaged": ["monday"]}, 2)
    assert changes(2.5) == (["DAMAGE"], {})
    backups.update({"folder": "/srv", "error": None, "damage": None, "mismatch": None}, 3)
    assert changes(3) == ([], {"DAMAGE": NOT_INHERITED, "MISMATCH": NOT_INHERITED})


def test_each_further_damaged_backup_is_reported_however_long_the_list_is(store):
    backups, log = LastBackups(store), AlertLog()
    names = [f"2026-01-01T00-00-{second:02}Z" for second in range(52)]

    def is_reported(damaged, now_s):
        report = {"folder": "/srv", "damage": describe_damage(damaged), "damaged": damaged}
        backups.update(report, now_s)
        begun, _ = log.update(alerts(backups), now_s)
        return bool(begun)

    assert is_reported(names[:50], 0)
    assert not is_reported(names[:50], 1)
    assert is_reported(names[:51], 2)
    assert not is_reported(names[5:51], 3)  # some were deleted
    assert is_reported(names[5:], 4)


@pytest.mark.parametrize(("other_error", "loaded"), [("", {}), ("full; ", {"/srv": "full"})])
def test_damage_that_an_older_version_stored_as_a_job_error_raises_one_alert(
    store, other_error, loaded
):
    damage = "verification found damage in monday, tuesday"
    destinations = {"/srv": {"damage": damage}}
    job_errors = {"/srv": other_error + damage}
    store.save("backups", {"destinations": destinations, "job_errors": job_errors})
    backups = LastBackups(store)
    assert backups.job_errors == loaded
    assert sum(damage in alert.text for alert in alerts(backups, JOBS)) == 1


@pytest.mark.parametrize("is_from_older_version", [False, True])
def test_damage_alert_from_before_a_restart_is_not_reported_as_resolved(
    store, is_from_older_version
):
    (alert,) = alerts(after(store, {"error": None, "damage": "DAMAGE"}))
    records = [*recorder._alert_records(replace(alert, cause="in other words"))]
    if is_from_older_version:
        cause = "earlier backups damaged in /srv"
        assert alert.cause == cause  # or it would count as another alert after an upgrade
        records = [("alert", ["backup_failed", alert.text, None, None, cause])]
    saved = recorder._parse(records)
    log = AlertLog(inherited=saved.alerts)
    log.update([], 0)
    _, (ended,) = log.update([], DAY_S)
    assert ended.ended_because == NOT_INHERITED


def test_failure_does_not_resolve_an_overdue_backup(store):
    backups, log = after(store, *[{"error": None}] * 3), AlertLog()
    log.update(alerts(backups, now_s=9 * DAY_S), 0)
    note(backups, "/srv", "no space", 9 * DAY_S)
    begun, ended = log.update(alerts(backups, now_s=9 * DAY_S), 1)
    assert ([alert.kind for alert in begun], ended) == (["backup_failed"], [])


def test_first_run_of_a_job_is_late_after_a_day(store):
    backups, jobs = LastBackups(store), {"/srv": Job("nightly", began_s=0)}
    assert not alerts(backups, jobs, DAY_S)
    assert [alert.kind for alert in alerts(backups, jobs, DAY_S + 1)] == ["backup_late"]


def test_no_backup_is_overdue_if_it_has_a_job_or_is_running(store):
    backups = after(store, *[{"error": None}] * 3)
    assert alerts(backups, now_s=9 * DAY_S)
    assert not alerts(backups, JOBS, 9 * DAY_S)
    assert not alerts(after(store, {"began": True}), now_s=9 * DAY_S)


@pytest.mark.parametrize(
    ("previous", "reason"), [({"error": "no space"}, "no space"), ({"began": True}, "interrupted")]
)
def test_new_backup_does_not_hide_the_failure_of_the_previous_one(store, previous, reason):
    (alert,) = alerts(after(store, previous, {"began": True}))
    assert reason in alert.text


@pytest.mark.parametrize(("has_ended", "expected"), [(False, ["backup_failed"]), (True, [])])
def test_released_lock_raises_an_alert_unless_the_backup_has_ended(
    store, monkeypatch, has_ended, expected
):
    monkeypatch.setattr(watcher, "_POLL_S", 0.001)
    backups, others = LastBackups(store), set(threading.enumerate())
    with holding(running_lock(store.directory, "/srv")):
        backups.update({"folder": "/srv", "began": True}, 0)
        (watch,) = set(threading.enumerate()) - others
        assert not alerts(backups)
        if has_ended:
            note(backups, "/srv", None, 1)
    watch.join()
    assert [alert.kind for alert in alerts(backups)] == expected


def test_stored_results_are_bounded(store, monkeypatch):
    monkeypatch.setattr(store, "save", lambda name, document: None)  # each would sync
    backups = after(store, *[{"error": None}] * 9, {"error": "x" * 601})
    results = backups.results["/srv"]
    assert (len(results.times_s), len(results.error)) == (8, 600)
    for number in range(32):
        note(backups, f"/{number}", None, 0)
    assert "/srv" not in backups.results


def test_finished_backup_is_not_taken_for_an_interrupted_one_after_a_restart(store):
    after(store, {"began": True}, {"error": None})
    assert not kinds(store, DAY_S)


def test_success_that_overtakes_the_start_of_a_watch_is_not_marked_as_interrupted(store):
    backups = LastBackups(store)
    lock = backups._lock

    @contextmanager
    def lock_that_another_report_gets_next():
        with lock:
            yield
        backups._lock = lock
        note(backups, "/srv", None, 1)

    backups._lock = lock_that_another_report_gets_next()
    backups.update({"folder": "/srv", "began": True}, 0)
    assert not [*backup_alerts(backups, "lab.toml", 2)]


def test_claim_is_stored_without_registering_or_changing_a_destination(store):
    backups = LastBackups(store)
    note(backups, "/known", "failed", 0)
    before = load_results(store)
    backups.update({"folder": "/new", "backup_ids": ["a", "b"]}, 1)
    backups.update({"folder": "/known", "backup_ids": ["a"]}, 2)
    assert load_results(store) == before
    assert load_backup_ids(store) == ["b", "a"]
