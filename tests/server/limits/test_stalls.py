"""Initiators that do not continue their commands."""

from pyiscsi_target.server.limits.stalls import StallWatch


def test_answers_that_are_not_read():
    watch = StallWatch(0)
    watch.sent_at_s = 10
    assert watch.overdue(69, 60, unread=True, owed={}) is None
    assert "read its responses" in str(watch.overdue(71, 60, unread=True, owed={}))
    assert watch.overdue(71, 60, unread=False, owed={}) is None


def test_data_that_stops_coming():
    watch = StallWatch(0)
    assert watch.overdue(0, 60, unread=False, owed={1: 0, 2: 0}) is None
    assert watch.overdue(50, 60, unread=False, owed={1: 512, 2: 0}) is None
    assert "data" in str(watch.overdue(61, 60, unread=False, owed={1: 1024, 2: 0}))


def test_time_does_not_count_while_nothing_is_owed():
    """For example while the server does not read."""
    watch = StallWatch(0)
    assert watch.overdue(0, 60, unread=False, owed={1: 0}) is None
    assert watch.overdue(50, 60, unread=False, owed={}) is None
    assert watch.overdue(100, 60, unread=False, owed={1: 0}) is None
