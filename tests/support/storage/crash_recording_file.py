"""An in-memory image file that collects the states that a power cut could leave."""

import random

from tests.support.storage.recording_file import RecordingFile


class CrashRecordingFile(RecordingFile):
    """Before each flush, adds `share` of the crash states (`count` of them random) to `states`."""

    def __init__(self, content: bytes, count: int = 5, share: float = 1.0) -> None:
        super().__init__(content)
        self.states: set[bytes] = set()
        self._count, self._share, self._random = count, share, random.Random(4)

    def flush_blocking(self) -> None:
        for state in self.crash_states(self._count):
            if self._random.random() < self._share:
                self.states.add(state)
        super().flush_blocking()


def check_progress(done: int, total: int) -> None:
    """A progress callback that only checks its arguments."""
    assert 0 <= done <= total
