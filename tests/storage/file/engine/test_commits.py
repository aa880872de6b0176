"""Which commits count as frequent, and how large a turn is, on a clock that the test advances."""

import pytest

from pyiscsi_target.storage.file.engine import commits
from tests.support.storage.images import KIB, MIB


class Database:
    def __init__(self):
        self.now_s = 0.0
        self.commits = commits.Commits()

    def commit(self, count, *, latency_s, gap_s=0.0):
        for _ in range(count):
            started_s = self.now_s + gap_s
            self.now_s = started_s + latency_s
            self.commits.record(started_s)

    @property
    def is_busy(self):
        return self.now_s < self.commits.frequent_until_s


@pytest.fixture
def database(monkeypatch):
    database = Database()
    monkeypatch.setattr(commits, "monotonic", lambda: database.now_s)
    return database


@pytest.mark.parametrize("latency_s", [0.0002, 0.7])
def test_consecutive_commits_are_frequent_however_slow_until_they_stop(database, latency_s):
    database.commit(7, latency_s=latency_s)
    assert database.is_busy
    database.now_s += 1
    assert not database.is_busy


@pytest.mark.parametrize("burst", [1, 3], ids=["idle cluster", "journal"])
def test_five_bursts_a_second_are_not_frequent(database, burst):
    for _ in range(20):
        database.commit(1, latency_s=0.001, gap_s=0.2)
        database.commit(burst - 1, latency_s=0.001)
        assert not database.is_busy


@pytest.mark.parametrize(
    ("latency_s", "turn_bytes"), [(0.0002, 512 * KIB), (0.008, 3 * MIB), (0.6, 8 * MIB)]
)
def test_turn_follows_the_commits_that_nothing_has_delayed(database, latency_s, turn_bytes):
    database.commit(1, latency_s=latency_s)
    database.commit(5, latency_s=1.0)
    assert database.commits.turn_bytes() == turn_bytes


def test_turn_grows_after_the_drive_has_slowed_down(database):
    database.commit(1, latency_s=0.0002)
    database.commit(500, latency_s=0.008)
    assert database.commits.turn_bytes() == 3 * MIB


def test_delay_of_concurrent_commits_counts_once(database):
    database.commit(3, latency_s=0.001)
    started_s = database.now_s
    database.now_s += 0.011
    for _ in range(8):
        database.commits.record(started_s)
    assert database.commits.delay_s == pytest.approx(0.01, rel=0.01)
