"""Reads that missed the page cache, and fill it.

`read_now` has already started readahead. Waking a thread, and being woken by it, takes longer than
a read from an SSD, so the page cache is polled. If the data is late, a thread waits for it, with
one AIO call per batch where that is available.

While starting a read may block, `read_now` does nothing. A thread then first tries the whole batch
with RWF_NOWAIT, which serves the hits and starts readahead for all misses.
"""

import threading
from collections import deque
from time import monotonic

from ....util.memory import page_aligned
from .aio import NO_BUFFER, NOWAIT, AioContext
from .in_flight import Request
from .libc import flagged_io
from .route import Handler, Parts, Route

# After polling has timed out, at most this many batches go straight to threads.
MAX_UNPOLLED_BATCHES = 64
SCRATCH_BYTES = 256 * 1024  # larger reads are not polled


class _Scratch(threading.local):
    """The buffer for polled reads, which all files of an event loop share."""

    def __init__(self) -> None:
        self.memory = page_aligned(SCRATCH_BYTES)


_scratch = _Scratch()


class BufferedReads(Route):
    """Completes a file's reads that missed the page cache, by polling or in threads."""

    def __init__(
        self, parts: Parts, aio: AioContext | None, complete: Handler, repeat: Handler
    ) -> None:
        super().__init__(parts, aio, complete, repeat)
        self._polled: deque[Request] = deque()  # oldest first
        self._poll_until_s = 0.0
        self._backoff = self._unpolled_batches = 0

    def start(self, reads: list[Request]) -> None:
        """Start waiting for the data of these reads, either by polling or in threads."""
        if not self._inline.may_start_read():
            self._read_in_threads(reads, NOWAIT)
        elif any(read.length_bytes > SCRATCH_BYTES for read in reads):
            self._read_in_threads(reads)
        elif self._polled:
            self._polled += reads
        elif self._unpolled_batches:
            self._unpolled_batches -= 1
            self._read_in_threads(reads)
        elif self._inline.reads_nowait and self._reactor.long_window_s:
            self._polled += reads
            self._poll_until_s = monotonic() + 2 * self._reactor.long_window_s
            self._reactor.defer(self._poll)
        else:
            self._read_in_threads(reads)

    def _poll(self) -> None:
        """Complete the reads whose data has arrived, once in each round of the event loop."""
        polled, fd, scratch = self._polled, self._file.fd, _scratch.memory
        done: list[Request] = []
        may_read = self._inline.may_start_read()
        try:
            while polled and may_read:
                into = scratch[: polled[0].length_bytes]
                if flagged_io.preadv(fd, (into,), polled[0].offset_bytes, NOWAIT) != len(into):
                    break
                polled[0].outcome = into.tobytes()
                done.append(polled.popleft())
        except OSError:  # usually EAGAIN; a read in a thread reports other errors
            pass
        if not self._inline.reads_nowait:  # the file was truncated, so the data may be wrong
            polled.extendleft(reversed(done))
            done, self._poll_until_s = [], 0.0
        if done:
            self._poll_until_s, self._backoff = monotonic() + 2 * self._reactor.long_window_s, 0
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
        if not self._workers.has_thread():
            self._repeat(reads)
            return
        if self._aio is not None and self._inline.reads_nowait:
            for read in reads:
                if read.buffer is NO_BUFFER:
                    read.buffer = self._aio.take_buffer(read.length_bytes)
            ended = self._attempts_ended if flags else self._submitted_ended
            if self._submit_in_thread(reads, self._file.fd, flags, ended):
                return
        self._call_in_threads(reads, self._read, self._inline.read_budget, self._complete)

    def _attempts_ended(self, reads: list[Request]) -> None:
        misses = self._complete_successful(reads)
        self._inline.cache.hits += len(reads) - len(misses)
        if misses:
            self._read_in_threads(misses)

    def _submitted_ended(self, reads: list[Request]) -> None:
        self._repeat(self._complete_successful(reads))

    def _complete_successful(self, reads: list[Request]) -> list[Request]:
        """Complete the reads that have all their data, and return the others."""
        done = [read for read in reads if read.result == read.length_bytes]
        for read in done:
            read.outcome = read.buffer[0][: read.result].tobytes()
        self._complete(done)
        return [read for read in reads if read.result != read.length_bytes]

    def _read(self, read: Request) -> float:
        data = bytearray(read.length_bytes)
        elapsed_s = self._file.read_all(read.offset_bytes, memoryview(data))
        read.outcome = bytes(data)
        return elapsed_s
