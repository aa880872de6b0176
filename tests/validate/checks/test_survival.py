"""The checks of lost connections. Each fails on a target that is broken in one way."""

from pyiscsi_target.scsi import reservations as rules
from pyiscsi_target.scsi.sense import ReservationConflict
from pyiscsi_target.validate import Verdict
from tests.support.frontends.validation import Breakage, run
from tests.support.servers.broken_target import Breaker


def same_node_is_registered(state, nexus):
    name = nexus[0].partition(",")[0]
    return any(other[0].partition(",")[0] == name for other in state.registrations)


def key_of_the_node_is_enough(breaker):
    """The target ignores the ISID when it checks a reservation key."""

    def check(state, requester, request):
        if not same_node_is_registered(state, requester):
            raise ReservationConflict

    breaker.patch.setattr(rules, "_check_key", check)


BROKEN: list[Breakage] = [
    ("loss", Breaker.forget_registrations),
    ("loss", lambda b: b.access(lambda *_: False)),
    ("loss-return", Breaker.key_registrations_to_sessions),
    ("loss-return", Breaker.forget_registrations),
    ("loss-registrant", Breaker.key_registrations_to_sessions),
    ("loss-registrant", Breaker.forget_registrations),
    ("loss-everybody", Breaker.key_registrations_to_sessions),
    ("loss-everybody", Breaker.forget_registrations),
    ("loss-logout", Breaker.key_registrations_to_sessions),
    ("loss-logout", Breaker.forget_registrations),
    ("loss-replaced", Breaker.key_registrations_to_sessions),
    ("loss-replaced", Breaker.forget_registrations),
    ("loss-release", Breaker.key_registrations_to_sessions),
    ("loss-isid", lambda b: b.full_access(same_node_is_registered)),
    ("loss-isid", key_of_the_node_is_enough),
]


async def test_registrations_of_lost_sessions_are_cleared(live, breaker):
    """Registrations of lost sessions are removed with CLEAR if all are from this run."""
    breaker.key_registrations_to_sessions()
    report = await run(live, "loss-everybody", "loss-logout")
    assert report.results[-1].verdict is Verdict.PASS
    assert not live.app._units["disk"].reservations.registrations
