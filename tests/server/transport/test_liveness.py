"""When the server doubts that a host is still there. `test_dead_paths` shows what follows."""

from pyiscsi_target.server.transport.liveness import DOUBT_S, PING_S, PathLiveness


def looked(contact, now_s, heard_at_s=0.0, *, waits=False):
    """What the server does: it goes on, asks the host, or refuses its commands."""
    if contact.needs_ping(now_s, heard_at_s, waits=waits):
        contact.pinged(now_s)
        return "ping" + " in doubt" * contact.is_doubtful(now_s, heard_at_s, waits=waits)
    return "in doubt" if contact.is_doubtful(now_s, heard_at_s, waits=waits) else "fine"


def test_silence_counts_only_while_commands_wait():
    contact = PathLiveness(0.0)
    assert looked(contact, 100.0) == "fine"
    assert looked(contact, 100.0, 100.0 - PING_S / 2, waits=True) == "fine"
    assert looked(contact, 100.0, 98.0, waits=True) == "ping"
    assert looked(contact, 101.0, 98.0, waits=True) == "fine"
    assert looked(contact, 98.1 + DOUBT_S, 98.0, waits=True) == "in doubt"
    assert looked(contact, 103.0, 103.0, waits=True) == "fine"


def test_only_an_answer_after_the_last_pause_tells_how_old_data_is():
    contact = PathLiveness(0.0)
    contact.left_unread(0.0)
    assert looked(contact, 10.0, 10.0) == "ping in doubt"
    assert looked(contact, 10.1, 10.1) == "in doubt", "what is read now may be old"
    contact.left_unread(10.2)
    contact.answered()
    assert looked(contact, 10.3, 10.3) == "fine", "nothing can be older than the ping"
    assert looked(contact, 10.5 + DOUBT_S, 14.0) == "ping in doubt"
    contact.answered()
    assert looked(contact, 100.0, 100.0) == "fine"


def test_a_slow_host_may_take_long_for_its_answer():
    contact = PathLiveness(0.0)
    contact.left_unread(0.0)
    assert looked(contact, 10.0, 10.0) == "ping in doubt"
    for second in range(11, 30):
        assert looked(contact, float(second), float(second)) == "in doubt", "without another ping"
    contact.answered()
    assert looked(contact, 30.0, 30.0) == "fine"


def test_a_host_that_reads_its_answers_slowly_is_there():
    contact = PathLiveness(0.0)
    contact.left_unread(0.0)
    for second in range(1, 60):
        contact.took_answers(float(second))
        assert looked(contact, second + 0.5) == "fine"
