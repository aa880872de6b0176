"""The limits of each rule that decides when an owner has stopped using its disk."""

import pytest

from pyiscsi_target.scsi.monitoring.owner_activity import (
    IDLE_S,
    SETTLED_S,
    STOPPING_S,
    OwnerActivity,
    SessionTimes,
    Stop,
)


def old(heard_s):
    """Return a session that the owner has had from the start."""
    return SessionTimes(opened_s=0, heard_s=heard_s)


def owner(*, writes=(), checks=()):
    activity = OwnerActivity()
    activity.start(0)
    for time_s in writes:
        activity.writes.add(time_s)
    for time_s in checks:
        activity.checked(old(time_s), time_s, reserves=False)
    return activity


def exact(time_s, *, was_busy=False):
    return Stop(time_s, is_estimate=False, interrupts_writes=was_busy)


def estimate(time_s):
    return Stop(time_s, is_estimate=True, interrupts_writes=False)


def test_busy_owner_stops_at_its_last_write_unless_it_stays_alive_for_long():
    activity = owner(writes=range(101))
    assert activity.failure([old(100 + IDLE_S)]) == exact(100, was_busy=True)
    assert activity.failure([old(101 + IDLE_S)]) == estimate(101 + IDLE_S)


def test_one_burst_of_writes_or_checks_is_not_regular():
    activity = owner(writes=(100, 100.5), checks=(99, 100, 101))
    assert activity.failure([old(110)]) == estimate(110)


def test_checks_after_the_writes_show_that_the_disk_had_become_idle():
    assert owner(writes=range(90), checks=range(0, 100, 3)).failure([old(120)]) == exact(99)


def test_checks_that_ended_before_the_last_write_say_nothing():
    assert owner(writes=[200], checks=range(0, 100, 3)).failure([old(220)]) == estimate(220)


def test_only_a_long_series_of_checks_explains_a_long_wait():
    assert owner(checks=range(0, 601, 3)).failure([old(900)]) == exact(600)
    assert owner(checks=(594, 597, 600)).failure([old(900)]) == estimate(900)


def test_release_interrupts_writes_only_if_they_were_recent():
    activity = owner(writes=range(101))
    assert activity.release(100 + STOPPING_S).interrupts_writes
    assert not activity.release(101 + STOPPING_S).interrupts_writes


@pytest.mark.parametrize("closed", [0, 1, 3])
def test_estimate_is_the_last_sign_of_life_on_any_earlier_session(closed):
    sessions = [old(20), old(10), SessionTimes(opened_s=40, heard_s=50)]
    activity = owner()
    for session in sessions[:closed]:
        activity.closed(session)
    assert activity.failure(sessions[closed:]) == estimate(20)


def test_idle_owner_that_has_kept_the_disk_after_a_reconnection_has_carried_on():
    activity = owner()
    activity.closed(old(20))
    activity.closed(SessionTimes(opened_s=40, heard_s=40 + SETTLED_S))
    assert activity.failure([SessionTimes(opened_s=90, heard_s=95)]) == estimate(40 + SETTLED_S)


@pytest.mark.parametrize(
    ("checks", "reserves", "stopped_s"),
    [
        pytest.param(range(120, 140, 3), False, 99, id="rebooted"),
        pytest.param(range(120, 127, 3), True, 126, id="reserves"),
        pytest.param(range(120, 151, 3), False, 150, id="settled"),
        pytest.param([102], False, 102, id="uninterrupted"),
    ],
)
def test_checks_on_a_new_session_count_only_if_the_owner_carries_on(checks, reserves, stopped_s):
    activity = owner(checks=range(0, 100, 3))
    activity.closed(old(99))
    for time_s in checks:
        session = SessionTimes(opened_s=checks[0] - 1, heard_s=time_s)
        activity.checked(session, time_s, reserves=reserves)
    assert activity.failure([session]) == exact(stopped_s)
