"""The checks of reservations. Each fails on a target that is broken in one way."""

from dataclasses import replace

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


def nothing(state, requester, request, right):
    return Change(state)


def everybody_owns(state, requester, request, right):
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


def releases_all(state, requester, request, right):
    return Change(State(generation=state.generation))


def released_by_anybody(state, requester, request, right):
    return Change(replace(state, reservation=None))


def unregisters_all(state, requester, request, right):
    return right if request.action_key else Change(State(generation=state.generation))


def clears_reservation_only(state, requester, request, right):
    return Change(replace(state, reservation=None), right.attentions)


def tells(who):
    """Replace the unit attentions."""
    return lambda state, requester, request, right: replace(
        right, attentions=who(state, requester, right)
    )


def key_change_releases(state, requester, request, right):
    held = requester in state.registrations
    return replace(right, state=replace(right.state, reservation=None)) if held else right


def first_key_stays(state, requester, request, right):
    return Change(state) if requester in state.registrations and request.action_key else right


def only_once(state, requester, request, right):
    return Change(REFUSED) if state.reservation else right


def any_type(state, requester, request, right):
    kind = ReservationType(request.scope_and_type)
    return Change(replace(state, reservation=Reservation(kind, requester)))


def releases_any_type(breaker):
    """RELEASE does not look at the type."""
    real = rules._ACTIONS[RELEASE]

    def release(state, requester, request, ports):
        return real(state, requester, replace(request, scope_and_type=WE_RO), ports)

    breaker.patch.setitem(rules._ACTIONS, RELEASE, release)


def five_only(state, requester, request, right):
    if request.scope_and_type != WE_RO:
        raise invalid_cdb_field(2, 3)
    return right


def same_node_is_registered(state, nexus):
    name = nexus[0].partition(",")[0]
    return any(other[0].partition(",")[0] == name for other in state.registrations)


def read_reservation(**at):
    return lambda b: b.answer(
        PR_IN,
        lambda _, result: with_bytes(result, **at) if len(result.data or b"") > 8 else result,
        when=lambda task: task.cdb[1] == READ_RESERVATION,
    )


NOBODY = tells(lambda state, requester, right: {})
REQUESTER_TOO = tells(
    lambda state, requester, right: {
        **right.attentions,
        requester: Asc.RESERVATIONS_RELEASED,
    }
)
WRONG_CODE = tells(
    lambda state, requester, right: dict.fromkeys(right.attentions, Asc.REGISTRATIONS_PREEMPTED)
)

BROKEN: list[Breakage] = [
    ("windows-sequence", lambda b: b.reservations(nothing, RELEASE)),
    ("windows-sequence", lambda b: b.reservations(clears_reservation_only, CLEAR)),
    ("windows-sequence", lambda b: b.reservations(nothing, ServiceAction.PREEMPT)),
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
    ("one-owner", lambda b: b.reservations(everybody_owns, RESERVE)),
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
    ("release-attention", lambda b: b.reservations(NOBODY, RELEASE)),
    ("release-attention", lambda b: b.reservations(WRONG_CODE, RELEASE)),
    ("release-attention", lambda b: b.reservations(REQUESTER_TOO, RELEASE)),
    ("release-others", lambda b: b.reservations(released_by_anybody, RELEASE)),
    ("release-type", releases_any_type),
    ("owner-unregisters", lambda b: b.reservations(unregisters_all, IGNORE)),
    ("owner-unregisters-attention", lambda b: b.reservations(NOBODY, IGNORE)),
    ("clear", lambda b: b.reservations(clears_reservation_only, CLEAR)),
    ("clear-attention", lambda b: b.reservations(NOBODY, CLEAR)),
    ("clear-attention", lambda b: b.reservations(WRONG_CODE, CLEAR)),
    ("clear-attention", lambda b: b.reservations(REQUESTER_TOO, CLEAR)),
    ("other-types", lambda b: b.reservations(five_only, RESERVE)),
    ("other-types", read_reservation(_21=0x05)),
]


async def test_a_wrong_release_with_another_error(live, breaker):
    """The disk stays reserved, so this is only a warning."""
    breaker.instead(PR_OUT, lambda task: CONFLICT if task.cdb[1:3] == bytes([RELEASE, 1]) else None)
    result = await judge(live, "release-type")
    assert result.verdict is Verdict.WARN
    assert result.seen == "RELEASE with type 1: RESERVATION CONFLICT"


async def test_who_passed_what_is_told(live, breaker):
    conflicts(lambda *_: False)(breaker)
    result = await judge(live, "outsiders-write")
    assert result.seen == ("unregistered: WRITE of zero blocks: GOOD; empty UNMAP: GOOD")
    assert "do not use this target" in result.fix


async def test_an_unknown_mode_select_is_not_a_failure(live, breaker):
    """A target may refuse an unknown command before it looks at the reservation."""
    breaker.answer(MODE_SELECT_6, illegal_request)
    assert (await judge(live, "outsiders-control")).verdict is Verdict.PASS


async def test_known_commands_must_conflict(live, breaker):
    breaker.answer(0x2A, illegal_request)
    result = await judge(live, "outsiders-write")
    assert result.verdict is Verdict.FAIL
    assert "WRITE of zero blocks: CHECK CONDITION" in result.seen
