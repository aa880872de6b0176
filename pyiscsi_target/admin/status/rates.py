"""Counters of disks and sessions, and how fast they grow.

All counters are read every `INTERVAL_S`. So a request gets rates at once, over the last one or two
intervals.
"""

from collections.abc import Callable, Hashable, Mapping

from ...scsi.logical_unit import LogicalUnit
from ..schema import Activity

INTERVAL_S = 2.0
_EARLY_S = 0.5  # a timer may come a little too early

Counters = dict[str, float]


def disk_counters(unit: LogicalUnit) -> Counters:
    """What a disk has done since the server started."""
    counted = unit.statistics
    return {
        "read_commands": counted.read_commands,
        "write_commands": counted.write_commands,
        "other_commands": counted.commands - counted.read_commands - counted.write_commands,
        "read_bytes": counted.read_bytes,
        "written_bytes": counted.write_bytes,
        "copied_bytes": counted.copied_bytes,
        "errors": counted.check_conditions,
        "waited_s": counted.waited_s,
    }


class Rates:
    """Remembers the last two samples. `read` returns the counters of each disk and session."""

    def __init__(self, read: Callable[[], Mapping[Hashable, Counters]], now_s: float) -> None:
        self._read = read
        self._before = self._last = now_s, read()

    def sample(self, now_s: float) -> None:
        """Does nothing if the last one is not old enough."""
        if now_s - self._last[0] >= INTERVAL_S - _EARLY_S:
            self._before, self._last = self._last, (now_s, self._read())

    def describe(self, key: Hashable, counters: Counters, now_s: float) -> Activity:
        """What the owner of the `counters` has done. `key`: as in what `read` returns."""
        since_s, before = self._before
        elapsed_s = max(now_s - since_s, INTERVAL_S)
        earlier = before.get(key, {})
        per_second = {
            name: (count - earlier.get(name, 0)) / elapsed_s for name, count in counters.items()
        }
        commands = sum(rate for name, rate in per_second.items() if name.endswith("commands"))
        latency_s = per_second["waited_s"] / commands if commands else None
        return {"total": counters, "per_second": per_second, "latency_s": latency_s}
