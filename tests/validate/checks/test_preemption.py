"""The checks of PREEMPT. Each fails on a target that is broken in one way."""

from dataclasses import replace

from pyiscsi_target.scsi.reservations import (
    Change,
    NexusKey,
    Reservation,
    ReservationType,
    ServiceAction,
    State,
)
from pyiscsi_target.scsi.sense import Asc, invalid_cdb_field
from pyiscsi_target.validate import Importance, Verdict, node_names
from tests.support.frontends.validation import Breakage, run
from tests.support.servers.broken_target import REFUSED

PREEMPT, AND_ABORT = ServiceAction.PREEMPT, ServiceAction.PREEMPT_AND_ABORT
IGNORE = ServiceAction.REGISTER_AND_IGNORE_EXISTING_KEY
WE_RO = ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY


def victims(state, request):
    return {n: key for n, key in state.registrations.items() if key == request.action_key}


def does_nothing(state, requester, request, correct):
    return Change(state)


def no_new_owner(state, requester, request, correct):
    return replace(correct, state=replace(correct.state, reservation=None))


def registration_stays(state, requester, request, correct):
    return replace(correct, state=replace(correct.state, registrations=state.registrations))


def removes_all_others(state, requester, request, correct):
    registrations = {requester: state.registrations[requester]}
    return replace(correct, state=replace(correct.state, registrations=registrations))


def owner_is_replaced(state, requester, request, correct):
    """PREEMPT always gives the reservation, even for an unknown key."""
    kept = {n: k for n, k in state.registrations.items() if n not in victims(state, request)}
    return Change(State(kept, Reservation(WE_RO, requester), state.generation + 1))


def one_path_only(state, requester, request, correct):
    spared = dict([*victims(state, request).items()][1:])
    return replace(
        correct,
        state=replace(correct.state, registrations={**correct.state.registrations, **spared}),
    )


def cannot_register_again(breaker):
    """A preempted node can never register again."""
    preempted: set[NexusKey] = set()

    def remember(state, requester, request, correct):
        if request.action is PREEMPT:
            preempted.update(victims(state, request))
            return correct
        return Change(REFUSED) if requester in preempted and request.action_key else correct

    breaker.reservations(remember, PREEMPT, IGNORE)


def unsupported(state, requester, request, correct):
    raise invalid_cdb_field(1, 4)


def needs_a_type(state, requester, request, correct):
    if not request.scope_and_type:
        raise invalid_cdb_field(2, 3)
    return correct


def with_attentions(attentions_for):
    """Replace the unit attentions."""
    return lambda state, requester, request, correct: replace(
        correct, attentions=attentions_for(state, requester, correct)
    )


CODE = Asc.REGISTRATIONS_PREEMPTED
NO_ATTENTION = with_attentions(lambda state, requester, correct: {})
WRONG_CODE = with_attentions(
    lambda state, requester, correct: dict.fromkeys(correct.attentions, Asc.RESERVATIONS_PREEMPTED)
)
REQUESTER_TOO = with_attentions(
    lambda state, requester, correct: {**correct.attentions, requester: CODE}
)
ALL_OTHERS = with_attentions(
    lambda state, requester, correct: {n: CODE for n in state.registrations if n != requester}
)
ONE_PATH = with_attentions(
    lambda state, requester, correct: dict([*correct.attentions.items()][:1])
)

BROKEN: list[Breakage] = [
    ("preempt", lambda b: b.reservations(does_nothing, PREEMPT)),
    ("preempt", lambda b: b.reservations(no_new_owner, PREEMPT)),
    ("preempt", lambda b: b.reservations(registration_stays, PREEMPT)),
    ("preempt-bystanders", lambda b: b.reservations(removes_all_others, PREEMPT)),
    ("preempt-attention", lambda b: b.reservations(NO_ATTENTION, PREEMPT)),
    ("preempt-attention", lambda b: b.reservations(WRONG_CODE, PREEMPT)),
    ("preempt-attention", lambda b: b.reservations(REQUESTER_TOO, PREEMPT)),
    ("preempt-attention", lambda b: b.reservations(ALL_OTHERS, PREEMPT)),
    ("preempt-fences", lambda b: b.access(lambda *_: False)),
    ("preempt-fences", lambda b: b.reservations(registration_stays, PREEMPT)),
    ("preempt-return", cannot_register_again),
    ("preempt-registrant", lambda b: b.reservations(does_nothing, PREEMPT)),
    ("preempt-registrant", lambda b: b.reservations(no_new_owner, PREEMPT)),
    ("preempt-registrant-type", lambda b: b.reservations(needs_a_type, PREEMPT)),
    ("preempt-unknown", lambda b: b.reservations(owner_is_replaced, PREEMPT)),
    ("preempt-unknown", lambda b: b.reservations(does_nothing, PREEMPT)),
    ("preempt-paths", lambda b: b.reservations(one_path_only, PREEMPT)),
    ("preempt-paths-attention", lambda b: b.reservations(ONE_PATH, PREEMPT)),
    ("preempt-abort", lambda b: b.reservations(unsupported, AND_ABORT)),
]


async def test_second_path_is_the_bystander_with_two_nodes(live, breaker):
    ids = ("preempt-bystanders", "preempt-attention")
    report = await run(live, *ids, initiator_names=node_names(2))
    assert report.counts[Verdict.PASS] == 4
    assert "path 2 of node 1 is still registered" in report.results[1].seen
    breaker.reservations(ALL_OTHERS, PREEMPT)
    report = await run(live, *ids, initiator_names=node_names(2))
    attention = report.results[2]
    assert attention.check.importance is Importance.REQUIRED
    assert attention.verdict is Verdict.FAIL
    assert attention.seen == "path 2 of node 1 received 2Ah/05h REGISTRATIONS PREEMPTED"
    assert attention.expected == "no unit attention"
