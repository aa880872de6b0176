"""The counters of a disk, for LOG SENSE, the metrics and the status."""

from bisect import bisect_left
from dataclasses import dataclass, field

# The upper bounds of histogram buckets. Users' queries name them, so none may be removed.
DURATIONS_S = (0.0003, 0.001, 0.003, 0.01, 0.03, 0.1, 0.3, 1.0, 10.0)
FINE_DURATIONS_S = tuple(sorted((*DURATIONS_S, 0.0025, 0.005, 0.025, 0.05, 0.25, 0.5, 2.5)))


class Durations:
    """A histogram. `counts` has an element for each of `bounds_s`, and one for longer times."""

    __slots__ = ("bounds_s", "counts", "total_s")

    def __init__(self, bounds_s: tuple[float, ...] = DURATIONS_S) -> None:
        self.bounds_s = bounds_s
        self.counts = [0] * (len(bounds_s) + 1)
        self.total_s = 0.0

    def add(self, duration_s: float) -> None:
        self.counts[bisect_left(self.bounds_s, duration_s)] += 1
        self.total_s += duration_s


def _by_operation() -> dict[str, Durations]:
    return {"read": Durations(), "write": Durations(), "other": Durations()}


@dataclass(slots=True)
class Statistics:
    """Counters since the server started.

    `waits` has the latencies of commands that had to wait, by `CommandRow.operation`. Commands that
    do not wait take a few microseconds, and measuring them would slow them down.
    """

    commands: int = 0
    read_commands: int = 0
    read_bytes: int = 0
    read_errors: int = 0
    write_commands: int = 0
    write_bytes: int = 0
    write_errors: int = 0
    copied_bytes: int = 0  # copied to this disk by EXTENDED COPY or ODX
    verify_bytes: int = 0
    verify_errors: int = 0
    check_conditions: int = 0
    reservation_conflicts: int = 0
    reservation_changes: int = 0
    waits: dict[str, Durations] = field(default_factory=_by_operation)

    @property
    def waited_s(self) -> float:
        """The total latency of all commands that had to wait."""
        read, write, other = self.waits.values()  # this runs every second for each disk
        return read.total_s + write.total_s + other.total_s
