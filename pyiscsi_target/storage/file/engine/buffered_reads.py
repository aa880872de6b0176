"""Reads that missed the page cache, and fill it.

`read_now` has already started readahead. Waking a thread, and being woken by it, takes longer than
a read from an SSD, so the page cache is polled. If the data is late, a thread waits for it, with
one AIO call per batch where that is available.

On a congested device, `read_now` does nothing. A thread then first tries the whole batch with
RWF_NOWAIT, which serves the hits and starts readahead for all misses.
"""

import os
import threading
from collections import deque
from functools import partial
from time import monotonic

from ....util.event_loop import running_reactor
from ....util.memory import page_aligned
from ..workers import Job
from .aio import NOWAIT, AioContext
from .request import Handler, QueuedFile, Request, as_storage_error

MAX_UNPOLLED_BATCHES = 64  # the longest back-off after polling has timed out
SCRATCH_BYTES = 256 * 1024  # larger reads are not polled


class _Scratch(threading.local):
    """The buffer for polled reads, which all files of an event loop share."""

    def __init__(self) -> None:
        self.memory = page_aligned(SCRATCH_BYTES)


_scratch = _Scratch()


class BufferedReads:
    """The cache misses of `file`. Each is passed to either `complete` or `repeat`."""

    def __init__(
        self, file: QueuedFile, aio: AioContext | None, complete: Handler, repeat: Handler
    ) -> None:
        self._file = file
        self._aio = aio
        self._complete = complete
        self._repeat = repeat
        self._reactor = running_reactor()
        self._polled: deque[Request] = deque()  # oldest first
        self._poll_until_s = 0.0
        self._backoff = self._unpolled_batches = 0

    def start(self, reads: list[Request]) -> None:
        """Wait for the data of these reads."""
        if self._file.device.is_congested():
            self._read_in_threads(reads, NOWAIT)
        elif any(read.length_bytes > SCRATCH_BYTES for read in reads):
            self._read_in_threads(reads)
        elif self._polled:
            self._polled += reads
        elif self._unpolled_batches:
            self._unpolled_batches -= 1
            self._read_in_threads(reads)
        elif self._file.reads_nowait and self._reactor.patience_s:
            self._polled += reads
            self._poll_until_s = monotonic() + 2 * self._reactor.patience_s
            self._reactor.defer(self._poll)
        else:
            self._read_in_threads(reads)

    def _poll(self) -> None:
        """Complete the reads whose data has arrived, once in each round of the event loop."""
        polled, fd, scratch = self._polled, self._file.fd, _scratch.memory
        done: list[Request] = []
        is_congested = self._file.device.is_congested()
        try:
            while polled and not is_congested:
                into = scratch[: polled[0].length_bytes]
                if os.preadv(fd, (into,), polled[0].offset_bytes, NOWAIT) != len(into):
                    break
                polled[0].outcome = into.tobytes()
                done.append(polled.popleft())
        except OSError:  # usually EAGAIN; a read in a thread reports other errors
            pass
        if not self._file.reads_nowait:  # the file was truncated, so the data may be wrong
            polled.extendleft(reversed(done))
            done, self._poll_until_s = [], 0.0
        if done:
            self._poll_until_s, self._backoff = monotonic() + 2 * self._reactor.patience_s, 0
        elif monotonic() > self._poll_until_s:
            self._unpolled_batches = self._backoff
            self._backoff = min(2 * self._backoff + 1, MAX_UNPOLLED_BATCHES)
            self._read_in_threads(list(polled))
            polled.clear()
        if polled:
            self._reactor.defer(self._poll)
        if done:
            self._complete(done)

    def _read_in_threads(self, reads: list[Request], flags: int = 0) -> None:
        file, aio = self._file, self._aio
        if not file.workers.has_thread():
            self._repeat(reads)
        elif aio is not None and file.reads_nowait and aio.free >= len(reads):
            for read in reads:
                read.buffer = aio.take_buffer(read.length_bytes)
            ended = self._attempts_ended if flags else self._aio_reads_ended
            file.workers.start(Job(aio.prepare(reads, file.fd, flags, ended)))
        else:
            for read in reads:
                file.workers.start(Job(partial(self._read, read), self._thread_reads_ended, read))

    def _attempts_ended(self, reads: list[Request]) -> None:
        misses = self._complete_successful(reads)
        self._file.cache.hits += len(reads) - len(misses)
        if misses:
            self._read_in_threads(misses)

    def _aio_reads_ended(self, reads: list[Request]) -> None:
        self._repeat(self._complete_successful(reads))

    def _complete_successful(self, reads: list[Request]) -> list[Request]:
        """Complete the reads that have all their data, and return the others."""
        assert self._aio is not None
        done = [read for read in reads if read.result == read.length_bytes]
        for read in done:
            read.outcome = read.buffer[0][: read.result].tobytes()
        self._aio.return_buffers(reads)
        self._complete(done)
        return [read for read in reads if read.result != read.length_bytes]

    def _read(self, read: Request) -> tuple[bytes, float]:
        data = bytearray(read.length_bytes)
        elapsed_s = self._file.read_all(read.offset_bytes, memoryview(data))
        return bytes(data), elapsed_s

    def _thread_reads_ended(self, jobs: list[Job]) -> None:
        for job in jobs:
            if job.error is None:
                job.context.outcome, elapsed_s = job.result
                self._file.read_budget.threaded_call(elapsed_s)
            else:
                job.context.outcome = as_storage_error(self._file, job.error)
        self._complete([job.context for job in jobs])
