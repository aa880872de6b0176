"""Reads and durable writes with O_DIRECT and Linux AIO.

They are submitted on the event loop with RWF_NOWAIT, in one system call per batch. If that may
block, or the kernel says that it would, a thread submits them instead. `sequential_writes` makes
that rare for a log.
"""

import errno
import os
from collections.abc import Callable
from functools import partial
from time import monotonic

from ....util.event_loop import running_reactor
from ..workers import Job
from .aio import DSYNC, NOWAIT, READ, WRITE, AioContext
from .blocking_budget import SLOW_S
from .request import Handler, QueuedFile, Request
from .sequential_writes import SequentialWrites

STALL_S = 0.02  # above this latency, a queue below the file's device may be full

_DURABLY = DSYNC | NOWAIT
_WOULD_BLOCK = -errno.EAGAIN, -errno.EOPNOTSUPP  # on cached pages, holes and contended locks


class DirectIo:
    """The direct requests of `file`. Each is passed to either `complete` or `repeat`."""

    __slots__ = ("_aio", "_complete", "_file", "_reactor", "_repeat", "_sequential")

    def __init__(
        self, file: QueuedFile, aio: AioContext, complete: Handler, repeat: Handler
    ) -> None:
        self._file = file
        self._aio = aio
        self._complete = complete
        self._repeat = repeat
        self._reactor = running_reactor()
        self._sequential = SequentialWrites(file)

    def start(self, requests: list[Request], oldest: Request | None) -> None:
        """Submit requests that have a buffer.

        `oldest` is the file's oldest request in flight, or None if the file was idle.
        """
        file, aio = self._file, self._aio
        device, now_s = file.device, requests[-1].started_s
        if writes := file.exclusion.direct:  # reads ignore RWF_DSYNC, and can share the call
            budget, flags = file.write_budget, _DURABLY
        else:
            budget, flags = file.read_budget, NOWAIT
        if (
            aio.free < len(requests)
            or file.latency_s > STALL_S
            or (oldest is not None and now_s - oldest.started_s > STALL_S)
            or ((device.room < 0 or now_s > device.clear_until_s) and device.is_congested())
            or (budget.wary and budget.is_paused)
            or (writes and not (file.has_full_length() and file.may_write()))
        ):
            self._start_in_thread(requests)
            return
        if budget.wary:
            budget.charge(aio.submit, requests, file.direct_fd, flags, self._ended)
        else:
            aio.submit(requests, file.direct_fd, flags, self._ended)
            if monotonic() - now_s > SLOW_S:
                budget.slow_call()
        if not writes:
            self._reactor.expect_interrupt(file.latency_s)
            return
        self._reactor.expect_worker(file.latency_s)
        if oldest is None and file.freeze_probe is not None:
            file.freeze_probe.renew()  # while the disk works, instead of before the next write

    def _start_in_thread(self, requests: list[Request]) -> None:
        """Submit reads and writes separately, because only writes wait for a thaw."""
        file, aio = self._file, self._aio
        for opcode in (READ, WRITE):
            if not (batch := [request for request in requests if request.opcode == opcode]):
                continue
            if aio.free >= len(batch) and file.has_full_length() and file.workers.has_thread():
                submit = aio.prepare(batch, file.direct_fd, DSYNC, self._ended_in_thread)
                file.exclusion.blocking_submits.add(submit)
                file.workers.start(Job(partial(self._submit_blocking, submit)))
                self._reactor.stop_polling()
            else:
                for request in batch:
                    request.result = -errno.EAGAIN
                self._ended_in_thread(batch)

    def _submit_blocking(self, submit: Callable[[], None]) -> None:
        try:
            submit()
        finally:
            self._file.exclusion.blocking_submits.remove(submit)

    def _ended(self, requests: list[Request], *, was_inline: bool = True) -> None:
        file = self._file
        done: list[Request] = []
        blocked: list[Request] = []
        for request in requests:
            if (result := request.result) == request.length_bytes:
                if request.opcode == READ:
                    request.outcome = request.buffer[0][:result].tobytes()
                done.append(request)
            elif was_inline and result in _WOULD_BLOCK:
                blocked.append(request)
            else:
                self._failed(request)
        if blocked:
            retry = partial(self._start_in_thread, blocked)
            is_one_write = len(blocked) == 1 and blocked[0].opcode == WRITE
            if not (is_one_write and self._sequential.prepare(blocked[0], retry)):
                retry()
        self._complete(done)
        file.exclusion.direct_ended(done)
        self._aio.return_buffers(done)

    def _ended_in_thread(self, requests: list[Request]) -> None:
        self._ended(requests, was_inline=False)

    def _failed(self, request: Request) -> None:
        file = self._file
        file.exclusion.direct_ended([request])
        if request.result == -errno.EINVAL:  # the storage needs another alignment
            file.direct_alignment_bytes = 0
        elif request.result == -errno.EIO and request.opcode == WRITE:
            # This may be the only report of a failed sync.
            file.durability.fail_from_now_on(OSError(errno.EIO, os.strerror(errno.EIO)))
        self._repeat([request])
