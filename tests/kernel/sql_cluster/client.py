"""A database client that commits consecutive numbers, and retries after failures."""

import os
import subprocess
import threading
import time
from dataclasses import dataclass, field

from tests.support.system.process import tool

SQL_PASSWORD = "example"
_ANSWER_TIMEOUT_S = 15
_TABLE = "CREATE TABLE IF NOT EXISTS commits (number int PRIMARY KEY)"


@dataclass
class Client:
    port: int
    acknowledged: int = 0  # all numbers up to this one are committed, as far as the client knows
    longest_gap_s: float = 0  # between two acknowledged commits
    _last: float = field(default_factory=time.monotonic)
    _ended: threading.Event = field(default_factory=threading.Event)

    def run(self):
        """Commit until `stop` is called."""
        while not self._ended.is_set() and self._ask(_TABLE) is None:
            self._ended.wait(1)
        self._last = time.monotonic()
        while not self._ended.is_set():
            number = self.acknowledged + 1
            # A commit whose response was lost may already be in the table.
            if self._ask(f"INSERT INTO commits VALUES ({number}) ON CONFLICT DO NOTHING") is None:
                self._ended.wait(1)
                continue
            now = time.monotonic()
            self.longest_gap_s = max(self.longest_gap_s, now - self._last)
            self.acknowledged, self._last = number, now

    @property
    def silent_s(self):
        """The time since the last acknowledged commit."""
        return time.monotonic() - self._last

    def stop(self):
        self._ended.set()

    def missing(self):
        """Return the numbers that were acknowledged, but are not in the database."""
        while (found := self._ask("SELECT number FROM commits")) is None:
            time.sleep(1)
        return set(range(1, self.acknowledged + 1)) - set(map(int, found.split()))

    def _ask(self, statement):
        """Return the database's output, or None if the statement fails or times out."""
        where = ["-h", "127.0.0.1", "-p", str(self.port), "-U", "postgres"]
        command = [tool("psql"), "-qAtX", "-v", "ON_ERROR_STOP=1", *where, "-c", statement]
        try:
            done = subprocess.run(
                command,
                env=os.environ | {"PGPASSWORD": SQL_PASSWORD},
                capture_output=True,
                text=True,
                timeout=_ANSWER_TIMEOUT_S,
                check=False,
            )
        except subprocess.TimeoutExpired:
            return None
        return done.stdout if done.returncode == 0 else None
