"""Reads, writes and other calls as coroutines, which use the file's threads.

A durable write takes the first of these routes that succeeds:

1. A range sync, if the file has so much dirty data that a sync of all of it would be slow, and
   its file system is known to honor range syncs.
2. Group commit: a plain write, and then a sync of the file that other writes share.
3. After a sync has failed: a write and a sync while no other durable write runs, so that each
   write finds out about its own data.

An error of a range sync may be that of the write ("no space"), of the sync, or of a system call
that is not supported. Group commit tells them apart, because it writes and syncs separately.
"""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

from ...base import Buffer, StorageError
from ..workers import Workers
from .blocking import BlockingFile, remaining
from .flushes import DirtyData, Durability
from .in_flight import InFlight
from .inline import InlineIo
from .page_cache import WriteExclusion


@dataclass(eq=False)
class ThreadedIo:
    """The I/O of one file as coroutines that use its threads. They raise StorageError."""

    _file: BlockingFile
    _workers: Workers
    _in_flight: InFlight
    _inline: InlineIo
    _dirty: DirtyData
    _durability: Durability
    exclusion: WriteExclusion

    def __post_init__(self) -> None:
        self._durable_writes = 0  # the number of writes that use a range sync or group commit
        self._no_durable_writes: asyncio.Event | None = None
        self._writing_alone = asyncio.Lock()

    async def run[R](self, call: Callable[[], R]) -> R:
        """Run a call that does not write to the file in a thread, and return the result."""
        with self._in_flight:
            return await self._workers.run(call)

    async def reallocate[R](self, offset_bytes: int, length_bytes: int, call: Callable[[], R]) -> R:
        """Make a call that allocates or frees the blocks of this range."""
        with self._in_flight.reallocating():
            return await self._modify(offset_bytes, length_bytes, call)

    async def _modify[R](self, offset_bytes: int, length_bytes: int, call: Callable[[], R]) -> R:
        """Make a call that may dirty the page cache in this range."""
        if self._file.direct_fd < 0 and not self._file.needs_guard:
            return await self.run(call)
        async with self.exclusion.buffered_write(offset_bytes, length_bytes):
            return await self.run(call)

    async def read(self, offset_bytes: int, into: memoryview) -> None:
        """Fill all of `into`."""
        elapsed_s = await self.run(partial(self._file.read_all, offset_bytes, into))
        self._inline.read_budget.threaded_call(elapsed_s)
        self._in_flight.record_latency(elapsed_s)

    async def read_each(self, reads: Sequence[tuple[int, memoryview]]) -> None:
        """Like `read` for each (offset, buffer), in one thread."""
        for elapsed_s in await self.run(lambda: [self._file.read_all(*read) for read in reads]):
            self._inline.read_budget.threaded_call(elapsed_s)
            self._in_flight.record_latency(elapsed_s)

    async def write(self, offset_bytes: int, data: Sequence[Buffer]) -> None:
        """Write to the page cache."""
        elapsed_s = await self._write(self._file.write_all, offset_bytes, data)
        self._dirty.add(offset_bytes, sum(map(len, data)))
        # Record the duration only during a pause of inline writes. At other times, the write may
        # have waited for a frozen file system or another call, although the disk is not slow.
        if self._inline.write_budget.is_paused:
            self._inline.write_budget.threaded_call(elapsed_s)

    async def _write(
        self,
        call: Callable[[int, Sequence[Buffer]], float],
        offset_bytes: int,
        data: Sequence[Buffer],
    ) -> float:
        write = partial(call, offset_bytes, remaining(data, 0))
        elapsed_s = await self._modify(offset_bytes, sum(map(len, data)), write)
        self._in_flight.record_latency(elapsed_s)
        return elapsed_s

    # Durable writes

    def prefers_range_sync(self, writes: int) -> bool:
        """Return whether range syncs serve this many writes faster than one sync of the file."""
        return self._file.syncs_ranges and not self._dirty.is_little(writes)

    async def write_durably(self, offset_bytes: int, data: Sequence[Buffer]) -> None:
        """Write, and wait until the data is on the medium."""
        self._durable_writes += 1
        try:
            if await self._sync_range(offset_bytes, data) or await self._commit(offset_bytes, data):
                return
        finally:
            self._durable_writes -= 1
            if self._no_durable_writes is not None and not self._durable_writes:
                self._no_durable_writes.set()
        await self._write_alone(offset_bytes, data)

    async def _sync_range(self, offset_bytes: int, data: Sequence[Buffer]) -> bool:
        if self._durability.failure is not None or not self.prefers_range_sync(
            self._durable_writes
        ):
            return False
        try:
            await self._write(self._file.write_through, offset_bytes, data)
        except StorageError as error:
            if isinstance(error.__cause__, OSError):
                self._durability.durable_write_failed(error.__cause__.errno)
            return False
        return True

    async def _commit(self, offset_bytes: int, data: Sequence[Buffer]) -> bool:
        durability = self._durability
        if durability.failure is not None:
            return False
        if not self._inline.write_queued(offset_bytes, data, unstarted=0, durable=True):
            await self._write(self._file.write_all, offset_bytes, data)
        try:
            await durability.flush()
        except StorageError:
            if durability.failure is None:
                raise
            return False
        return True

    async def _write_alone(self, offset_bytes: int, data: Sequence[Buffer]) -> None:
        async with self._writing_alone:
            while self._durable_writes:
                self._no_durable_writes = asyncio.Event()
                await self._no_durable_writes.wait()
            # Wait for any running sync, because it could consume this write's error.
            await self._durability.wait_until_idle()
            await self._write(self._file.write_and_sync, offset_bytes, data)
