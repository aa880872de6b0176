import pytest

from pyiscsi_target.load_generator.workloads import Latencies


def test_percentiles_are_accurate_to_one_percent():
    latencies = Latencies()
    for microseconds in range(1, 1001):
        latencies.add(microseconds * 1000)
    for percent in (1, 50, 99, 99.9, 100):
        assert latencies.percentile_s(percent) == pytest.approx(percent * 1e-5, rel=0.01)


def test_merged_latencies_include_both_sets():
    quick, slow = Latencies(), Latencies()
    for _ in range(3):
        quick.add(1_000)
    slow.add(1_000_000_000)
    quick.merge(slow)
    assert quick.count == 4
    assert quick.percentile_s(75) == pytest.approx(1e-6, rel=0.01)
    assert quick.percentile_s(76) == pytest.approx(1.0, rel=0.01)


@pytest.mark.parametrize("latency_ns", [0, 1, 10**15])
def test_extreme_latencies_are_counted(latency_ns):
    latencies = Latencies()
    latencies.add(latency_ns)
    assert latencies.count == 1
    assert latencies.percentile_s(100) > 0
