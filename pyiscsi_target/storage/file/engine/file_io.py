"""I/O on one open file: inline on the event loop if that cannot block, and otherwise not on it.

Images of every format read and write their data through this module. Each operation of the fast
path has three forms: `..._now` completes inline or does nothing, `submit_...` completes through a
callback (`request_queue`), and a coroutine uses a thread. Each file has dedicated threads, so a
slow disk can exhaust only its own.

Inline reads:
  memory          plain reads, which never block
  RWF_NOWAIT      from the page cache or not at all (Linux), unless congested (`device_queue`)
  otherwise       plain reads while the file has been fast (`blocking_budget`)

Most file systems do not support buffered writes with RWF_NOWAIT. Inline writes are therefore plain
writes: to memory, or to a file that has been fast and whose file system is not frozen (`freeze`).
A write to a part of a page runs inline only if that page is cached.

Nothing runs inline on Windows, network file systems or FUSE, where any call may hang.

A durable write is written like any other, and then shares a sync of the whole file (`durability`).
If there is so much dirty data that this would be slow, each write syncs only its own range.

Linux reports a write-back error to one sync of each open file, possibly the sync of another range.
Range syncs therefore use a second open file, and all that run concurrently fail together. After a
failure, each write is repeated on its own, and fails only if it fails twice.
"""

import asyncio
import errno
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from mmap import PAGESIZE
from time import monotonic
from typing import TypeVar

from ...base import BackingStore, Buffer, Extent, OnComplete, StorageError
from ..allocation import PUNCH, RESERVE, ZERO
from ..durability import Durability, OnSynced
from ..errors import storage_error
from ..file_system import is_remote
from ..freeze.probe import FreezeProbe, always, freeze_probe, never
from ..workers import Job, Workers
from .batcher import Batcher
from .blocking import BlockingFile, remaining
from .blocking_budget import SLOW_S, BlockingBudget
from .calls import reopen, takes_nowait
from .copy_range import copy_range
from .device_queue import DeviceQueue, device_queue
from .page_cache import CachePolicy, WriteExclusion, direct_alignment, shares_folio
from .request_queue import SLOW_DISK_S, RequestQueue

LITTLE_BYTES = 256 * 1024  # dirty data that is cheaper to write back than one more sync
WRITTEN_BACK_S = 60.0  # after this time, the kernel has written dirty data back automatically

_Write = tuple[int, Sequence[Buffer]]  # the offset and the data
R = TypeVar("R")


class FileIo(BlockingFile):
    """An open file or block device that implements `ImageFile`. Owns the descriptor.

    `name` is for messages. `memory` means that nothing blocks and nothing is durable. `anchors` is
    the result of `can_anchor`. The file does not grow beyond `limit_bytes`.
    """

    def __init__(
        self,
        fd: int,
        name: str,
        *,
        read_only: bool = False,
        memory: bool = False,
        allocation_unit_bytes: int = 1,
        anchors: bool = False,
        limit_bytes: int | None = None,
        read_budget: BlockingBudget | None = None,
        write_budget: BlockingBudget | None = None,
    ) -> None:
        super().__init__(
            fd,
            name,
            read_only=read_only,
            allocation_unit_bytes=allocation_unit_bytes,
            anchors=anchors,
            limit_bytes=limit_bytes,
        )
        self.read_budget = read_budget or BlockingBudget()
        self.write_budget = write_budget or BlockingBudget()
        self.workers = Workers(name)
        self.durability = Durability(self._start_sync, name)
        self.exclusion = WriteExclusion()
        self.uses_aio = False
        self.reads_nowait = False  # whether reads support RWF_NOWAIT
        self.direct_fd = -1  # the same file, opened with O_DIRECT
        self.direct_alignment_bytes = 0  # 0 if there are no direct I/O
        self.latency_s = 0.0  # of recent calls; a peak decays by half with each call
        self.cache = CachePolicy()
        self.dirty_bytes = 0  # written since the last sync, except by durable writes
        self._dirty_seen_bytes, self._dirty_since_s = 0, 0.0  # see `can_share_sync`
        self._memory = memory
        self._closed = False
        self._queue: RequestQueue | None = None
        self._inline_fd = fd  # for `read_now`; -1 once all reads must use threads
        # For SEEK_END. A thread's SEEK_DATA locks the position of `fd` while it waits for the disk.
        self._length_fd = fd
        self.freeze_probe: FreezeProbe | None = None
        self.may_write = always  # returns whether a write may start on the event loop now
        self._running_copies = 0
        self._range_sync_fd: int | None = None  # the same file again; -1 if it cannot be opened
        self._opening_range_sync_fd = asyncio.Lock()
        self._range_syncs = Batcher(self._write_and_sync_all)
        self._durable_writes = 0  # in flight
        is_file = self.length.is_file
        self._may_hang = not self._calls.runs_inline or (is_file and is_remote(fd))
        is_local = not (self._may_hang or memory)
        self.device = device_queue(fd) if is_local else DeviceQueue()
        self.read_now: Callable[[int, memoryview], bool] = self._read_within_budget
        self.write_now: Callable[[int, Sequence[Buffer]], bool] = self._write_within_budget
        if self._may_hang:
            self.read_now = self.write_now = _decline
        elif memory:
            self.read_now, self.write_now = self._read_plainly, self._write_plainly
        else:
            self._set_up_local_storage()
        if read_only:
            self.write_now = _decline

    def _set_up_local_storage(self) -> None:
        self.uses_aio = True
        if takes_nowait(self.fd):
            self.reads_nowait, self.read_now = True, self._read_cached
        if self.length.is_file and not self.read_only:
            self.write_now = self._write_to_file
            if alignment_bytes := direct_alignment(self.fd):
                self.direct_fd = reopen(self.fd, direct=True)
            if self.direct_fd >= 0:
                self.direct_alignment_bytes, self._length_fd = alignment_bytes, self.direct_fd
            self.freeze_probe = freeze_probe(self.fd, self.direct_fd)
            if self.freeze_probe is not None:
                self.may_write = self.freeze_probe.may_write

    @property
    def free_slots(self) -> int:
        return 0 if self.latency_s > SLOW_DISK_S else self.workers.free_slots

    @property
    def locked_fd(self) -> int | None:
        return None if self.read_only or self.fd < 0 else self.fd

    def _record_latency(self, elapsed_s: float) -> None:
        self.latency_s = max(elapsed_s, self.latency_s / 2)

    def is_truncated(self) -> bool:
        if not self.length.is_truncated(self._length_fd):
            return False
        self._inline_fd, self.may_write = -1, never  # from now on, threads check each range
        self.reads_nowait, self.direct_alignment_bytes = False, 0
        return True

    # Submitted requests

    def _request_queue(self) -> RequestQueue:
        if self._queue is None:
            self._queue = RequestQueue(self)
        return self._queue

    def submit_read(
        self, offset_bytes: int, length_bytes: int, on_complete: OnComplete, token: object
    ) -> bool:
        if self._closed:
            return False
        queue = self._queue or self._request_queue()
        return queue.submit_read(offset_bytes, length_bytes, on_complete, token)

    def submit_write(
        self,
        offset_bytes: int,
        data: Sequence[Buffer],
        durable: bool,
        on_complete: OnComplete,
        token: object,
    ) -> bool:
        if self._closed or self.read_only:
            return False
        queue = self._queue or self._request_queue()
        return queue.submit_write(offset_bytes, data, durable, on_complete, token)

    async def drain(self) -> None:
        if self._queue is not None:
            await self._queue.drain()

    # Reads

    def _read_cached(self, offset_bytes: int, into: memoryview) -> bool:
        """Read from the page cache. A miss starts loading the range, unless reads go direct."""
        cache, device = self.cache, self.device
        if cache.bypasses:
            cache.bypasses -= 1
            return False
        if (device.room < 0 or monotonic() > device.clear_until_s) and device.is_congested():
            return False
        try:
            if os.preadv(self._inline_fd, (into,), offset_bytes, os.RWF_NOWAIT) == len(into):
                cache.hits += 1
                return True
        except OSError:  # usually EAGAIN; the read that follows reports other errors
            pass
        return False

    def _read_plainly(self, offset_bytes: int, into: memoryview) -> bool:
        try:
            return self._calls.read(self._inline_fd, into, offset_bytes) == len(into)
        except OSError:
            return False

    def _read_within_budget(self, offset_bytes: int, into: memoryview) -> bool:
        return self.read_budget.attempt(self._read_plainly, offset_bytes, into)

    async def read(self, offset_bytes: int, into: memoryview) -> None:
        elapsed_s = await self.workers.run(self.read_all, offset_bytes, into)
        self.read_budget.threaded_call(elapsed_s)
        self._record_latency(elapsed_s)

    async def prefetch(self, offset_bytes: int, length_bytes: int) -> None:
        if hasattr(os, "posix_fadvise") and not self._memory:
            await self.workers.run(self._read_ahead, offset_bytes, length_bytes)

    # Writes

    def has_full_length(self) -> bool:
        """Return whether this local file is still as long as it must be."""
        try:
            return os.lseek(self._length_fd, 0, os.SEEK_END) >= self.length.minimum_size_bytes
        except OSError:
            return False

    def _write_to_file(self, offset_bytes: int, data: Sequence[Buffer]) -> bool:
        exclusion = self.exclusion
        length_bytes = len(data[0]) if len(data) == 1 else sum(map(len, data))
        if exclusion.blocking_submits or (exclusion.direct and exclusion.buffered):
            return False
        if exclusion.direct and shares_folio(exclusion.direct, offset_bytes, length_bytes):
            return False
        if (offset_bytes | length_bytes) % PAGESIZE and self._must_read(offset_bytes, length_bytes):
            return False
        # If the file was truncated, the write in a thread reports the error.
        return self.has_full_length() and self._write_within_budget(offset_bytes, data)

    def _must_read(self, offset_bytes: int, length_bytes: int) -> bool:
        """Return whether a write may have to wait for the rest of a page to be read."""
        if not self.reads_nowait:
            return False
        if self.device.is_congested():
            return True
        try:
            for edge in (offset_bytes, offset_bytes + length_bytes):
                if edge % PAGESIZE:
                    os.preadv(self.fd, (bytearray(1),), edge - edge % PAGESIZE, os.RWF_NOWAIT)
        except OSError:
            return True
        return False

    def _write_within_budget(self, offset_bytes: int, data: Sequence[Buffer]) -> bool:
        budget = self.write_budget  # `attempt` is inlined, because this is the hot path
        if budget.wary:
            return budget.attempt(self._write_plainly, offset_bytes, data)
        started_s = budget.clock()
        try:
            return self._write_plainly(offset_bytes, data)
        finally:  # a write that fails may be slow, too
            if budget.clock() - started_s > SLOW_S:
                budget.slow_call()

    def _write_plainly(self, offset_bytes: int, data: Sequence[Buffer]) -> bool:
        try:
            if not self.may_write():  # checked last, because a freeze can begin at any time
                return False
            count = self._calls.write(self.fd, data, offset_bytes)
        except OSError as error:
            raise storage_error(error, "write", self.name, offset_bytes) from error
        self.dirty_bytes += count
        if count != (len(data[0]) if len(data) == 1 else sum(map(len, data))):
            self.write_all(offset_bytes + count, remaining(data, count))
        return True

    async def _modify(self, offset_bytes: int, length_bytes: int, call: Callable[[], R]) -> R:
        """Run a call in a thread that may dirty the page cache in this range."""
        if self.direct_fd < 0:
            return await self.workers.run(call)
        async with self.exclusion.buffered_write(offset_bytes, length_bytes):
            return await self.workers.run(call)

    async def _write_in_thread(
        self, offset_bytes: int, data: Sequence[Buffer], durable_fd: int | None = None
    ) -> float:
        call = partial(self.write_all, offset_bytes, remaining(data, 0), durable_fd=durable_fd)
        elapsed_s = await self._modify(offset_bytes, sum(map(len, data)), call)
        self._record_latency(elapsed_s)
        return elapsed_s

    async def write(
        self, offset_bytes: int, data: Sequence[Buffer], *, durable: bool = False
    ) -> None:
        self._require_writable()
        if durable and not self._memory:
            self._durable_writes += 1
            try:
                await self._write_durably(offset_bytes, data)
            finally:
                self._durable_writes -= 1
            return
        # Waiting for a thaw does not make a disk slow. A slow disk is not probed: that may block.
        counts = self.write_budget.is_paused or self.may_write()
        elapsed_s = await self._write_in_thread(offset_bytes, data)
        self.dirty_bytes += sum(map(len, data))
        if counts:
            self.write_budget.threaded_call(elapsed_s)

    # Durable writes

    async def _write_durably(self, offset_bytes: int, data: Sequence[Buffer]) -> None:
        with suppress(StorageError):  # it may be the error of another write
            if not self.can_share_sync(self._durable_writes) and await self._open_range_sync_fd():
                await self._range_syncs.join((offset_bytes, data))
                return
            if self.durability.failure is None:
                if not self.write_before_sync(offset_bytes, data):
                    await self._write_in_thread(offset_bytes, data)
                await self.durability.flush()
                return
        await self._open_range_sync_fd()
        await self._range_syncs.join((offset_bytes, data), alone=True)

    def can_share_sync(self, writes: int) -> bool:
        """Return whether one sync of the file serves this many writes faster than range syncs."""
        if not self._calls.durable_writes or self.dirty_bytes <= LITTLE_BYTES * max(writes, 1):
            return True
        now_s = monotonic()
        if self.dirty_bytes != self._dirty_seen_bytes:
            self._dirty_seen_bytes, self._dirty_since_s = self.dirty_bytes, now_s
        elif now_s - self._dirty_since_s > WRITTEN_BACK_S:
            self.dirty_bytes = 0
        return not self.dirty_bytes

    def write_before_sync(self, offset_bytes: int, data: Sequence[Buffer]) -> bool:
        """Like `write_now`, for data that is synced next and so does not count as dirty."""
        dirty_bytes = self.dirty_bytes
        written = self.write_now(offset_bytes, data)
        self.dirty_bytes = dirty_bytes
        return written

    async def _open_range_sync_fd(self) -> bool:
        """Open the file a second time, for range syncs. Returns False if that is not possible."""
        async with self._opening_range_sync_fd:
            if self._range_sync_fd is None:
                self._range_sync_fd = await self.workers.run(reopen, self.fd)
        return self._range_sync_fd >= 0

    async def _write_and_sync_all(self, writes: list[_Write]) -> None:
        """Write the ranges and sync only them. If one fails, all do."""
        if len(writes) == 1:
            had_failed = self.durability.failure is not None
            try:
                await self._write_and_sync(*writes[0])
            except StorageError:
                if not had_failed:
                    raise
                # It may be the error of an older write, which is reported only once.
                await self._write_and_sync(*writes[0])
            return
        syncs = (self._write_and_sync(*write) for write in writes)
        for error in await asyncio.gather(*syncs, return_exceptions=True):
            if error is not None:
                raise error

    async def _write_and_sync(self, offset_bytes: int, data: Sequence[Buffer]) -> None:
        fd = self._range_sync_fd
        try:
            await self._write_in_thread(offset_bytes, data, self.fd if fd in (None, -1) else fd)
        except StorageError as error:
            # If a plain write works, it was the sync that failed, possibly for an older write.
            await self._write_in_thread(offset_bytes, data)
            if isinstance(error.__cause__, OSError):
                self.durability.fail_from_now_on(error.__cause__)
            raise

    # Flushes

    async def flush(self) -> None:
        if not (self._memory or self.read_only):
            await self.durability.flush()

    def _start_sync(self, on_synced: OnSynced) -> None:
        """Sync through AIO if possible, and otherwise in a thread. See `Durability`."""
        dirty_bytes = self.dirty_bytes
        load = dirty_bytes // PAGESIZE  # at worst, each page is written back separately

        def ended(error: BaseException | None) -> None:
            self.device.room += load
            if error is None:
                self.dirty_bytes = max(0, self.dirty_bytes - dirty_bytes)
            on_synced(error)

        def start_in_thread() -> None:
            self.workers.start(Job(self._sync, lambda jobs: ended(jobs[0].error)))

        def aio_ended(code: int) -> None:
            if code not in (errno.EINVAL, errno.EAGAIN):  # EINVAL before Linux 4.18
                ended(OSError(code, os.strerror(code)) if code else None)
                return
            try:
                start_in_thread()
            except StorageError as error:
                ended(error)

        is_plain = self.uses_aio and not (self._resized or self.is_truncated())
        if not (is_plain and self._request_queue().submit_sync(aio_ended)):
            start_in_thread()
        self.device.room -= load

    def flush_blocking(self) -> None:
        if self._memory or self.read_only:
            return
        try:
            self._sync()
        except OSError as error:
            raise self.durability.fail_from_now_on(error) from error

    # Size and allocation

    @property
    def size_bytes(self) -> int:
        # Image formats read this on the event loop. Only they extend their files.
        is_tracked = self._may_hang and self.length.is_file
        return self.length.minimum_size_bytes if is_tracked else self.measure_blocking()

    async def set_size(self, size_bytes: int) -> None:
        end_bytes = min(
            size_bytes, self.length.minimum_size_bytes
        )  # the kernel zeroes the last page
        await self._modify(end_bytes, 1, partial(self.set_size_blocking, size_bytes))

    async def available_bytes(self) -> int | None:
        if self._memory or self._allocation_unit_bytes > 1:
            return None
        return await self.workers.run(self._available_bytes)

    async def punch(self, offset_bytes: int, length_bytes: int) -> None:
        await self._zero(PUNCH, offset_bytes, length_bytes)

    async def zero(self, offset_bytes: int, length_bytes: int) -> None:
        await self._zero(ZERO, offset_bytes, length_bytes)

    async def _zero(self, mode: int, offset_bytes: int, length_bytes: int) -> None:
        self._require_writable()
        if length_bytes:
            call = partial(self._zero_range, mode, offset_bytes, length_bytes)
            written_bytes = await self._modify(offset_bytes, length_bytes, call)
            self.dirty_bytes += written_bytes

    async def reserve(self, offset_bytes: int, length_bytes: int) -> None:
        self._require_writable()
        call = partial(self._allocate, RESERVE, offset_bytes, offset_bytes + length_bytes)
        await self._modify(offset_bytes, length_bytes, call)

    async def extents(self, ranges: Sequence[tuple[int, int]], limit: int) -> list[Extent]:
        return await self.workers.run(self._find_extents, ranges, limit)

    # Copies

    @contextmanager
    def _copying(self) -> Iterator[None]:
        """Send writes to threads, because the kernel locks both files while it shares blocks."""
        self._running_copies += 1
        self.may_write = never
        try:
            yield
        finally:
            self._running_copies -= 1
            if not self._running_copies and self._inline_fd >= 0:
                probe = self.freeze_probe
                self.may_write = always if probe is None else probe.may_write

    async def send(
        self, offset_bytes: int, length_bytes: int, target: BackingStore, at_bytes: int
    ) -> int:
        if self._may_hang:  # it would stall the target's threads, and closing the copy may block
            return 0
        self._require_intact(offset_bytes, offset_bytes + length_bytes)
        try:
            fd = os.dup(self.fd)  # if this file is closed meanwhile, no other gets its number
        except OSError:
            return 0
        try:
            with self._copying():
                return await target.receive(fd, offset_bytes, at_bytes, length_bytes)
        finally:
            os.close(fd)

    async def receive(self, fd: int, from_bytes: int, offset_bytes: int, length_bytes: int) -> int:
        self._require_writable()
        if self._may_hang:
            return 0
        self._require_intact(offset_bytes, offset_bytes + length_bytes)
        call = partial(copy_range, fd, self.fd, from_bytes, offset_bytes, length_bytes)
        with self._copying():
            copied = await self._modify(offset_bytes, length_bytes, call)
        self._extent_finder.forget()
        self.length.grow(offset_bytes + copied)
        self.dirty_bytes += copied
        return copied

    # Closing

    async def close(self) -> None:
        if self._closed:
            return
        self._closed = True
        try:
            await self.drain()
            await self.flush()
        finally:
            self.uses_aio = False
            try:
                await self.drain()
                await self.durability.wait_until_idle()
                if self._queue is not None:
                    self._queue.close()
                await self.workers.close(self._release)  # waits while the file system is frozen
            finally:
                self._release()

    def close_blocking(self) -> None:
        if not self._closed:
            self._closed = True
            self._release()

    def _release(self) -> None:
        """Close all descriptors, which unlocks the file. Idempotent."""
        fd, self.fd, self._inline_fd, self.may_write = self.fd, -1, -1, never
        if fd < 0:
            return
        self.uses_aio = self.reads_nowait = False
        if self.freeze_probe is not None:
            self.freeze_probe.close()
        for other in (self._range_sync_fd, self.direct_fd):
            if other is not None and other >= 0:
                os.close(other)
        self._range_sync_fd = self.direct_fd = self._length_fd = -1
        self._calls.close()
        os.close(fd)


def _decline(offset_bytes: int, data: object) -> bool:
    return False
