"""Rounding up."""

import pytest

from pyiscsi_target.util.rounding import div_round_up, round_up


@pytest.mark.parametrize(
    ("amount", "units"), [(0, 0), (1, 1), (512, 1), (513, 2), (2**63 + 1, 2**54 + 1)]
)
def test_partial_unit_counts_as_a_whole_one(amount, units):
    assert div_round_up(amount, 512) == units
    assert round_up(amount, 512) == units * 512
