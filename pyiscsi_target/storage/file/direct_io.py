"""Reads and durable writes with O_DIRECT and Linux AIO.

They are submitted on the event loop with RWF_NOWAIT, in one system call per batch. If that may
block, or the kernel says that it would, a thread submits them instead.
"""

import errno
import os
from collections.abc import Callable
from functools import partial

from ...util.event_loop import running_reactor
from .aio import DSYNC, NOWAIT, READ, WRITE, AioContext, DeviceQueue
from .request import Handler, QueuedFile, Request
from .workers import Job

STALL_S = 0.02  # above this latency, the device's queue may be full, so submitting may block
SPLIT_BYTES = 128 * 1024  # the block layer may split a request into parts of this size

_WOULD_BLOCK = -errno.EAGAIN, -errno.EOPNOTSUPP  # on cached pages, holes and contended locks


class DirectIo:
    """The direct requests of `file`. Each is passed to either `complete` or `repeat`."""

    __slots__ = ("_aio", "_complete", "_device", "_file", "_reactor", "_repeat")

    def __init__(
        self, file: QueuedFile, aio: AioContext, complete: Handler, repeat: Handler
    ) -> None:
        self._file = file
        self._aio = aio
        self._complete = complete
        self._repeat = repeat
        self._reactor = running_reactor()
        # RWF_NOWAIT keeps neither a submit nor readahead from sleeping on a full device queue. The
        # direct requests of all files on a device therefore share half of its queue.
        number, depth = file.device
        self._device = aio.devices.setdefault(number, DeviceQueue(depth // 2))

    def reserve(self, request: Request) -> bool:
        """Count a request as in flight, and give it a buffer. Return False if there is no room."""
        request.load = load = 1 + request.length_bytes // SPLIT_BYTES
        if load > self._device.room:
            return False
        self._device.room -= load
        request.buffer = self._aio.take_buffer(request.length_bytes)
        return True

    def start(self, requests: list[Request], oldest: Request) -> None:
        """Submit reserved requests. `oldest` is the file's oldest request in flight."""
        file, aio = self._file, self._aio
        if (
            aio.free < len(requests)
            or file.latency_s > STALL_S
            or requests[-1].started_s - oldest.started_s > STALL_S
        ):
            self._start_in_thread(requests)
        elif file.exclusion.direct and file.can_write_inline():
            # Reads ignore RWF_DSYNC, so they can share the system call.
            file.write_budget.charge(
                aio.submit, requests, file.direct_fd, DSYNC | NOWAIT, self._ended
            )
            self._reactor.stop_polling()  # a kernel worker completes durable writes
        elif file.exclusion.direct or file.read_budget.is_paused:
            self._start_in_thread(requests)
        else:
            file.read_budget.charge(aio.submit, requests, file.direct_fd, NOWAIT, self._ended)
            if file.latency_s < 2 * self._reactor.patience_s:
                self._reactor.expect_soon()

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
                continue
            else:
                self._failed(request)
            self._device.room += request.load
        if blocked:
            self._start_in_thread(blocked)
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
