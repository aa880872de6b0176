"""Threads for calls that may block.

Every store has a few of its own, started when needed, so that a disk that hangs delays no other
disk.

A database waits for one flush at a time, so what counts is how soon the event loop learns of the
end of a call. Telling it is the last thing that a thread does before it waits again. With the
executor and the futures of the standard library, thread and event loop woke each other up several
times for the interpreter lock, and a flush took 130 us longer.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from queue import SimpleQueue
from threading import Thread
from typing import Any, ParamSpec, TypeVar

from ..base import THREADS_PER_STORE, StorageError, StorageFault
from .kernel_syncs import KernelSyncs

CALLS_PER_THREAD = 4  # one that runs, and others that wait for it

P = ParamSpec("P")
R = TypeVar("R")


class _Job:
    """A call for a thread, or a sync by the kernel (`call` is None), and its outcome."""

    __slots__ = ("_calls", "_loop", "ended", "error", "result", "waiter")

    def __init__(self, call: Callable[[], Any] | None = None) -> None:
        self._loop = asyncio.get_running_loop()
        self._calls = [call] if call is not None else []
        self.waiter = self._loop.create_future()  # done when the job has ended, or cancelled
        self.ended = False
        self.result: Any = None
        self.error: BaseException | None = None

    def take(self) -> Callable[[], Any] | None:
        """The call, for the first who asks: a thread to make it, or a cancellation to drop it."""
        try:
            return self._calls.pop()
        except IndexError:
            return None

    def run(self) -> None:
        """Make the call, unless it was dropped. Runs in a thread."""
        call = self.take()
        if call is None:
            return
        try:
            self.result = call()
        except BaseException as error:
            self.error = error
        del call  # and the buffers that it uses
        with suppress(RuntimeError):  # the event loop is closed, so nobody waits
            self._loop.call_soon_threadsafe(self._end)

    def end_sync(self, error: OSError | None) -> None:
        """The kernel has made a sync."""
        self.error = error
        self._end()

    def _end(self) -> None:
        self.ended = True
        if not self.waiter.done():
            self.waiter.set_result(None)


def _work(jobs: SimpleQueue[_Job | None]) -> None:
    while (job := jobs.get()) is not None:
        job.run()
        del job  # while the thread waits, nothing may keep its buffers


class Workers:
    """At most `limit` threads. Their calls use the caller's buffers until they end."""

    __slots__ = (
        "_calls",
        "_closed",
        "_jobs",
        "_limit",
        "_name",
        "_syncs",
        "_syncs_tried",
        "_threads",
        "_unfinished",
    )

    def __init__(self, name: str, limit: int = THREADS_PER_STORE) -> None:
        self._name = name
        self._limit = limit
        self._closed = False
        self._calls = 0  # that threads make or will make
        self._jobs: SimpleQueue[_Job | None] = SimpleQueue()
        self._threads: list[Thread] = []
        self._unfinished: set[_Job] = set()
        self._syncs: KernelSyncs | None = None
        self._syncs_tried = False

    @property
    def room_for_calls(self) -> int:
        """How many more calls may come now.

        Some may wait for a thread, so that no thread waits for the event loop.
        """
        return CALLS_PER_THREAD * self._limit - self._calls

    async def run(self, call: Callable[P, R], *args: P.args, **kwargs: P.kwargs) -> R:
        """Call it in a thread.

        If this is cancelled, a call that waits for a thread is dropped. A call that has begun
        cannot be stopped and still uses its buffers, so the cancellation is raised when it has
        ended. Raises what the call raises, and StorageError (GONE) after `close`.
        """
        if self._closed:
            raise StorageError(StorageFault.GONE, f"{self._name}: closed")
        job = _Job(partial(call, *args, **kwargs))
        self._unfinished.add(job)
        if len(self._threads) < min(len(self._unfinished), self._limit):
            self._start_thread()
        self._jobs.put(job)
        self._calls += 1
        try:
            await self._wait_for(job)
        finally:
            self._calls -= 1
        result: R = job.result
        return result

    def can_sync(self) -> bool:
        """Whether the kernel syncs files by itself."""
        if not self._syncs_tried:
            self._syncs_tried = True
            with suppress(OSError):
                self._syncs = KernelSyncs()
        return self._syncs is not None

    async def sync(self, fd: int, offset_bytes: int = 0, length_bytes: int = 0) -> bool:
        """Let the kernel sync a range of a file (length 0: to the end), without a thread.

        Returns False, and does nothing, if it cannot do that now. Raises OSError.
        """
        job = _Job()
        if not self.can_sync():
            return False
        assert self._syncs is not None
        if not self._syncs.begin(fd, offset_bytes, length_bytes, job.end_sync):
            return False
        self._unfinished.add(job)
        await self._wait_for(job)
        return True

    async def _wait_for(self, job: _Job) -> None:
        cancelled: asyncio.CancelledError | None = None
        try:
            while not job.ended:
                try:
                    await job.waiter
                except asyncio.CancelledError as error:
                    cancelled = error
                    if job.take() is not None:
                        break
                    if not job.ended:
                        job.waiter = asyncio.get_running_loop().create_future()
        finally:
            self._unfinished.discard(job)
        if cancelled is not None:
            raise cancelled from job.error
        if job.error is not None:
            raise job.error

    def _start_thread(self) -> None:
        # A daemon, so that a disk that hangs cannot keep the process from ending.
        thread = Thread(target=_work, args=(self._jobs,), name=f"store {self._name}", daemon=True)
        thread.start()
        self._threads.append(thread)

    async def _all_ended(self) -> None:
        while self._unfinished:
            await asyncio.wait({job.waiter for job in self._unfinished})

    async def close(self, last: Callable[[], object] | None = None) -> None:
        """Wait for all calls, make the `last` one in a thread too, and end the threads."""
        await self._all_ended()
        try:
            if last is not None:
                await self.run(last)
        finally:
            self._closed = True
            await self._all_ended()  # calls that came meanwhile; `join` would stop the event loop
            syncs, self._syncs, self._syncs_tried = self._syncs, None, True
            if syncs is not None:
                syncs.close()
            for _ in self._threads:
                self._jobs.put(None)
            while self._threads:
                self._threads.pop().join()
