"""What the measurements say of themselves: ratios, goals, tables."""

import pytest

from bench.machine import is_optimized
from bench.report import Paired, paired_table, table
from bench.scenarios import SCENARIOS, Sample


def sample(operations_per_s):
    return Sample(operations_per_s, cpu_us=15, peak_bytes=3 << 20)


def scenario(name):
    return next(row for row in SCENARIOS if row.name == name)


def paired(name, *rounds):
    return Paired(scenario(name), [(sample(ours), sample(theirs)) for ours, theirs in rounds])


def test_the_ratio_is_the_median_of_the_rounds_not_of_the_servers():
    assert paired("read-4k-q32", (10, 1), (30, 10), (4, 2)).ratio == 3


@pytest.mark.parametrize(("ours", "holds"), [(299, False), (300, True), (301, True)])
def test_a_goal_is_reached_at_its_value(ours, holds):
    assert paired("read-4k-q32", (ours, 100)).holds is holds


def test_a_load_for_show_has_no_goal():
    assert paired("read-1m-q8", (1, 100)).holds is None


def test_a_missed_goal_stands_out():
    row = paired_table(("this", "tgtd"), [paired("read-4k-q32", (50_000, 25_000))]).splitlines()[2]
    cells = [cell.strip() for cell in row.strip("|").split("|")]
    assert cells[1:7] == ["50.0 k/s", "25.0 k/s", "2.00x", "2.00", "3.0x", "**no**"]
    assert cells[7:] == ["15", "15", "3", "3"]


def test_columns_line_up():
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
        ("/root/.pyenv/versions/3.13.0", "'--enable-shared'", False),
    ],
)
def test_a_slow_build_of_python(prefix, configure_arguments, expected):
    assert is_optimized(prefix, configure_arguments) is expected
