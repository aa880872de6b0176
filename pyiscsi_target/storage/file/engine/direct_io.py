"""Reads and durable writes with O_DIRECT.

They are submitted to Linux AIO on the event loop with RWF_NOWAIT, in one system call per batch. If
that may block, or the kernel reports that it would, a thread submits them instead. While the queue
is short and AIO completes late (`late_completions`), each write is a blocking call in a thread.
`sequential_writes` keeps most writes of a log from needing a thread or a second flush.
"""

import errno
from functools import partial
from time import monotonic

from ...base import THREADS_PER_STORE
from ..drives import holds_all_disks
from ..workers import Job
from .aio import DSYNC, NOWAIT, READ, REJECTED, WRITE, AioContext
from .in_flight import Request
from .late_completions import LateCompletions
from .libc import flagged_io
from .route import Handler, Parts, Route
from .sequential_writes import SequentialWrites

# Above this latency, threads submit the I/O, because the file's device may be stacked on another
# device whose queue is full.
STALL_S = 0.02
# Once this many writes in a row would have blocked, the range that is being written is probably
# cached or a hole. The next `SKIPPED_ATTEMPTS` requests of a deep queue then go straight to
# threads.
BLOCKED_WRITES = 8
SKIPPED_ATTEMPTS = 64
# A queue is deep if it has more requests than there are threads. It still counts as deep for this
# many batches afterwards, because it is briefly short after each burst.
DEEP_BATCHES = 32

# The results for which a thread retries a request. EAGAIN means cached pages, a hole or a contended
# lock. The other two mean that RWF_NOWAIT is not supported.
_WOULD_BLOCK = -errno.EAGAIN, -errno.EOPNOTSUPP, REJECTED
# The results that turn direct I/O off. EINVAL means that the file needs another alignment.
UNSUPPORTED = -errno.EINVAL, -errno.EOPNOTSUPP, REJECTED


class DirectIo(Route):
    """The direct requests of a file."""

    _aio: AioContext

    def __init__(self, parts: Parts, aio: AioContext, complete: Handler, repeat: Handler) -> None:
        super().__init__(parts, aio, complete, repeat)
        self._late = LateCompletions()
        self._sequential = SequentialWrites(parts)
        # For how many more batches the queue counts as deep: having more requests than
        # there are threads.
        self._deep_batches = 0
        self._blocked_writes = 0  # consecutive writes that the event loop could not submit
        self._skipped_attempts = 0  # how many more requests go straight to threads

    def start(self, requests: list[Request]) -> None:
        """Start direct I/O for requests, each of which must have a `buffer`.

        The caller must have added the writes to `WriteExclusion.direct`.
        """
        inline, in_flight = self._inline, self._in_flight
        has_writes = bool(self._exclusion.direct)
        if len(in_flight.requests) > THREADS_PER_STORE:
            self._deep_batches = DEEP_BATCHES
        elif self._deep_batches:
            self._deep_batches -= 1
        if skips := has_writes and self._skipped_attempts > 0:
            self._skipped_attempts -= len(requests)
        if (
            has_writes
            and not self._deep_batches
            and self._late.prefers_thread()
            and not (requests := self._write_in_threads(requests))
        ):
            return
        budget = inline.write_budget if has_writes else inline.read_budget
        oldest = next(iter(in_flight.requests))
        if (
            skips
            or self._aio.free < len(requests)
            # Even with RWF_NOWAIT, a write's timestamp update can wait for the file
            # system's journal.
            or (has_writes and (in_flight.calls or not holds_all_disks(inline.drive)))
            or in_flight.latency_s > STALL_S
            or requests[-1].started_s - oldest.started_s > STALL_S
            or inline.device.is_congested()
            or not budget.attempt(self._submit_inline, requests, has_writes)
        ):
            self._start_in_thread(requests)

    def _submit_inline(self, requests: list[Request], has_writes: bool) -> bool:
        file = self._file
        if not has_writes:
            self._aio.submit(requests, file.direct_fd, NOWAIT, self._ended_inline)
            self._reactor.expect_interrupt(self._in_flight.latency_s)
        elif file.has_full_length() and self._inline.is_thawed():
            # Reads ignore RWF_DSYNC, so they can be submitted together with the writes.
            self._aio.submit(requests, file.direct_fd, DSYNC | NOWAIT, self._ended_inline)
            self._reactor.expect_worker(self._in_flight.latency_s)
        else:
            return False
        return True

    def _start_in_thread(self, requests: list[Request]) -> None:
        """Submit the requests from threads.

        Reads and writes are submitted separately, because only writes block on a frozen file
        system.
        """
        file = self._file
        for opcode in (READ, WRITE):
            batch = [request for request in requests if request.opcode == opcode]
            if batch and not (
                file.has_full_length()
                and self._submit_in_thread(batch, file.direct_fd, DSYNC, self._submitted_ended)
            ):
                self._exclusion.direct_ended(batch)
                self._repeat(batch)
        self._reactor.stop_polling()

    def _write_in_threads(self, requests: list[Request]) -> list[Request]:
        """Start a blocking call for each write, and return the reads."""
        for write in requests:
            if write.opcode == WRITE:
                start = partial(self._write_in_thread, write)
                if not self._sequential.prepare(write, start):
                    start()
        self._reactor.stop_polling()
        return [request for request in requests if request.opcode == READ]

    def _write_in_thread(self, write: Request) -> None:
        if self._file.has_full_length() and self._workers.has_thread():
            self._workers.start(Job(partial(self._write, write), self._writes_ended, write))
        else:
            self._exclusion.direct_ended([write])
            self._repeat([write])

    def _write(self, write: Request) -> None:
        assert write.data is not None
        try:
            fd = self._file.direct_fd
            write.result = flagged_io.pwritev(fd, (write.data,), write.offset_bytes, DSYNC)
        except OSError as error:
            write.result = -(error.errno or errno.EIO)

    def _writes_ended(self, jobs: list[Job]) -> None:
        self._ended([job.context for job in jobs])
        self._reactor.stop_polling()  # on busy CPUs, polling would use up our time slice

    def _ended_inline(self, requests: list[Request]) -> None:
        if blocked := [request for request in requests if request.result in _WOULD_BLOCK]:
            requests = [request for request in requests if request.result not in _WOULD_BLOCK]
            self._retry_in_thread(blocked)
        if requests:
            self._blocked_writes = 0
            self._submitted_ended(requests)

    def _retry_in_thread(self, blocked: list[Request]) -> None:
        retry = partial(self._start_in_thread, blocked)
        is_one_write = len(blocked) == 1 and blocked[0].durable
        if not (is_one_write and self._sequential.prepare(blocked[0], retry)):
            retry()
        self._blocked_writes += sum(request.durable for request in blocked)
        if self._blocked_writes >= BLOCKED_WRITES and self._deep_batches:
            self._skipped_attempts = SKIPPED_ATTEMPTS

    def _submitted_ended(self, requests: list[Request]) -> None:
        if requests[0].durable and not self._deep_batches:
            self._late.record(monotonic() - requests[0].started_s)
        self._ended(requests)

    def _ended(self, requests: list[Request]) -> None:
        done: list[Request] = []
        for request in requests:
            if (result := request.result) == request.length_bytes:
                if request.opcode == READ:
                    request.outcome = request.buffer[0][:result].tobytes()
                done.append(request)
                continue
            if result in UNSUPPORTED:
                self._file.direct_alignment_bytes = 0
            elif request.durable:
                self._durability.durable_write_failed(-result)
            self._repeat([request])
        self._exclusion.direct_ended(requests)
        self._complete(done)
