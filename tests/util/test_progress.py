"""Reports rise to their total, however wrong the estimate is."""

import pytest

from pyiscsi_target.util.progress import DiskProgress, split_progress


@pytest.mark.parametrize("estimate", [0, 1000, 5000, 7000, 10_000, 50_000])
@pytest.mark.parametrize("has_data", ["1111100000", "0000011111", "1010101010", "0000000000"])
def test_every_step_is_reported_and_only_the_last_reaches_the_total(estimate, has_data):
    reports = []
    progress = DiskProgress(lambda *report: reports.append(report), 10_000, estimate)
    for step, digit in enumerate(has_data, 1):
        progress.advance(step * 1000, int(digit) * 1000)
    (total,) = {total for _, total in reports}
    done = [done for done, _ in reports]
    assert len(done) == 10
    assert done == sorted(done)
    assert 0 <= done[0] <= done[-2] < done[-1] == total


def test_disk_without_an_estimate_follows_the_position():
    reports = []
    DiskProgress(lambda *report: reports.append(report), 1000, 1000).advance(400, 0)
    assert reports == [(400, 1000)]


def test_each_part_fills_its_share_whatever_its_own_total():
    reports = []
    for part in split_progress(lambda *report: reports.append(report), [10, 0, 90]):
        part(1, 2)
    assert reports == [(5, 100), (10, 100), (55, 100)]
