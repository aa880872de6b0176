"""The checks of reservations. Each fails on a target that is broken in one way."""

from dataclasses import replace

import pytest

from pyiscsi_target.scsi import reservations as rules
from pyiscsi_target.scsi.reservations import (
    Access,
    Change,
    Reservation,
    ReservationType,
    ServiceAction,
    State,
)
from pyiscsi_target.scsi.sense import Asc, ReservationConflict, invalid_cdb_field
from pyiscsi_target.scsi.task import Result
from pyiscsi_target.validate import Verdict
from tests.support.frontends.validation import Breakage, judge
from tests.support.servers.broken_target import CONFLICT, REFUSED, illegal_request, with_bytes

PR_IN, PR_OUT = 0x5E, 0x5F
READ_RESERVATION = 1
RESERVE, RELEASE, CLEAR = ServiceAction.RESERVE, ServiceAction.RELEASE, ServiceAction.CLEAR
REGISTER = ServiceAction.REGISTER
IGNORE = ServiceAction.REGISTER_AND_IGNORE_EXISTING_KEY
WE_RO = ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY
MODE_SELECT_6 = 0x15


def does_nothing(state, requester, request, correct):
    return Change(state)


def always_succeeds(state, requester, request, correct):
    return Change(replace(state, reservation=Reservation(WE_RO, requester)))


def no_key_needed(breaker):
    breaker.patch.setattr(rules, "_check_key", lambda *_: None)


def any_registered_key(breaker):
    def check(state, requester, request):
        if request.key not in state.registrations.values():
            raise ReservationConflict

    breaker.patch.setattr(rules, "_check_key", check)


def conflicts(judge):
    return lambda b: b.access(judge)


def releases_all(state, requester, request, correct):
    return Change(State(generation=state.generation))


def any_nexus_releases(state, requester, request, correct):
    return Change(replace(state, reservation=None))


def unregisters_all(state, requester, request, correct):
    return correct if request.action_key else Change(State(generation=state.generation))


def clears_reservation_only(state, requester, request, correct):
    return Change(replace(state, reservation=None), correct.attentions)


def with_attentions(attentions_for):
    """Replace the unit attentions."""
    return lambda state, requester, request, correct: replace(
        correct, attentions=attentions_for(state, requester, correct)
    )


def key_change_releases(state, requester, request, correct):
    held = requester in state.registrations
    return replace(correct, state=replace(correct.state, reservation=None)) if held else correct


def first_key_stays(state, requester, request, correct):
    return Change(state) if requester in state.registrations and request.action_key else correct


def only_once(state, requester, request, correct):
    return Change(REFUSED) if state.reservation else correct


def any_type(state, requester, request, correct):
    kind = ReservationType(request.scope_and_type)
    return Change(replace(state, reservation=Reservation(kind, requester)))


def releases_any_type(breaker):
    """RELEASE ignores the type."""
    real = rules._ACTIONS[RELEASE]

    def release(state, requester, request, ports):
        return real(state, requester, replace(request, scope_and_type=WE_RO), ports)

    breaker.patch.setitem(rules._ACTIONS, RELEASE, release)


def type_5_only(state, requester, request, correct):
    if request.scope_and_type != WE_RO:
        raise invalid_cdb_field(2, 3)
    return correct


def same_node_is_registered(state, nexus):
    name = nexus[0].partition(",")[0]
    return any(other[0].partition(",")[0] == name for other in state.registrations)


def read_reservation(**at):
    return lambda b: b.answer(
        PR_IN,
        lambda _, result: with_bytes(result, **at) if len(result.data or b"") > 8 else result,
        when=lambda task: task.cdb[1] == READ_RESERVATION,
    )


NO_ATTENTION = with_attentions(lambda state, requester, correct: {})
REQUESTER_TOO = with_attentions(
    lambda state, requester, correct: {
        **correct.attentions,
        requester: Asc.RESERVATIONS_RELEASED,
    }
)
WRONG_CODE = with_attentions(
    lambda state, requester, correct: dict.fromkeys(correct.attentions, Asc.REGISTRATIONS_PREEMPTED)
)

BROKEN: list[Breakage] = [
    ("windows-sequence", lambda b: b.reservations(does_nothing, RELEASE)),
    ("windows-sequence", lambda b: b.reservations(clears_reservation_only, CLEAR)),
    ("windows-sequence", lambda b: b.reservations(does_nothing, ServiceAction.PREEMPT)),
    ("reserve", read_reservation(_21=0x01)),
    ("reserve", read_reservation(_21=0x15)),
    ("reserve", read_reservation(_15=0xEE)),
    ("reserve", read_reservation(_7=0x08)),
    ("reserve", read_reservation(_7=0)),
    ("reserve-again", lambda b: b.reservations(only_once, RESERVE)),
    ("reserve-again", lambda b: b.reservations(any_type, RESERVE)),
    ("owner-changes-key", lambda b: b.reservations(key_change_releases, IGNORE)),
    ("owner-changes-key", lambda b: b.reservations(key_change_releases, REGISTER)),
    ("owner-changes-key", lambda b: b.reservations(first_key_stays, REGISTER)),
    ("one-owner", lambda b: b.reservations(always_succeeds, RESERVE)),
    ("wrong-key", no_key_needed),
    ("outsiders-refused", any_registered_key),
    (
        "outsiders-read",
        conflicts(lambda s, nexus, access: access is Access.READS and not s.has_full_access(nexus)),
    ),
    ("outsiders-write", conflicts(lambda *_: False)),
    ("outsiders-control", lambda b: b.answer(0x35, lambda *_: Result())),
    ("outsiders-write", lambda b: b.answer(0x2A, illegal_request)),
    ("registrants-write", lambda b: b.full_access(State.is_holder)),
    ("paths-apart", lambda b: b.full_access(same_node_is_registered)),
    ("release", lambda b: b.reservations(releases_all, RELEASE)),
    ("release-attention", lambda b: b.reservations(NO_ATTENTION, RELEASE)),
    ("release-attention", lambda b: b.reservations(WRONG_CODE, RELEASE)),
    ("release-attention", lambda b: b.reservations(REQUESTER_TOO, RELEASE)),
    ("release-others", lambda b: b.reservations(any_nexus_releases, RELEASE)),
    ("release-type", releases_any_type),
    ("owner-unregisters", lambda b: b.reservations(unregisters_all, IGNORE)),
    ("owner-unregisters-attention", lambda b: b.reservations(NO_ATTENTION, IGNORE)),
    ("clear", lambda b: b.reservations(clears_reservation_only, CLEAR)),
    ("clear-attention", lambda b: b.reservations(NO_ATTENTION, CLEAR)),
    ("clear-attention", lambda b: b.reservations(WRONG_CODE, CLEAR)),
    ("clear-attention", lambda b: b.reservations(REQUESTER_TOO, CLEAR)),
    ("other-types", lambda b: b.reservations(type_5_only, RESERVE)),
    ("other-types", read_reservation(_21=0x05)),
]


@pytest.mark.slow
async def test_wrong_error_for_an_invalid_release_is_a_warning(live, breaker):
    """The disk stays reserved, so this is only a warning."""
    breaker.instead(PR_OUT, lambda task: CONFLICT if task.cdb[1:3] == bytes([RELEASE, 1]) else None)
    result = await judge(live, "release-type")
    assert result.verdict is Verdict.WARN
    assert result.seen == "RELEASE with type 1: RESERVATION CONFLICT"


@pytest.mark.slow
async def test_report_lists_the_wrongly_accepted_commands(live, breaker):
    conflicts(lambda *_: False)(breaker)
    result = await judge(live, "outsiders-write")
    assert result.seen == ("unregistered: WRITE of zero blocks: GOOD; empty UNMAP: GOOD")
    assert "do not use this target" in result.fix


async def test_an_unknown_mode_select_is_not_a_failure(live, breaker):
    """A target may reject an unknown command before it checks the reservation."""
    breaker.answer(MODE_SELECT_6, illegal_request)
    assert (await judge(live, "outsiders-control")).verdict is Verdict.PASS


@pytest.mark.slow
async def test_known_commands_must_conflict(live, breaker):
    breaker.answer(0x2A, illegal_request)
    result = await judge(live, "outsiders-write")
    assert result.verdict is Verdict.FAIL
    assert "WRITE of zero blocks: CHECK CONDITION" in result.seen
