"""Per-second rates of the disk and session counters.

All counters are sampled every `INTERVAL_S`, so a request gets rates immediately, averaged over the
last one or two intervals.
"""

from collections.abc import Callable, Hashable, Mapping

from ...scsi.logical_unit import LogicalUnit
from ..control.schema import Activity

INTERVAL_S = 2.0
_EARLY_S = 0.5  # tolerance for a timer that fires early

Counters = dict[str, float]


def disk_counters(unit: LogicalUnit) -> Counters:
    """Return a disk's counters since the server started."""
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
    """Keeps the last two samples. `read` returns the counters of each disk and session."""

    def __init__(self, read: Callable[[], Mapping[Hashable, Counters]], now_s: float) -> None:
        self._read = read
        self._before = self._last = now_s, read()

    def sample(self, now_s: float) -> None:
        """Take a sample, unless the last one is too recent."""
        if now_s - self._last[0] >= INTERVAL_S - _EARLY_S:
            self._before, self._last = self._last, (now_s, self._read())

    def describe(self, key: Hashable, counters: Counters, now_s: float) -> Activity:
        """Return totals, rates and latency. `key` identifies the counters, as in `read`."""
        since_s, before = self._before
        elapsed_s = max(now_s - since_s, INTERVAL_S)
        earlier = before.get(key, {})
        per_second = {
            name: (count - earlier.get(name, 0)) / elapsed_s for name, count in counters.items()
        }
        commands = sum(rate for name, rate in per_second.items() if name.endswith("commands"))
        latency_s = per_second["waited_s"] / commands if commands else None
        return {"total": counters, "per_second": per_second, "latency_s": latency_s}
