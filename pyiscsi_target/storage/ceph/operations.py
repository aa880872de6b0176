"""Asynchronous I/O on one RBD image, without any Python threads.

librbd signals an eventfd when operations complete, and the event loop then reaps them all.
Callbacks would run on librbd threads and contend for the GIL, which costs 20% to 50% more CPU time.

An operation cannot be cancelled. Its buffers belong to librbd until it completes.
"""

import asyncio
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from ctypes import byref, c_void_p

from ..base import StorageError, StorageFault
from .calls import libraries

_EVENTFD = 2  # EVENT_TYPE_EVENTFD of librbd
_BATCH = 64  # completions reaped per call

Call = Callable[[c_void_p], int]
"""A function that starts an operation, given its librbd completion, and returns the status."""


class _Operation:
    """An operation in flight. `waiter` is resolved on completion, or cancelled with its task."""

    __slots__ = ("_buffers", "result", "waiter")

    def __init__(self, waiter: asyncio.Future[None], buffers: object) -> None:
        self.waiter = waiter
        self.result: int | None = None
        self._buffers = buffers


class Operations:
    """The operations in flight on one open image."""

    def __init__(self, image: c_void_p) -> None:
        _, self._rbd = libraries()
        self._image = image
        # The operations in flight, by the address of their librbd completion.
        self._begun: dict[int, _Operation] = {}
        self._ended = (c_void_p * _BATCH)()
        self._fd = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        self._loop: asyncio.AbstractEventLoop | None = None
        self._is_closed = False
        self.attach()

    def attach(self) -> None:
        """Register the eventfd after the image is (re)opened. No operation may be in flight."""
        self._rbd.rbd_set_image_notification(self._image, self._fd, _EVENTFD)

    async def run(self, call: Call, buffers: object = None) -> int:
        """Start an operation, wait for it, and return its result.

        If the caller is cancelled, the cancellation is raised only after the operation completes.
        Raises StorageError if the image is closed.
        """
        if self._is_closed:
            raise StorageError(StorageFault.GONE, "the image is closed")
        if self._loop is None:
            self._loop = asyncio.get_running_loop()
            self._loop.add_reader(self._fd, self._reap)
        completion = c_void_p()
        self._rbd.rbd_aio_create_completion(None, None, byref(completion))
        assert completion.value is not None
        operation = _Operation(self._loop.create_future(), buffers)
        self._begun[completion.value] = operation
        if (refused := call(completion)) < 0:
            del self._begun[completion.value]
            self._rbd.rbd_aio_release(completion)
            return refused
        cancelled: asyncio.CancelledError | None = None
        while operation.result is None:
            try:
                await operation.waiter
            except asyncio.CancelledError as error:
                cancelled = error
                if operation.result is None:
                    operation.waiter = self._loop.create_future()
        if cancelled is not None:
            raise cancelled
        return operation.result

    def _reap(self) -> None:
        """Reap all completed operations."""
        os.eventfd_read(self._fd)
        count = _BATCH
        while count == _BATCH:
            count = self._rbd.rbd_poll_io_events(self._image, self._ended, _BATCH)
            for completion in self._ended[:count]:
                assert completion is not None
                operation = self._begun.pop(completion)
                operation.result = self._rbd.rbd_aio_get_return_value(completion)
                self._rbd.rbd_aio_release(completion)
                if not operation.waiter.done():
                    operation.waiter.set_result(None)

    async def all_ended(self) -> None:
        while self._begun:
            await asyncio.wait({operation.waiter for operation in self._begun.values()})

    @contextmanager
    def stopped(self) -> Iterator[None]:
        """Reject further operations, and close the eventfd after the block. Idempotent.

        The block must close the image. If it fails, librbd may still use the eventfd, which
        therefore stays open.
        """
        self._is_closed = True
        loop, self._loop = self._loop, None
        if loop is not None and not loop.is_closed():
            loop.remove_reader(self._fd)
        yield
        fd, self._fd = self._fd, -1
        if fd >= 0:
            os.close(fd)
