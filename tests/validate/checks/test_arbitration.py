"""The checks of arbitration. Each fails on a target that is broken in one way."""

from dataclasses import replace

import pytest

from pyiscsi_target.scsi.reservations import (
    Change,
    NexusKey,
    Reservation,
    ReservationType,
    ServiceAction,
    State,
)
from pyiscsi_target.scsi.sense import invalid_cdb_field
from pyiscsi_target.validate import Verdict
from pyiscsi_target.validate.checks import arbitration
from tests.support.frontends.validation import Breakage, judge
from tests.support.servers.broken_target import REFUSED, Breaker

PREEMPT, RESERVE = ServiceAction.PREEMPT, ServiceAction.RESERVE
WE_RO = ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY


def always_conflicts(state, requester, request, correct):
    return Change(REFUSED)


def does_nothing(state, requester, request, correct):
    return Change(state)


def unsupported(state, requester, request, correct):
    raise invalid_cdb_field(1, 4)


def always_succeeds(state, requester, request, correct):
    """Every RESERVE succeeds, so there are several winners."""
    kept = {n: k for n, k in state.registrations.items() if k != request.action_key}
    return Change(State(kept, Reservation(WE_RO, requester), state.generation + 1))


def drops_reservation(state, requester, request, correct):
    """The first RESERVE ends in GOOD, but does nothing."""
    if correct.state is REFUSED:
        return correct
    return replace(correct, state=replace(correct.state, reservation=None))


def no_fencing(breaker):
    """A preempted node can write after it comes back."""
    breaker.access(lambda *_: False)


def too_slow(breaker):
    breaker.patch.setattr(arbitration, "_TAKEOVERS_MAXIMUM_S", 0.0)


BROKEN: list[Breakage] = [
    ("dead-defender", lambda b: b.reservations(always_conflicts, PREEMPT)),
    ("dead-defender", lambda b: b.reservations(does_nothing, PREEMPT)),
    ("dead-defender", lambda b: b.reservations(unsupported, PREEMPT)),
    ("dead-defender", Breaker.forget_registrations),
    ("dead-defender", no_fencing),
    ("living-defender", lambda b: b.reservations(does_nothing, PREEMPT)),
    ("living-defender", lambda b: b.reservations(always_succeeds, PREEMPT)),
    ("each-node", lambda b: b.reservations(always_conflicts, PREEMPT)),
    ("each-node", lambda b: b.reservations(does_nothing, PREEMPT)),
    ("each-node", Breaker.forget_registrations),
    ("hundred-disks", too_slow),
    ("hundred-disks", lambda b: b.reservations(always_conflicts, PREEMPT)),
    ("all-at-once", lambda b: b.reservations(always_succeeds, RESERVE)),
    ("all-at-once", lambda b: b.reservations(always_conflicts, RESERVE)),
    ("all-at-once", lambda b: b.reservations(drops_reservation, RESERVE)),
    ("simultaneous-failover", lambda b: b.reservations(always_succeeds, PREEMPT)),
    ("simultaneous-failover", lambda b: b.reservations(does_nothing, PREEMPT)),
    ("simultaneous-failover", lambda b: b.reservations(always_conflicts, PREEMPT)),
]


OTHER_NEXUS: NexusKey = ("iqn.2026-11.lab.example:other,i,0x400001370000", 1)


def with_other_registrant(state):
    return replace(state, registrations={**state.registrations, OTHER_NEXUS: 0xF00D})


@pytest.mark.slow
async def test_the_owner_does_not_preempt_others(live, breaker):
    """Another initiator registers while the owner defends the disk."""
    breaker.reservations(
        lambda state, requester, request, correct: replace(
            correct, state=with_other_registrant(correct.state)
        ),
        RESERVE,
    )
    result = await judge(live, "living-defender")
    assert (result.verdict, result.prevented) == (Verdict.SKIP, True)
    assert OTHER_NEXUS in live.app._units["disk"].reservations.registrations


async def test_a_challenger_does_not_preempt_others(live, breaker):
    """Another initiator takes the disk while a challenger waits."""

    def taken(state, requester, request, correct):
        if not state.registrations or not request.action_key:
            return correct
        owned = Reservation(WE_RO, OTHER_NEXUS)
        return replace(
            correct, state=replace(with_other_registrant(correct.state), reservation=owned)
        )

    breaker.reservations(taken, ServiceAction.REGISTER_AND_IGNORE_EXISTING_KEY)
    result = await judge(live, "dead-defender")
    assert (result.verdict, result.prevented) == (Verdict.SKIP, True)
    assert result.seen == "another initiator owns the disk: 000000000000F00Dh"
    state = live.app._units["disk"].reservations
    assert state.reservation == Reservation(WE_RO, OTHER_NEXUS)
    assert state.registrations == {OTHER_NEXUS: 0xF00D}


@pytest.mark.slow
async def test_report_names_all_winners(live, breaker):
    breaker.reservations(always_succeeds, RESERVE)
    result = await judge(live, "all-at-once")
    assert result.seen == "node 1, node 2, node 3 won at the same time"
    assert result.expected == "exactly one winner"


@pytest.mark.slow
async def test_the_failover_is_measured(live):
    result = await judge(live, "dead-defender")
    assert result.figures["failover_s"] >= result.figures["challenge_wait_s"] == 0.02
