"""The server's recent events, and how a client follows them."""

import logging

import pytest

from pyiscsi_target.admin.control.requests import EventsRequest
from pyiscsi_target.admin.monitoring.recent_events import EVENTS_MAX, RecentEvents
from pyiscsi_target.log import log_event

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


def test_only_the_newest_events_are_kept(events):
    log(*range(EVENTS_MAX + 10))
    kept = events.later_than(1)
    assert [kept[0]["disk"], kept[-1]["disk"]] == ["disk10", f"disk{EVENTS_MAX + 9}"]
    assert len(kept) == EVENTS_MAX


def test_all_events_are_new_after_a_restart(events):
    log(1)
    assert len(events.later_than(700)) == 1
