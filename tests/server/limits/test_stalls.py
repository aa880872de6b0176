"""Detecting initiators that stall their own commands."""

from pyiscsi_target.server.limits.stalls import StallWatch


def test_unread_responses_time_out():
    watch = StallWatch(0)
    watch.sent_at_s = 10
    assert watch.overdue(69, 60, unread=True, owed={}) is None
    assert "read its responses" in str(watch.overdue(71, 60, unread=True, owed={}))
    assert watch.overdue(71, 60, unread=False, owed={}) is None


def test_write_data_that_stops_arriving_times_out():
    watch = StallWatch(0)
    assert watch.overdue(0, 60, unread=False, owed={1: 0, 2: 0}) is None
    assert watch.overdue(50, 60, unread=False, owed={1: 512, 2: 0}) is None
    assert "data" in str(watch.overdue(61, 60, unread=False, owed={1: 1024, 2: 0}))


def test_timer_pauses_while_no_data_is_expected():
    """This is the case while the server is not reading, for example."""
    watch = StallWatch(0)
    assert watch.overdue(0, 60, unread=False, owed={1: 0}) is None
    assert watch.overdue(50, 60, unread=False, owed={}) is None
    assert watch.overdue(100, 60, unread=False, owed={1: 0}) is None
