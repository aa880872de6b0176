"""The server's recent events, and how a client follows them."""

import logging
import time

import pytest

from pyiscsi_target.admin.control.requests import EventsRequest
from pyiscsi_target.admin.monitoring.recent_events import EVENTS_MAX, RecentEvents
from pyiscsi_target.client import Initiator, Portal, discover
from pyiscsi_target.log import iso_time, log_event
from tests.support.protocol.peer import INITIATOR
from tests.support.servers.live import config_of, serving

LOGGER = logging.getLogger("pyiscsi_target.test_recent_events")


@pytest.fixture
def events():
    events = RecentEvents()
    events.start()
    yield events
    events.stop()


def log(*numbers):
    for number in numbers:
        log_event(LOGGER, logging.WARNING, f"event{number % 10}", disk=f"disk{number}")


async def test_each_event_is_returned_once(events):
    log(1, 2)
    first = (await events.answer(EventsRequest()))["events"]
    assert [(one["number"], one["event"], one["disk"]) for one in first] == [
        (1, "event1", "disk1"),
        (2, "event2", "disk2"),
    ]
    assert (await events.answer(EventsRequest(after=2)))["events"] == []
    log(3)
    assert [one["disk"] for one in (await events.answer(EventsRequest(after=2)))["events"]] == [
        "disk3"
    ]
    assert [one["disk"] for one in events.last(2)] == ["disk2", "disk3"]


@pytest.mark.slow
def test_only_the_newest_events_are_kept(events):
    log(*range(EVENTS_MAX + 10))
    kept = events.later_than(1)
    assert [kept[0]["disk"], kept[-1]["disk"]] == ["disk10", f"disk{EVENTS_MAX + 9}"]
    assert len(kept) == EVENTS_MAX


def test_all_events_are_new_after_a_restart(events):
    log(1)
    assert len(events.later_than(700)) == 1


@pytest.mark.slow
async def test_repeated_discoveries_are_collapsed(tmp_path):
    async with serving(config_of(tmp_path), tmp_path) as live:
        for _ in range(5):
            await discover(Portal(*live.address()), Initiator(INITIATOR))
        retained = live.app.status.report()["events"]
        assert [one["count"] for one in retained if one["event"] == "discovery"] == [5]
        assert max(sum(it["event"] == one["event"] for it in retained) for one in retained) == 1
        assert len(live.events("discovery")) == 5


@pytest.mark.slow
@pytest.mark.parametrize("session", [{}, {"isid": "00", "target": "iqn.t"}])
def test_peers_cannot_displace_the_events_of_the_server(events, session):
    log_event(LOGGER, logging.WARNING, "failover", disk="data")
    for number in range(EVENTS_MAX + 10):
        log_event(LOGGER, logging.WARNING, f"event{number % 10}", peer=f"h{number}:1", **session)
    first, *others = events.later_than(0)
    assert first["event"] == "failover"
    assert len(others) == EVENTS_MAX


@pytest.mark.parametrize(
    "routine",
    [
        {"event": "snapshot_taken", "origin": "job"},
        {"event": "backup_job_started"},
        {"event": "backup_job_finished"},
    ],
)
def test_routine_of_a_job_cannot_displace_crashes_changes_or_its_failures(events, routine):
    kept = [
        {"event": "unclean_stop", "level": "warning"},
        {"event": "snapshot_deleted", "origin": "cli"},
        {"event": "disk_error", "level": "error", "origin": "job"},
    ]
    defaults = {"number": 0, "time": "2020-01-01T00:00:00.000Z", "level": "info"}
    events.restore(defaults | event for event in kept + [routine] * (EVENTS_MAX + 10))
    names = [event["event"] for event in events.important()]
    assert names == [event["event"] for event in kept + [routine] * EVENTS_MAX]


CRASH = {"event": "unclean_stop", "level": "warning"}
START = {"event": "ready", "level": "info"}
CAUSE = {"event": "disk_error", "level": "error"}


def restore_recent(events, saved):
    events.restore({"number": 0, "time": iso_time(time.time()), **event} for event in saved)


def test_starts_and_crashes_are_never_merged(events):
    saved = [START, CRASH, START, START, CRASH, START]
    restore_recent(events, saved)
    found = [(event["event"], event.get("count")) for event in events.important()]
    assert found == [(event["event"], None) for event in saved]


def test_crash_loop_cannot_displace_its_cause(events):
    restore_recent(events, [CAUSE, *[CRASH, START] * EVENTS_MAX])
    assert next(iter(events.important()))["event"] == "disk_error"
