"""Alerts for backups that failed or did not run."""

import pytest

from pyiscsi_target.admin.monitoring.alerts.last_backups import LastBackups
from pyiscsi_target.state.store import StateStore

DAY_S = 86400


@pytest.fixture
def store(tmp_path):
    store = StateStore(tmp_path)
    yield store
    store.close()


def kinds(store, now_s):
    """Return the kinds of alerts that a newly started server would report."""
    return [one.kind for one in LastBackups(store).alerts("lab.toml", now_s)]


def note(backups, folder, error, now_s):
    backups.update({"folder": folder, "error": error}, now_s)


def test_a_success_elsewhere_does_not_hide_a_failure(store):
    backups = LastBackups(store)
    note(backups, "/srv/my backups", "no space left.", 0)
    note(backups, "/srv/other", None, 1)
    (alert,) = backups.alerts("lab.toml", 1)
    assert alert.text == "The last backup to /srv/my backups failed: no space left."
    assert str(alert.command) == "pyiscsi-target backup lab.toml '/srv/my backups'"
    note(backups, "/srv/my backups", None, 2)
    assert not kinds(store, 3)


def test_backup_killed_while_no_server_ran_raises_an_alert(store):
    LastBackups(store).update({"folder": "/srv", "began": True}, 0, watches=False)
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


def test_incomplete_backup_counts_as_written_but_a_failed_one_does_not(store):
    backups = LastBackups(store)
    backups.update(
        {"folder": "/srv", "error": "a disk is missing", "mount_point": "/", "id": "a"}, 1
    )
    note(backups, "/srv", "no space left", 2)
    backups.update({"folder": "/srv", "id": "usual"}, 3)
    results = LastBackups(store).results["/srv"]
    assert (results.written_s, results.written_id) == (1, "a")
