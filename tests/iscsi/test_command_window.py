"""The command window: order, early arrival, and the wrap of CmdSN at 2**32."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pyiscsi_target.iscsi.command_window import CommandWindow, serial_distance

WRAP = 1 << 32
STARTS = pytest.mark.parametrize("start", [0, 1, 1000, WRAP - 1, WRAP - 2, 1 << 31])


class Arrivals:
    """A window, and the commands that have run, by their distance from the first CmdSN."""

    def __init__(self, start, depth):
        self.start = start
        self.window = CommandWindow(start, depth)
        self.delivered: list[object] = []

    def arrive(self, *distances):
        for distance in distances:
            cmd_sn = (self.start + distance) % WRAP
            self.delivered += self.window.receive(cmd_sn, distance)
        return self.delivered

    @property
    def expected(self):
        return serial_distance(self.window.expected, self.start)


@pytest.mark.parametrize(
    ("later", "earlier", "distance"),
    [(5, 3, 2), (3, 3, 0), (0, WRAP - 1, 1), (2, WRAP - 3, 5), (3, 5, WRAP - 2)],
)
def test_serial_distance_wraps_at_32_bits(later, earlier, distance):
    assert serial_distance(later, earlier) == distance


@STARTS
class TestOrder:
    def test_an_immediate_command_does_not_move_max_cmd_sn(self, start):
        window = CommandWindow(start, 2)
        before = window.max_cmd_sn
        window.complete(0)
        assert window.max_cmd_sn == before

    def test_a_command_is_counted_before_it_runs(self, start):
        """Its response therefore acknowledges it (section 4.2.2.1)."""
        window = CommandWindow(start, 4)
        seen: list[int] = []
        for cmd_sn in (start + 1, start):
            seen += [window.expected for _ in window.receive(cmd_sn % WRAP, None)]
        assert seen == [(start + 1) % WRAP, (start + 2) % WRAP]


@given(
    start=st.sampled_from([0, 1, WRAP - 1, WRAP - 2, 1 << 31]) | st.integers(0, WRAP - 1),
    depth=st.integers(1, 8),
    arrivals=st.lists(st.integers(-3, 12), max_size=60),
)
def test_random_arrivals_match_the_model(start, depth, arrivals):
    """Each command runs once, in order, and completes immediately."""
    sequence = Arrivals(start, depth)
    waiting: set[int] = set()
    due = 0
    limit = depth
    for distance in arrivals:
        if due <= distance < limit:
            waiting.add(distance)
        sequence.arrive(distance)
        while due in waiting:
            due += 1
        assert sequence.delivered == list(range(due))
        assert sequence.expected == due
        completed = due + depth - limit
        assert (sequence.window.count(), sequence.window.outstanding) == (due, completed)
        sequence.window.complete(completed)
        limit += completed
        assert len(sequence.window.early) < depth
