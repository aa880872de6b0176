"""Times from files can have any value. The tests in `windows` also run this file on Windows."""

import math
from datetime import UTC, datetime, timedelta, timezone

import pytest

from pyiscsi_target.log import iso_time
from pyiscsi_target.util import times
from pyiscsi_target.util.times import local_datetime, time_zone_name, time_zone_problem


@pytest.mark.parametrize(
    ("time_s", "text"),
    [
        (0, "1970-01-01T00:00:00.000Z"),
        (-86400.5, "1969-12-30T23:59:59.500Z"),
        (-11644473600, "1601-01-01T00:00:00.000Z"),  # an unset file time on NTFS
        (1e11, "5138-11-16T09:46:40.000Z"),
        (2**63, "9999-12-29T00:00:00.000Z"),
        (-(2**63), "0001-01-03T00:00:00.000Z"),
        (math.nan, "0001-01-03T00:00:00.000Z"),
    ],
)
def test_any_time_can_be_shown_in_utc_and_in_local_time(time_s, text):
    assert iso_time(time_s) == text
    local = local_datetime(time_s)
    assert local.astimezone(UTC) == datetime.fromisoformat(text)
    assert local.strftime("%Y-%m-%d %H:%M %Z")


@pytest.mark.parametrize("month", [1, 7])
def test_local_time_has_the_offset_of_its_season(month):
    expected = datetime(2026, month, 1, 12).astimezone()
    assert local_datetime(expected.timestamp()).isoformat() == expected.isoformat()


@pytest.mark.parametrize(("minutes", "zone"), [(0, "UTC"), (60, "UTC+1"), (-210, "UTC-3:30")])
def test_time_in_a_message_has_its_offset(monkeypatch, minutes, zone):
    time = datetime(2026, 12, 25, 21, 2, 26, tzinfo=timezone(timedelta(minutes=minutes)))
    monkeypatch.setattr(times, "local_datetime", lambda time_s: time)
    assert times.time_in_message(time.timestamp()) == f"2026-12-25 21:02:26 {zone}"


@pytest.mark.parametrize("name", ["", "UTC", "CET-1CEST,M3.5.0,M10.5.0/3", "<+03>-3"])
def test_time_zone_that_needs_no_file_is_accepted(monkeypatch, name):
    monkeypatch.setenv("TZ", name)
    assert time_zone_problem() is None


def test_time_zone_without_a_file_is_reported_and_labelled_as_utc(monkeypatch, tmp_path):
    (tmp_path / "Known").touch()
    monkeypatch.setenv("TZDIR", str(tmp_path))
    monkeypatch.setenv("TZ", ":Known")
    assert time_zone_problem() is None
    monkeypatch.setenv("TZ", "Europe/Berln")
    assert "Europe/Berln" in (time_zone_problem() or "")
    assert time_zone_name() == "UTC"
