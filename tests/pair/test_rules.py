"""When a standby takes over, and where it sends initiators. No time passes: the tests say it."""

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


def test_two_questions_in_a_row_without_an_answer():
    standby = Standby("b")
    found = [silent(0), answered(1), silent(2), answered(3), silent(4), silent(5)]
    assert [standby.takes_over(one) for one in found] == [False] * 5 + [True]


def test_silence_lasts_two_seconds_even_if_nobody_has_to_be_waited_for():
    """The cluster may have forgotten who listens. The owner needs a moment to notice that."""
    standby = Standby("b")
    found = [PollResult(number / 2, ACTIVE, waited_s=0.0) for number in range(4)]
    assert [standby.takes_over(one) for one in found] == [False, False, False, True]


def test_disks_without_an_owner_are_taken_at_once():
    assert Standby("b").takes_over(PollResult(0, None))


def test_a_named_successor_is_first():
    named = Owner("b", "")
    assert Standby("b").takes_over(PollResult(0, named))
    other = Standby("a")
    assert not other.takes_over(PollResult(0, named))
    assert not other.takes_over(PollResult(HAND_OVER_S - 1, named))
    assert other.takes_over(PollResult(HAND_OVER_S, named))


def test_a_successor_that_is_named_again_gets_the_whole_time_again():
    named, standby = Owner("b", ""), Standby("a")
    standby.takes_over(PollResult(0, named))
    standby.takes_over(answered(1))
    assert not standby.takes_over(PollResult(HAND_OVER_S + 1, named))


def test_only_a_harmful_difference_keeps_it_from_taking_over():
    standby = Standby("b")
    other_disk = Difference("disks.data.path", is_harmful=True)
    found = [PollResult(time_s, ACTIVE, differs=other_disk) for time_s in range(9)]
    assert not any(map(standby.takes_over, found))
    assert not standby.takes_over(PollResult(10, None, differs=other_disk))  # the owner has stopped
    assert standby.takes_over(PollResult(11, Owner("b", ""), differs=other_disk))  # it was named
    standby.is_forced = True
    assert standby.takes_over(PollResult(12, None, differs=other_disk))
    other_alias = Difference("targets.iqn.alias", is_harmful=False)
    assert Standby("b").takes_over(PollResult(13, None, differs=other_alias))


def test_initiators_are_sent_only_to_a_gateway_that_was_just_heard():
    standby = Standby("b")
    assert standby.active(0) is None
    standby.takes_over(answered(1))
    assert standby.active(0.9) == ACTIVE
    assert standby.active(1.1) is None  # it may have ended since
    standby.takes_over(silent(2))
    assert standby.active(1.9) is None


def test_who_comes_back_while_nobody_reaches_the_active_gateway():
    standby = Standby("b")
    standby.takes_over(answered(0, sessions=0))
    assert not standby.redirect(HOST, 1)
    assert standby.redirect(HOST, 17)
    assert not standby.redirect(HOST, 18 + RETURN_S)  # that was long ago


def test_a_host_whose_session_at_the_active_gateway_does_not_answer():
    """It need not come back a second time, unless others reach that gateway."""
    standby = Standby("b")
    standby.takes_over(PollResult(0, ACTIVE, Answer(0, {}, silent=frozenset([HOST]))))
    assert standby.redirect(HOST, 1)
    found = Answer(1, {OTHER_HOST: 0.0}, silent=frozenset([HOST]))
    standby.takes_over(PollResult(2, ACTIVE, found))
    assert not standby.redirect(HOST, 17)


def test_a_host_with_two_paths_to_the_standby():
    """It logs in on both at once, before the active gateway can tell that it has arrived."""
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
    standby.takes_over(answered(20, sessions=0, reached=HOST))  # it was there, and has left
    assert not standby.redirect(HOST, 21)
    assert standby.cut_off(30) == []


def test_a_host_that_the_active_gateway_has_lost_since_it_was_sent_there():
    """Its connection may have ended at once, and not by silence."""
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
