"""Detects an unclean stop, and keeps a crash loop from causing a flood of notifications.

One small file records whether a server is running, and what has been reported. It is overwritten in
place, so that a clean stop is recorded even on a full drive. The first unclean stop is reported
immediately, and the following ones together, once an hour.
"""

import json
import time
from collections.abc import Set
from contextlib import suppress
from dataclasses import asdict, dataclass, field, fields
from pathlib import Path
from threading import Lock

from ....util.durability import sync_directory, sync_file
from ....util.files import discard, open_file
from ....util.regular_file import open_regular
from .files import DAMAGE, write_new

FILE = "last-run"
QUIET_S = 3600.0  # the minimum time between two reports of unclean stops
# For this long after a start, an alert that was already sent before a crash counts as a repeat.
STARTUP_S = 120.0
_SIZE_BYTES = 2048
ADVICE = "Check the system log for a crash, a lack of memory or a power failure."


@dataclass(slots=True)
class _Record:
    is_running: bool = False
    started_s: float = 0.0
    unreported: int = 0  # the number of unclean stops that have not been reported
    last_activity_s: float = 0.0  # the last activity before the latest unclean stop
    reported_s: float = 0.0
    reported_kinds: list[str] = field(default_factory=list)  # alerts sent since `reported_s`
    # Unclean stops that the operator has not dismissed. Earlier releases do not store this.
    undismissed: int = 0


class LastRun:
    """The record of the server's runs. `begin`, `end`, `dismiss` and `report` block."""

    def __init__(self, state_dir: Path) -> None:
        self._path = state_dir / FILE
        self._record = _Record()
        self._repeated_kinds: frozenset[str] = frozenset()
        self._lock = Lock()
        self._has_ended = False

    def begin(self, last_activity_s: float, *, has_recipients: bool) -> float | None:
        """Record the start. If the last stop was unclean, return the time of the last activity."""
        record = self._record = self._load()
        is_unclean = record.is_running
        if is_unclean:
            record.unreported += 1
            record.undismissed += 1
            record.last_activity_s = max(record.started_s, last_activity_s)
            if self._is_quiet():
                self._repeated_kinds = frozenset(record.reported_kinds)
        if not has_recipients:  # a recipient that is added later need not hear of old crashes
            record.unreported = 0
        record.is_running, record.started_s = True, time.time()
        self._save()
        return record.last_activity_s if is_unclean else None

    def end(self) -> None:
        """Record a clean stop."""
        self._record.is_running = False
        if not self._save():
            discard(self._path)
        self._has_ended = True

    def alert_text(self) -> str | None:
        """Describe the unclean stops that the operator has not dismissed, if there are any."""
        if not self._record.undismissed:
            return None
        return self._describe(self._record.undismissed)

    def dismiss(self) -> None:
        self._record.undismissed = 0
        self._save()

    def is_report_due(self) -> bool:
        return self._record.unreported > 0 and not self._is_quiet()

    def is_repeat(self, kind: str) -> bool:
        """Return whether a new alert only repeats one that was sent before the latest crash."""
        return kind in self._repeated_kinds and time.time() - self._record.started_s < STARTUP_S

    def resolve(self, kinds: Set[str]) -> None:
        """Note that alerts of these kinds have ended, so that their return is no repeat."""
        self._repeated_kinds -= kinds

    def report(self, kinds: Set[str], resolved: Set[str] = frozenset()) -> str | None:
        """Record the kinds of alerts about to be sent, and return the crash report if it is due.

        `kinds` have begun, and `resolved` have ended. The report is dropped if the record cannot be
        saved, because each new server would then repeat it.
        """
        record = self._record
        if not self.is_report_due():
            reported = {*record.reported_kinds, *kinds} - resolved
            if self._is_quiet() and reported != {*record.reported_kinds}:
                record.reported_kinds = [*reported]
                self._save()
            return None
        count, record.unreported = record.unreported, 0
        record.reported_s, record.reported_kinds = time.time(), [*(kinds - resolved)]
        if not self._save():
            return None
        return f"{self._describe(count)} {ADVICE}"

    def _describe(self, count: int) -> str:
        last = time.strftime("%Y-%m-%d %H:%M:%S %Z", time.localtime(self._record.last_activity_s))
        return (
            f"The server stopped unexpectedly{f' {count} times' if count > 1 else ''}, and was"
            f" started again. Its last recorded activity was at {last}."
        )

    def _is_quiet(self) -> bool:
        return abs(time.time() - self._record.reported_s) < QUIET_S  # the clock may be set back

    def _load(self) -> _Record:
        with suppress(OSError, OverflowError, *DAMAGE), open_regular(self._path) as file:
            stored, default = json.loads(file.read(_SIZE_BYTES)), _Record()
            stored = {"undismissed": 0, **stored}
            record = _Record(
                **{record_field.name: stored[record_field.name] for record_field in fields(_Record)}
            )
            if [*map(type, asdict(record).values())] == [*map(type, asdict(default).values())]:
                for time_s in (record.started_s, record.last_activity_s):
                    time.localtime(time_s)  # a damaged time would make every status report fail
                return record
        return _Record()

    def _save(self) -> bool:
        with self._lock:  # so that the last writer saves the newest version
            if self._has_ended:
                return False
            content = json.dumps(asdict(self._record)).encode().ljust(_SIZE_BYTES)
            with suppress(OSError), open(self._path, "r+b", 0, opener=open_file) as file:
                if file.seek(0, 2) == _SIZE_BYTES:
                    file.seek(0)
                    file.write(content)
                    sync_file(file.fileno())
                    return True
            with suppress(OSError):
                write_new(self._path, content)
                sync_directory(self._path.parent)
                return True
            return False
