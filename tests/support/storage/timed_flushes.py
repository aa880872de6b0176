"""Counts the writes between the flushes of a job, on a clock that only those flushes advance."""

import inspect

from pyiscsi_target.storage import flush_batch
from pyiscsi_target.storage.flush_batch import FLUSH_S, SEEK_BYTES
from tests.support.storage.images import MIB

SCATTERED = range(MIB, 17 * MIB, MIB)
"""The offsets of 16 writes, each of which needs a seek."""
BATCHES = [2, 4, 5, 5]
"""How those writes are flushed: the batch doubles until its flush takes `flush_s`."""


class TimedFlushes:
    """Emulates a slow drive with small batches. `batches` lists the writes of each flush."""

    def __init__(self, patch, flush_s=FLUSH_S):
        self.batches = []
        self._write_s = flush_s / 4.5  # so four writes are too few for a batch, and five fill it
        self._patch = patch
        self._now_s = self._writes = 0
        patch.setattr(flush_batch, "monotonic", lambda: self._now_s)
        patch.setattr(flush_batch, "MIN_COST_BYTES", BATCHES[0] * SEEK_BYTES)

    def count_writes(self, owner, *names):
        """Count the calls of these functions or methods, except those that return False."""
        for name in names:
            self._after(owner, name, self._written)

    def count_flushes(self, owner, name):
        self._after(owner, name, self._flushed)

    def _written(self, result):
        if result is not False:  # `write_now` has declined
            self._writes += 1

    def _flushed(self, result):
        if self._writes:
            self.batches.append(self._writes)
        self._now_s += self._writes * self._write_s
        self._writes = 0

    def _after(self, owner, name, record):
        original = getattr(owner, name)

        def call(*arguments, **options):
            result = original(*arguments, **options)
            record(result)
            return result

        async def call_async(*arguments, **options):
            record(await original(*arguments, **options))

        is_async = inspect.iscoroutinefunction(original)
        self._patch.setattr(owner, name, call_async if is_async else call)
