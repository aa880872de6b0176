"""The checks of registrations. Each fails on a target that is broken in one way."""

from dataclasses import replace

import pytest

from pyiscsi_target.scsi.reservations import Change, ServiceAction, State
from pyiscsi_target.scsi.sense import invalid_cdb_field
from pyiscsi_target.scsi.task import Result
from pyiscsi_target.validate import Verdict
from tests.support.frontends.validation import Breakage, judge
from tests.support.servers.broken_target import REFUSED, illegal_request, with_bytes

PR_IN, PR_OUT = 0x5E, 0x5F
REGISTER = ServiceAction.REGISTER
IGNORE = ServiceAction.REGISTER_AND_IGNORE_EXISTING_KEY
READ_KEYS, REPORT_CAPABILITIES, READ_FULL_STATUS = 0, 2, 3


def does_nothing(state, requester, request, correct):
    return Change(state)


def one_at_a_time(state, requester, request, correct):
    own = {n: key for n, key in correct.state.registrations.items() if n == requester}
    return Change(replace(correct.state, registrations=own))


def one_per_initiator_name(state, requester, request, correct):
    def name(nexus):
        return nexus[0].partition(",")[0]

    others = correct.state.registrations.items()
    kept = {n: k for n, k in others if n == requester or name(n) != name(requester)}
    return Change(replace(correct.state, registrations=kept))


def any_key(state, requester, request, correct):
    registrations = {**state.registrations, requester: request.action_key}
    return Change(replace(state, registrations=registrations))


def unregister_all(state, requester, request, correct):
    return correct if request.action_key else Change(State(generation=state.generation))


def unregister_once(state, requester, request, correct):
    return correct if request.action_key or requester in state.registrations else Change(REFUSED)


def constant_generation(state, requester, request, correct):
    return replace(correct, state=replace(correct.state, generation=7))


def no_aptpl(state, requester, request, correct):
    if request.aptpl:
        raise invalid_cdb_field(20, 0)
    return correct


def aptpl_forgotten(state, requester, request, correct):
    return replace(correct, state=replace(correct.state, aptpl=False))


def wrong_length_is_good(task):
    length = int.from_bytes(task.cdb[5:9], "big")
    return Result() if length != 24 else None


def odd_keys(breaker):
    breaker.answer(PR_IN, lambda *_: Result(data=bytes.fromhex("00000001 00000007") + bytes(7)))


def truncated(task, result):
    """ADDITIONAL LENGTH is wrongly reduced to the allocation length."""
    return with_bytes(result, _7=len(result.data or b"") - 8)


def announced_too_much(breaker):
    breaker.answer(PR_IN, lambda *_: Result(data=bytes.fromhex("00000001 00000020") + bytes(8)))


BROKEN: list[Breakage] = [
    ("read-keys", lambda b: b.answer(PR_IN, illegal_request)),
    ("read-keys", lambda b: b.answer(PR_IN, lambda *_: Result(data=bytes(3)))),
    ("read-keys", odd_keys),
    ("read-keys", announced_too_much),
    ("register", lambda b: b.reservations(does_nothing, IGNORE)),
    ("register", lambda b: b.answer(PR_OUT, illegal_request)),
    ("register-all", lambda b: b.reservations(one_at_a_time, IGNORE)),
    ("register-key", lambda b: b.reservations(any_key, REGISTER)),
    ("register-key", lambda b: b.reservations(does_nothing, REGISTER)),
    ("unregister", lambda b: b.reservations(unregister_all, IGNORE)),
    ("unregister-twice", lambda b: b.reservations(unregister_once, IGNORE)),
    ("generation", lambda b: b.reservations(constant_generation)),
    ("same-key-paths", lambda b: b.reservations(one_per_initiator_name, IGNORE)),
    ("keys-truncated", lambda b: b.answer(PR_IN, truncated)),
    ("list-length", lambda b: b.instead(PR_OUT, wrong_length_is_good)),
    ("aptpl", lambda b: b.reservations(no_aptpl, IGNORE)),
    ("aptpl", lambda b: b.reservations(aptpl_forgotten, IGNORE)),
    (
        "capabilities",
        lambda b: b.answer(
            PR_IN,
            lambda _, result: with_bytes(result, _4=0x0A),
            when=lambda task: task.cdb[1] == REPORT_CAPABILITIES,
        ),
    ),
    (
        "capabilities",
        lambda b: b.answer(
            PR_IN,
            lambda _, result: with_bytes(result, _3=0),
            when=lambda task: task.cdb[1] == REPORT_CAPABILITIES,
        ),
    ),
    (
        "full-status",
        lambda b: b.answer(
            PR_IN,
            lambda _, result: with_bytes(result, _8=(result.data or bytes(9))[8] ^ 0xFF),
            when=lambda task: task.cdb[1] == READ_FULL_STATUS,
        ),
    ),
]


@pytest.mark.slow
async def test_errors_name_the_node_and_the_request(live, breaker):
    breaker.reservations(does_nothing, IGNORE)
    result = await judge(live, "register")
    assert result.seen == "READ KEYS by node 2: no key"
    assert result.expected.endswith("70795661h"), "the key of node 1"


async def test_aptpl_check_passes_without_report_capabilities(live, breaker):
    breaker.answer(PR_IN, illegal_request, when=lambda task: task.cdb[1] == REPORT_CAPABILITIES)
    result = await judge(live, "aptpl")
    assert (result.verdict, result.seen) == (Verdict.PASS, "accepted")
