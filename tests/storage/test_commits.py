"""Which commits count as frequent, and the size and time of turns, on a simulated clock."""

from math import inf

import pytest

from pyiscsi_target.storage import commits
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

    def book_turn(self, began_s, *, is_flush=False):
        return self.commits.book_turn(began_s, is_flush=is_flush)

    @property
    def is_busy(self):
        return self.commits.are_frequent()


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
    ("latency_s", "turn_bytes"), [(0.0002, 512 * KIB), (0.008, 3 * MIB), (0.6, 7.5 * MIB)]
)
def test_turn_follows_the_commits_that_nothing_has_delayed(database, latency_s, turn_bytes):
    database.commit(1, latency_s=latency_s)
    database.commit(5, latency_s=1.0)
    assert database.commits.direct_turn_bytes() == turn_bytes


def test_turn_grows_after_the_drive_has_slowed_down(database):
    database.commit(1, latency_s=0.0002)
    database.commit(500, latency_s=0.008)
    assert database.commits.direct_turn_bytes() == 3 * MIB
    database.commit(50, latency_s=0.6)
    assert database.commits.direct_turn_bytes() == 8 * MIB


@pytest.mark.parametrize("is_waiting", [False, True])
def test_flushed_turn_grows_and_then_ends_unless_a_commit_is_waiting(database, is_waiting):
    database.commit(10, latency_s=0.008)
    database.commits.set_waiting(is_waiting)
    turn_bytes = database.commits.flushed_turn_bytes()
    database.now_s += 0.3
    assert (database.commits.flushed_turn_bytes() == turn_bytes) == is_waiting
    database.now_s += 2
    assert database.is_busy == is_waiting


def test_commit_that_hangs_does_not_keep_the_turns(database):
    database.commit(10, latency_s=0.008)
    database.commits.set_waiting(True)
    database.now_s += commits.LONGEST_COMMIT_S + 1
    assert not database.is_busy


def test_first_commit_of_a_later_burst_does_not_keep_the_turns_while_it_waits(database):
    database.commit(10, latency_s=0.008)
    database.now_s += 0.4
    database.commits.set_waiting(True)
    database.now_s += 0.2
    assert not database.is_busy


def test_single_commit_that_waits_starts_no_turns(database):
    database.commits.set_waiting(True)
    assert not database.is_busy


def test_delay_of_a_waiting_commit_counts_once_for_the_flush_that_caused_it(database):
    database.commit(10, latency_s=0.0001)
    began_s = database.now_s
    database.commits.set_waiting(True)
    database.now_s += 0.01
    assert database.book_turn(began_s, is_flush=True) == pytest.approx(0.01, abs=0.001)
    database.commits.set_waiting(False)
    database.commits.record(began_s)
    database.now_s += 0.1
    assert database.book_turn(database.now_s - 0.01, is_flush=True) == 0


def test_delay_of_a_waiting_commit_does_not_count_for_a_direct_turn_until_it_ends(database):
    database.commit(10, latency_s=0.0001)
    began_s = database.now_s
    database.commits.set_waiting(True)
    database.now_s += 0.01
    assert database.book_turn(began_s) == 0


@pytest.mark.parametrize(
    ("turn_s", "delay_s", "pause_s"),
    [(0.01, 0.005, 0.0), (0.01, 0.012, 0.014), (0.01, 0.4, 0.02), (0.2, 0.4, 0.1)],
)
def test_pause_gives_the_commits_the_time_that_they_lost(database, turn_s, delay_s, pause_s):
    database.commit(10, latency_s=0.0001)
    started_s = database.now_s
    database.now_s += delay_s
    for _ in range(8):  # their delay counts once
        database.commits.record(started_s)
    assert database.book_turn(database.now_s - turn_s) == pytest.approx(pause_s, abs=0.001)
    database.now_s += 1
    assert database.book_turn(database.now_s - turn_s) == 0


def test_turns_that_overlap_book_their_time_once(database):
    database.now_s = 0.2
    assert [database.book_turn(0.0) for _ in range(8)] == [0] * 8


def test_files_book_one_after_another(database):
    database.commit(10, latency_s=0.0001)
    waits_s = []
    for _ in range(3):
        began_s = database.now_s
        database.commit(1, latency_s=0.01)
        waits_s.append(database.book_turn(began_s))
    assert waits_s == pytest.approx([0.01, 0.02, 0.03], abs=0.001)


def test_direct_turn_waits_for_a_late_one_and_is_then_the_next(database):
    database.commit(10, latency_s=0.001)
    drive, began_s = database.commits, database.now_s
    assert drive.begin_direct_turn(-inf) == 0
    assert drive.begin_direct_turn(-inf) == pytest.approx(0.008)
    database.commit(1, latency_s=0.006)
    first_wait_s = database.book_turn(began_s)
    database.now_s += 0.002
    second_wait_s = drive.begin_direct_turn(-inf)
    assert 0 < second_wait_s < first_wait_s - 0.006
    database.now_s += second_wait_s + 1e-9
    assert drive.begin_direct_turn(-inf) == 0


def test_direct_turn_that_hangs_delays_the_next_one_only_briefly(database):
    database.commit(100, latency_s=0.6)
    assert database.commits.begin_direct_turn(-inf) == 0
    database.now_s += commits.LONGEST_PAUSE_S
    assert database.commits.begin_direct_turn(-inf) == 0


def test_files_that_wait_for_a_direct_turn_wake_in_the_order_of_their_last_ones(database):
    database.commit(10, latency_s=0.008)
    drive, now_s = database.commits, database.now_s
    assert drive.begin_direct_turn(-inf) == 0
    never, long_ago, recently = (drive.begin_direct_turn(now_s - ago_s) for ago_s in (inf, 1, 0.1))
    assert 0 < never < long_ago < recently < never + commits.TIE_BREAK_S


def test_turns_that_end_together_are_spread_out(database):
    """On ext4, concurrent syncs wait for the same commit of the journal."""
    database.commit(10, latency_s=0.008)
    began_s = database.now_s
    database.commit(1, latency_s=0.6)
    waits_s = [database.book_turn(began_s, is_flush=True) for _ in range(4)]
    assert waits_s == pytest.approx([0.1, 0.2, 0.3, 0.4])


def test_turns_that_delay_no_commit_use_up_what_was_booked(database):
    database.commit(10, latency_s=0.008)
    began_s = database.now_s
    database.commit(1, latency_s=0.6)
    assert database.book_turn(began_s) == pytest.approx(0.1)
    began_s = database.now_s
    database.commit(10, latency_s=0.008)
    assert database.book_turn(began_s) == pytest.approx(0.02)
