"""When a path is in doubt. `test_dead_paths.py` tests the consequences."""

from unittest.mock import Mock

import pytest

from pyiscsi_target.server.transport import liveness
from pyiscsi_target.server.transport.liveness import DOUBT_S, PING_S, PathLiveness
from pyiscsi_target.server.transport.tcp_info import TcpState


def decide(contact, now_s, received_at_s=0.0, *, waits=False):
    """Return the server's decision: continue, ping the host, or reject its commands."""
    if contact.needs_ping(now_s, received_at_s, waits=waits):
        contact.pinged(now_s)
        return "ping" + " in doubt" * contact.is_doubtful(now_s, received_at_s, waits=waits)
    return "in doubt" if contact.is_doubtful(now_s, received_at_s, waits=waits) else "fine"


def test_silence_counts_only_while_commands_wait():
    contact = PathLiveness(0.0)
    assert decide(contact, 100.0) == "fine"
    assert decide(contact, 100.0, 100.0 - PING_S / 2, waits=True) == "fine"
    assert decide(contact, 100.0, 98.0, waits=True) == "ping"
    assert decide(contact, 101.0, 98.0, waits=True) == "fine"
    assert decide(contact, 98.1 + DOUBT_S, 98.0, waits=True) == "in doubt"
    assert decide(contact, 103.0, 103.0, waits=True) == "fine"


def test_only_a_ping_response_after_the_last_pause_clears_the_doubt():
    contact = PathLiveness(0.0)
    contact.left_unread(0.0)
    assert decide(contact, 10.0, 10.0) == "ping in doubt"
    assert decide(contact, 10.1, 10.1) == "in doubt", "what is read now may be old"
    contact.left_unread(10.2)
    contact.answered()
    assert decide(contact, 10.3, 10.3) == "fine", "nothing can be older than the ping"
    assert decide(contact, 10.5 + DOUBT_S, 14.0) == "ping in doubt"
    contact.answered()
    assert decide(contact, 100.0, 100.0) == "fine"


def test_slow_host_stays_in_doubt_until_it_responds():
    contact = PathLiveness(0.0)
    contact.left_unread(0.0)
    assert decide(contact, 10.0, 10.0) == "ping in doubt"
    for second in range(11, 30):
        assert decide(contact, float(second), float(second)) == "in doubt", "without another ping"
    contact.answered()
    assert decide(contact, 30.0, 30.0) == "fine"


def test_host_that_reads_its_responses_slowly_is_not_in_doubt():
    contact = PathLiveness(0.0)
    contact.left_unread(0.0)
    for second in range(1, 60):
        contact.responses_were_read(float(second))
        assert decide(contact, second + 0.5) == "fine"


def seconds_until_timeout(monkeypatch, acknowledged_bytes):
    """Ping a silent host. Return when it is first not responding, and when it times out."""
    contact, not_responding = PathLiveness(0.0), []
    contact.asked(1.0, 0.0)
    contact.timeout_began_s = 1.0
    for second in range(2, 100):
        state = acknowledged_bytes and TcpState(0, 1500, 0, 0, acknowledged_bytes(second), 0)
        monkeypatch.setattr(liveness, "tcp_state", Mock(return_value=state))
        contact.watch_reading(second, 0.0, Mock())
        if not contact.is_responding(second, 0.0):
            not_responding.append(second)
        if contact.has_timed_out(second, 15.0):
            return not_responding[0], second
    return None


@pytest.mark.parametrize(
    ("acknowledged_bytes", "expected"),
    [
        pytest.param(lambda second: 10**9, (4, 17), id="dead"),
        pytest.param(lambda second: 48 * second, (4, 17), id="only its kernel runs"),
        pytest.param(None, (4, 17), id="no TCP_INFO"),
        pytest.param(lambda second: 200_000 * second, None, id="reads slowly"),
        pytest.param(lambda second: 200_000 * min(second, 40), (43, 56), id="dies while reading"),
    ],
)
def test_ping_timeout_waits_only_for_a_host_that_reads(monkeypatch, acknowledged_bytes, expected):
    assert seconds_until_timeout(monkeypatch, acknowledged_bytes) == expected
