import threading

import pytest

from pyiscsi_target.storage.file.engine import blocking_budget as module
from pyiscsi_target.storage.file.engine.blocking_budget import (
    CREDIT_S,
    LONGEST_PAUSE_S,
    REPAYMENT,
    SLOW_IN_THREAD_S,
    SLOW_S,
    WARY_CALLS,
    BlockingBudget,
    count_waits,
)


class Machine:
    """A clock and a thread that waits only in the calls made here."""

    def __init__(self):
        self.now_s = 1000.0
        self.waits = 0
        self.calls = 0

    def clock(self):
        return self.now_s

    def takes(self, elapsed_s, *, waiting=True):
        def call():
            self.calls += 1
            self.now_s += elapsed_s
            self.waits += waiting
            return True

        return call


@pytest.fixture
def machine():
    return Machine()


@pytest.fixture
def pace(machine):
    made = BlockingBudget(machine.clock, lambda: machine.waits)
    made.slow_call()
    return made


def pause_s(pace, machine):
    """How long the store stays in threads from now on, to a millisecond."""
    began_s, made = machine.now_s, machine.calls
    while not pace.attempt(machine.takes(0.0, waiting=False)):
        assert machine.calls == made
        machine.now_s += 0.001
    paused_s, machine.now_s = machine.now_s - began_s, began_s
    return paused_s


def test_begins_with_confidence():
    assert not BlockingBudget().wary


def test_a_slow_call_makes_wary_and_no_more(pace, machine):
    assert pace.wary
    assert pause_s(pace, machine) == 0


def test_fast_calls_restore_confidence(pace, machine):
    for _ in range(WARY_CALLS):
        assert pace.wary
        assert pace.attempt(machine.takes(SLOW_S * 0.9))
    assert not pace.wary


def test_the_answer_is_that_of_the_call(pace):
    assert pace.attempt(lambda: True)
    assert not pace.attempt(lambda: False)
    with pytest.raises(ZeroDivisionError):
        pace.attempt(lambda: bool(1 // 0))


def test_a_busy_processor_changes_nothing(pace, machine):
    for _ in range(WARY_CALLS):
        assert pace.attempt(machine.takes(0.05, waiting=False))
    assert not pace.wary


def test_a_failure_that_took_its_time_counts(pace, machine):
    def fails():
        machine.takes(0.05)()
        raise OSError

    with pytest.raises(OSError):  # noqa: PT011
        pace.attempt(fails)
    assert pause_s(pace, machine) == pytest.approx(0.05 / REPAYMENT, abs=0.002)


def test_one_short_wait_is_forgiven(pace, machine):
    assert pace.attempt(machine.takes(CREDIT_S * 0.9))
    assert pause_s(pace, machine) == 0
    assert pace.wary


def test_a_stall_is_paid_back_in_full(pace, machine):
    assert pace.attempt(machine.takes(0.05))
    assert pause_s(pace, machine) == pytest.approx(0.05 / REPAYMENT, abs=0.002)


def test_short_waits_in_a_row_add_up(pace, machine):
    for _ in range(2):
        assert pace.attempt(machine.takes(0.009))
    assert pause_s(pace, machine) == pytest.approx((0.018 - 0.009 / 30) / REPAYMENT, abs=0.002)


def test_short_waits_far_apart_do_not(pace, machine):
    for _ in range(100):
        assert pace.attempt(machine.takes(0.004))
        machine.now_s += 0.004 / REPAYMENT


def test_the_loop_keeps_its_share_whatever_the_store_does(pace, machine):
    began_s = machine.now_s
    for _ in range(20_000):
        if not pace.attempt(machine.takes(0.05)):
            machine.now_s += 0.02
    assert machine.calls * 0.05 <= (machine.now_s - began_s) * REPAYMENT * 1.1


def test_a_store_that_is_still_slow_in_threads_stays_there(pace, machine):
    pace.attempt(machine.takes(0.05))
    machine.now_s += 1.0
    pace.threaded_call(0.05)
    assert pause_s(pace, machine) == pytest.approx(0.05 / REPAYMENT, abs=0.002)


def test_a_slow_thread_is_enough(machine):
    pace = BlockingBudget(machine.clock, lambda: machine.waits)
    pace.threaded_call(0.05)
    assert pace.wary
    assert pause_s(pace, machine) == pytest.approx(0.05 / REPAYMENT, abs=0.002)


def test_waits_for_the_interpreter_lock_do_not_count(machine):
    pace = BlockingBudget(machine.clock, lambda: machine.waits)
    pace.threaded_call(SLOW_IN_THREAD_S)
    assert not pace.wary


def test_a_pause_never_shrinks_and_has_a_bound(pace, machine):
    pace.attempt(machine.takes(3600.0))
    pace.threaded_call(0.03)
    assert pause_s(pace, machine) == pytest.approx(LONGEST_PAUSE_S, abs=0.002)


def test_waits_of_this_thread_are_counted():
    waits = count_waits()
    before = waits()
    thread = threading.Thread(target=lambda: None)
    gate = threading.Event()
    gate.wait(0.001)  # a wait is what is counted here
    thread.start()
    thread.join()
    assert waits() > before


def test_where_waits_are_not_counted_every_slow_call_waited(machine, monkeypatch):
    monkeypatch.setattr(module, "resource", None)
    pace = BlockingBudget(machine.clock)
    pace.slow_call()
    assert pace.attempt(machine.takes(0.05, waiting=False))
    assert not pace.attempt(machine.takes(0.0))


def fast_calls_until_resumed(pace):
    calls = 0
    while pace.is_paused:
        pace.threaded_call(SLOW_S / 10)
        calls += 1
    return calls


def test_a_disk_that_is_fast_again_leaves_its_threads(pace, machine):
    pace.attempt(machine.takes(2.0))
    assert fast_calls_until_resumed(pace) == module.RECOVERY_CALLS


def test_each_relapse_needs_more_proof_until_the_debt_is_repaid(pace, machine):
    needed = []
    for wait_s in (0, 0, 0, LONGEST_PAUSE_S):
        machine.now_s += wait_s
        pace.attempt(machine.takes(0.05))
        needed.append(fast_calls_until_resumed(pace) // module.RECOVERY_CALLS)
    assert needed == [1, 4, 16, 1]
