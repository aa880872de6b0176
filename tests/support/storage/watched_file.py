"""An image file in memory that keeps what a power cut may leave of it, at any instant."""

import random

from tests.support.storage.recording_file import RecordingFile


class WatchedFile(RecordingFile):
    """`states` has `share` of the possible contents before each flush, each with `count` random
    ones."""

    def __init__(self, content: bytes, count: int = 5, share: float = 1.0) -> None:
        super().__init__(content)
        self.states: set[bytes] = set()
        self._count, self._share, self._random = count, share, random.Random(4)

    def flush_blocking(self) -> None:
        for state in self.crash_states(self._count):
            if self._random.random() < self._share:
                self.states.add(state)
        super().flush_blocking()


def forget(done: int, total: int) -> None:
    """Take the progress of a long change."""
    assert 0 <= done <= total
