"""The ratios, goals and tables of the benchmark report."""

import pytest

from bench.cached import WORKLOADS, Paired
from bench.report import paired_table
from bench.sampling import Sample
from tests.support.markdown import table
from tests.support.system.machine import is_optimized


def sample(operations_per_s):
    return Sample(operations_per_s, cpu_us=15, peak_bytes=3 << 20)


def workload(name):
    return next(row for row in WORKLOADS if row.name == name)


def paired(name, *rounds):
    return Paired(workload(name), [(sample(ours), sample(theirs)) for ours, theirs in rounds])


def test_ratio_is_the_median_of_the_paired_rounds():
    assert paired("read-4k-q32", (10, 1), (30, 10), (4, 2)).ratio == 3


@pytest.mark.parametrize(("ours", "goal_met"), [(299, False), (300, True), (301, True)])
def test_goal_is_met_at_or_above_its_value(ours, goal_met):
    assert paired("read-4k-q32", (ours, 100)).goal_met is goal_met


def test_workload_without_a_goal_is_neither_met_nor_missed():
    assert paired("read-1m-q8", (1, 100)).goal_met is None


def test_missed_goal_is_marked_in_bold():
    row = paired_table(("this", "tgtd"), [paired("read-4k-q32", (50_000, 25_000))]).splitlines()[2]
    cells = [cell.strip() for cell in row.strip("|").split("|")]
    assert cells[2:8] == ["50.0k IOPS", "25.0k IOPS", "2.00x", "2.00", "3.0x", "**no**"]
    assert cells[8:] == ["15", "15", "3", "3"]


def test_table_columns_are_aligned():
    assert table(["a", "long"], [["wide cell", "b"]]).splitlines() == [
        "| a         | long |",
        "| ---       | ---  |",
        "| wide cell | b    |",
    ]


@pytest.mark.parametrize(
    ("prefix", "configure_arguments", "expected"),
    [
        ("/usr", "'--enable-shared' '--prefix=/usr'", True),  # Debian's
        ("/usr/local", "'--enable-optimizations' '--with-lto'", True),  # python.org's images
        ("/home/me/.pyenv/versions/3.13.0", "'--enable-shared'", False),
    ],
)
def test_unoptimized_python_build_is_detected(prefix, configure_arguments, expected):
    assert is_optimized(prefix, configure_arguments) is expected
