"""When a standby takes over, and where it redirects initiators. The tests supply the time."""

from pyiscsi_target.pair.digests import Difference
from pyiscsi_target.pair.messages import Answer
from pyiscsi_target.pair.rules import HAND_OVER_S, RETURN_S, PollResult, Standby
from pyiscsi_target.state.owned_object import Owner

ACTIVE = Owner("a", "192.0.2.1:0/1", ("192.0.2.1:3260",))
HOST, OTHER_HOST = "iqn.2026-11.example.test:host", "iqn.2026-11.example.test:other"


def answered(asked_s, *, sessions=1, reached=OTHER_HOST, reached_s=0.0):
    return PollResult(asked_s, ACTIVE, Answer(sessions, {reached: reached_s}))


def silent(asked_s):
    return PollResult(asked_s, ACTIVE)


def test_standby_takes_over_after_two_consecutive_unanswered_polls():
    standby = Standby("b")
    found = [silent(0), answered(1), silent(2), answered(3), silent(4), silent(5)]
    assert [standby.takes_over(one) for one in found] == [False] * 5 + [True]


def test_standby_waits_two_seconds_even_if_polls_fail_immediately():
    """Ceph may have dropped the owner's watch, and the owner needs time to notice."""
    standby = Standby("b")
    found = [PollResult(number / 2, ACTIVE, waited_s=0.0) for number in range(4)]
    assert [standby.takes_over(one) for one in found] == [False, False, False, True]


def test_disks_without_an_owner_are_taken_over_immediately():
    assert Standby("b").takes_over(PollResult(0, None))


def test_designated_successor_gets_a_head_start():
    named = Owner("b", "")
    assert Standby("b").takes_over(PollResult(0, named))
    other = Standby("a")
    assert not other.takes_over(PollResult(0, named))
    assert not other.takes_over(PollResult(HAND_OVER_S - 1, named))
    assert other.takes_over(PollResult(HAND_OVER_S, named))


def test_new_handover_restarts_the_successors_timeout():
    named, standby = Owner("b", ""), Standby("a")
    standby.takes_over(PollResult(0, named))
    standby.takes_over(answered(1))
    assert not standby.takes_over(PollResult(HAND_OVER_S + 1, named))


def test_only_a_harmful_difference_prevents_a_takeover():
    standby = Standby("b")
    other_disk = Difference("disks.data.path", is_harmful=True)
    found = [PollResult(time_s, ACTIVE, differs=other_disk) for time_s in range(9)]
    assert not any(map(standby.takes_over, found))
    assert not standby.takes_over(PollResult(10, None, differs=other_disk))  # the owner has stopped
    # It is the designated successor.
    assert standby.takes_over(PollResult(11, Owner("b", ""), differs=other_disk))
    standby.is_forced = True
    assert standby.takes_over(PollResult(12, None, differs=other_disk))
    other_alias = Difference("targets.iqn.alias", is_harmful=False)
    assert Standby("b").takes_over(PollResult(13, None, differs=other_alias))


def test_initiators_are_redirected_only_to_a_gateway_that_just_responded():
    standby = Standby("b")
    assert standby.active(0) is None
    standby.takes_over(answered(1))
    assert standby.active(0.9) == ACTIVE
    assert standby.active(1.1) is None  # it may have stopped since
    standby.takes_over(silent(2))
    assert standby.active(1.9) is None


def test_host_that_returns_from_an_unreachable_gateway_triggers_a_takeover():
    standby = Standby("b")
    standby.takes_over(answered(0, sessions=0))
    assert not standby.redirect(HOST, 1)
    assert standby.redirect(HOST, 17)
    assert not standby.redirect(HOST, 18 + RETURN_S)  # too late to count as a return


def test_host_with_a_silent_session_triggers_a_takeover_on_its_first_login():
    """This does not apply while other hosts reach the active gateway."""
    standby = Standby("b")
    standby.takes_over(PollResult(0, ACTIVE, Answer(0, {}, silent=frozenset([HOST]))))
    assert standby.redirect(HOST, 1)
    found = Answer(1, {OTHER_HOST: 0.0}, silent=frozenset([HOST]))
    standby.takes_over(PollResult(2, ACTIVE, found))
    assert not standby.redirect(HOST, 17)


def test_simultaneous_logins_on_two_paths_do_not_count_as_a_return():
    """The host logs in on both before the active gateway can report its arrival."""
    standby = Standby("b")
    standby.takes_over(answered(0, sessions=0))
    assert not standby.redirect(HOST, 1)
    assert not standby.redirect(HOST, 1.1)
    assert standby.cut_off(1.2) == []


def test_hosts_that_reach_the_active_gateway_keep_it_active():
    standby = Standby("b")
    standby.takes_over(answered(0, sessions=1))
    standby.redirect(HOST, 1)
    assert not standby.redirect(HOST, 17)
    assert standby.cut_off(20) == [HOST]
    standby.takes_over(answered(20, sessions=0, reached=HOST))  # it connected and logged out
    assert not standby.redirect(HOST, 21)
    assert standby.cut_off(30) == []


def test_host_that_the_active_gateway_lost_after_the_redirect_counts_as_cut_off():
    """Its connection may have been closed instead of timing out."""
    standby = Standby("b")
    standby.takes_over(answered(10, sessions=0, reached=HOST, reached_s=1))
    assert not standby.redirect(HOST, 10)
    standby.takes_over(answered(17, sessions=0, reached=HOST, reached_s=8))
    assert standby.redirect(HOST, 17)
    assert standby.cut_off(17) == [HOST]


def test_no_initiator_is_sent_to_a_gateway_that_hands_over():
    standby = Standby("b")
    standby.takes_over(PollResult(1, ACTIVE, Answer(0, {}, is_leaving=True)))
    assert standby.active(0) is None
