"""Rates of counters, with a controlled clock."""

from pyiscsi_target.admin.monitoring.rates import INTERVAL_S, Rates

START_S = 100.0


def test_rates_are_over_the_last_two_samples():
    counters = {"read_commands": 0.0, "write_commands": 0.0, "waited_s": 0.0}
    rates = Rates(lambda: {"disk": dict(counters)}, START_S)
    for interval in (1, 2, 3):
        counters["read_commands"] += 10 * INTERVAL_S * interval
        counters["waited_s"] += 0.5 * INTERVAL_S
        rates.sample(START_S + interval * INTERVAL_S)
    found = rates.describe("disk", counters, START_S + 3 * INTERVAL_S)
    assert found["total"] == counters
    assert found["per_second"] == {"read_commands": 30, "write_commands": 0, "waited_s": 0.5}
    assert found["latency_s"] == 0.5 / 30


def test_new_counter_starts_from_zero():
    rates = Rates(dict, START_S)
    found = rates.describe("new", {"commands": 8, "waited_s": 0}, START_S)
    assert found["per_second"] == {"commands": 8 / INTERVAL_S, "waited_s": 0}


def test_without_commands_there_is_no_latency():
    rates = Rates(dict, START_S)
    assert rates.describe("idle", {"commands": 0, "waited_s": 0}, START_S)["latency_s"] is None
