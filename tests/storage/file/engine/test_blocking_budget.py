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
from tests.support.system.capabilities import CONTEXT_SWITCHES, needs


class Machine:
    """A clock and a thread that waits only in the calls that `takes` returns."""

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
def budget(machine):
    made = BlockingBudget(machine.clock, lambda: machine.waits)
    made.slow_call()
    return made


def pause_s(budget, machine):
    """Return how long the store will stay on threads, to the millisecond."""
    began_s, made = machine.now_s, machine.calls
    while not budget.attempt(machine.takes(0.0, waiting=False)):
        assert machine.calls == made
        machine.now_s += 0.001
    paused_s, machine.now_s = machine.now_s - began_s, began_s
    return paused_s


def test_new_budget_is_not_wary():
    assert not BlockingBudget().wary


def test_one_slow_call_makes_it_wary_without_a_pause(budget, machine):
    assert budget.wary
    assert pause_s(budget, machine) == 0


def test_fast_calls_end_wariness(budget, machine):
    for _ in range(WARY_CALLS):
        assert budget.wary
        assert budget.attempt(machine.takes(SLOW_S * 0.9))
    assert not budget.wary


def test_attempt_passes_on_the_result_or_exception(budget):
    assert budget.attempt(lambda: True)
    assert not budget.attempt(lambda: False)
    with pytest.raises(ZeroDivisionError):
        budget.attempt(lambda: bool(1 // 0))


def test_time_lost_to_preemption_is_not_charged(budget, machine):
    for _ in range(WARY_CALLS):
        assert budget.attempt(machine.takes(0.05, waiting=False))
    assert not budget.wary


def test_slow_failure_is_charged(budget, machine):
    def fails():
        machine.takes(0.05)()
        raise OSError

    with pytest.raises(OSError):  # noqa: PT011
        budget.attempt(fails)
    assert pause_s(budget, machine) == pytest.approx(0.05 / REPAYMENT, abs=0.002)


def test_one_short_wait_causes_no_pause(budget, machine):
    assert budget.attempt(machine.takes(CREDIT_S * 0.9))
    assert pause_s(budget, machine) == 0
    assert budget.wary


def test_stall_causes_a_proportional_pause(budget, machine):
    assert budget.attempt(machine.takes(0.05))
    assert pause_s(budget, machine) == pytest.approx(0.05 / REPAYMENT, abs=0.002)


def test_short_waits_in_a_row_add_up(budget, machine):
    for _ in range(2):
        assert budget.attempt(machine.takes(0.009))
    assert pause_s(budget, machine) == pytest.approx((0.018 - 0.009 / 30) / REPAYMENT, abs=0.002)


def test_infrequent_short_waits_cause_no_pause(budget, machine):
    for _ in range(100):
        assert budget.attempt(machine.takes(0.004))
        machine.now_s += 0.004 / REPAYMENT


def test_blocking_time_stays_within_the_budget(budget, machine):
    began_s = machine.now_s
    for _ in range(20_000):
        if not budget.attempt(machine.takes(0.05)):
            machine.now_s += 0.02
    assert machine.calls * 0.05 <= (machine.now_s - began_s) * REPAYMENT * 1.1


def test_a_store_that_is_still_slow_in_threads_stays_there(budget, machine):
    budget.attempt(machine.takes(0.05))
    machine.now_s += 1.0
    budget.threaded_call(0.05)
    assert pause_s(budget, machine) == pytest.approx(0.05 / REPAYMENT, abs=0.002)


def test_slow_threaded_call_starts_a_pause(machine):
    budget = BlockingBudget(machine.clock, lambda: machine.waits)
    budget.threaded_call(0.05)
    assert budget.wary
    assert pause_s(budget, machine) == pytest.approx(0.05 / REPAYMENT, abs=0.002)


def test_waits_for_the_interpreter_lock_do_not_count(machine):
    budget = BlockingBudget(machine.clock, lambda: machine.waits)
    budget.threaded_call(SLOW_IN_THREAD_S)
    assert not budget.wary


@pytest.mark.slow
def test_pause_never_shrinks_and_is_bounded(budget, machine):
    budget.attempt(machine.takes(3600.0))
    budget.threaded_call(0.03)
    assert pause_s(budget, machine) == pytest.approx(LONGEST_PAUSE_S, abs=0.002)


@needs(CONTEXT_SWITCHES)
def test_waits_of_this_thread_are_counted():
    waits = count_waits()
    before = waits()
    thread = threading.Thread(target=lambda: None)
    gate = threading.Event()
    gate.wait(0.001)  # a voluntary wait
    thread.start()
    thread.join()
    assert waits() > before


def test_without_wait_counts_every_slow_call_is_charged(machine, monkeypatch):
    monkeypatch.setattr(module, "resource", None)
    budget = BlockingBudget(machine.clock)
    budget.slow_call()
    assert budget.attempt(machine.takes(0.05, waiting=False))
    assert not budget.attempt(machine.takes(0.0))


def fast_calls_until_resumed(budget):
    calls = 0
    while budget.is_paused:
        budget.threaded_call(SLOW_S / 10)
        calls += 1
    return calls


def test_pause_ends_after_enough_fast_threaded_calls(budget, machine):
    budget.attempt(machine.takes(2.0))
    assert fast_calls_until_resumed(budget) == module.RECOVERY_CALLS


def test_each_relapse_needs_more_fast_calls_until_the_debt_is_repaid(budget, machine):
    needed = []
    for wait_s in (0, 0, 0, LONGEST_PAUSE_S):
        machine.now_s += wait_s
        budget.attempt(machine.takes(0.05))
        needed.append(fast_calls_until_resumed(budget) // module.RECOVERY_CALLS)
    assert needed == [1, 4, 16, 1]
