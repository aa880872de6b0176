"""Prepares the range ahead of sequential durable writes, such as those to a database's log.

A direct write needs a thread if its range is in the page cache or in a hole. The sync of a hole
must also write the file system's metadata, even after `fallocate`. The range ahead of a run of
small writes is therefore evicted, and its holes are filled, as a database initializes its log
files. A log that was zeroed first needs this too, because a dynamic image does not store those
zeroes. Like readahead, the range grows with the length of the run.

The content of the file never changes: a hole is written with what was just read from it, while all
other writes to the file wait.
"""

import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from ....util.memory import page_aligned
from ..workers import Job
from .aio import Operation
from .route import Parts

MAX_WRITE_BYTES = 64 * 1024  # for larger writes, filling holes ahead costs more than it saves
MIN_RUN_BYTES = 128 * 1024
MAX_AHEAD_BYTES = 1024 * 1024


class SequentialWrites:
    """Detects sequential direct writes that need a thread, and prepares the range ahead of them."""

    __slots__ = ("_exclusion", "_file", "_run_end", "_run_start", "_workers")

    def __init__(self, parts: Parts) -> None:
        self._file, self._workers = parts.file, parts.workers
        self._exclusion = parts.threaded.exclusion
        # The file offsets of the current run of sequential writes. The end includes the
        # prepared range.
        self._run_start = self._run_end = 0

    def prepare(self, write: Operation, on_prepared: Callable[[], None]) -> bool:
        """Start preparing the range ahead of `write`, or return False if that is not worthwhile.

        The range is evicted from the page cache, and its holes are filled. The caller must have
        registered the write in `exclusion.direct`. If this returns True, the write must not be
        submitted until `on_prepared` is called.
        """
        start_bytes = write.offset_bytes
        end_bytes = start_bytes + write.length_bytes
        # Filling holes stops at the first data. If this write overlaps the end of the sequential
        # run, the fill must therefore start after the overlap.
        unprepared_bytes = self._run_end
        if not self._run_start < start_bytes <= self._run_end:
            self._run_start = unprepared_bytes = start_bytes
        elif end_bytes <= self._run_end:
            return False
        self._run_end = end_bytes
        run_bytes = end_bytes - self._run_start
        if run_bytes < MIN_RUN_BYTES or write.length_bytes > MAX_WRITE_BYTES:
            return False
        if not (self._workers.has_thread() and self._exclusion.lock_file(write)):
            return False
        self._run_end = start_bytes + min(run_bytes, MAX_AHEAD_BYTES)

        def ended(jobs: list[Job]) -> None:
            self._exclusion.unlock_file()
            # Ignore a failure to prepare. If it affects the write, the write reports it.
            on_prepared()

        fill = partial(self._evict_and_fill, unprepared_bytes, self._run_end)
        self._workers.start(Job(fill, ended))
        return True

    def _evict_and_fill(self, start_bytes: int, end_bytes: int) -> None:
        file, alignment = self._file, self._file.direct_alignment_bytes
        os.posix_fadvise(file.fd, start_bytes, end_bytes - start_bytes, os.POSIX_FADV_DONTNEED)
        end_bytes = min(end_bytes, file.length.minimum_size_bytes)
        # `data_runs` would also seek the end of the data, which is slow in a fragmented file.
        with suppress(OSError):  # ENXIO: no data follows
            end_bytes = min(end_bytes, os.lseek(file.fd, start_bytes, os.SEEK_DATA))
        if alignment and (length_bytes := (end_bytes - start_bytes) // alignment * alignment) > 0:
            content = page_aligned(length_bytes)
            is_read = os.preadv(file.direct_fd, (content,), start_bytes) == length_bytes
            if is_read and file.has_full_length():
                os.pwrite(file.direct_fd, content, start_bytes)
