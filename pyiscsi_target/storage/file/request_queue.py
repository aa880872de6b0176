"""The submitted reads and writes of one file, which complete through callbacks, not tasks.

  request                     route
  cache miss                  `read_now` has started readahead, so the page cache is polled; if the
                              data is late, a thread waits for it, with one AIO call per batch
  cache miss, direct          an O_DIRECT AIO read
  durable write, direct       an O_DIRECT AIO write with RWF_DSYNC
  durable write, otherwise    group commit: a buffered write, then a sync shared with other writes
  anything else               one blocking call in a thread

`page_cache` decides which requests go direct. They are submitted on the event loop with RWF_NOWAIT,
in one system call per batch, or by a thread if the kernel would block.

A request that fails or completes short is repeated with the file's coroutines, which determine the
error to report. It stays in flight meanwhile, so that the caller keeps its range locked.
"""

import asyncio
import errno
import os
import threading
from collections import defaultdict, deque
from collections.abc import Callable, Coroutine, Sequence
from functools import partial
from time import monotonic
from typing import Any, Protocol

from ...util.event_loop import PollingEventLoop
from ...util.memory import page_aligned
from ..base import THREADS_PER_STORE, Buffer, Completion, OnComplete, StorageError, StorageFault
from ..submission import start_later
from .aio import DATA_SYNC, DSYNC, NOWAIT, READ, WRITE, AioContext, Operation
from .blocking_budget import BlockingBudget
from .durability import Durability
from .length import FileLength
from .page_cache import CachePolicy, WriteExclusion, shares_folio
from .workers import Job, Workers

QUEUE_DEPTH = 128
SLOW_DISK_S = 0.1  # above this latency, a disk gets only as many requests as it has threads
STALL_S = 0.02  # above this latency, the device's queue may be full, so submitting may block
SPLIT_BYTES = 128 * 1024  # the block layer may split a request into parts of this size
MAX_BATCH = 8  # with larger batches, the device idles while the rest of the commands are parsed
MAX_UNPOLLED_BATCHES = 64  # the longest back-off after polling for reads has timed out
SCRATCH_BYTES = 256 * 1024  # larger reads are not polled

_NO_BUFFER = memoryview(b""), 0
_Result = bytes | StorageError | None


class _Scratch(threading.local):
    """The buffer for polled reads, which all files of an event loop share."""

    def __init__(self) -> None:
        self.memory = page_aligned(SCRATCH_BYTES)


_scratch = _Scratch()


class QueuedFile(Protocol):
    """What a `RequestQueue` needs of its file. `FileIo` documents the members."""

    name: str
    fd: int
    direct_fd: int
    direct_alignment_bytes: int
    device: tuple[int, int]
    uses_aio: bool
    reads_nowait: bool
    cache: CachePolicy
    latency_s: float
    length: FileLength
    durability: Durability
    exclusion: WriteExclusion
    workers: Workers
    read_budget: BlockingBudget
    write_budget: BlockingBudget
    dirty_bytes: int

    def can_write_inline(self) -> bool: ...
    def can_share_sync(self, writes: int) -> bool: ...
    def write_before_sync(self, offset_bytes: int, data: Sequence[Buffer]) -> bool: ...
    def read_all(self, offset_bytes: int, into: memoryview) -> float: ...
    def write_all(self, offset_bytes: int, data: Sequence[Buffer]) -> float: ...
    def has_full_length(self) -> bool: ...
    async def read(self, offset_bytes: int, into: memoryview) -> None: ...
    async def flush(self) -> None: ...
    async def write(
        self, offset_bytes: int, data: Sequence[Buffer], *, durable: bool = False
    ) -> None: ...


class _Request(Operation):
    """A read, or a write if it has `data`."""

    __slots__ = ("data", "durable", "on_complete", "started_s", "token")

    def __init__(
        self, offset_bytes: int, length_bytes: int, on_complete: OnComplete, token: object
    ) -> None:
        self.offset_bytes = offset_bytes
        self.length_bytes = length_bytes
        self.on_complete = on_complete
        self.token = token
        self.data: Buffer | None = None
        self.durable = False
        self.started_s = monotonic()


class RequestQueue:
    """The submitted requests of `file`. It must be created on the event loop."""

    def __init__(self, file: QueuedFile) -> None:
        self._file = file
        self._loop = asyncio.get_running_loop()
        self._aio = AioContext.acquire() if file.uses_aio else None
        self._in_flight: dict[_Request, None] = {}  # oldest first
        self._depth = QUEUE_DEPTH
        self._is_scheduled = False
        self._reads: list[_Request] = []  # these four lists wait for `_start`
        self._direct_reads: list[_Request] = []
        self._direct_writes: list[_Request] = []
        self._buffered_writes: list[_Request] = []
        self._polled: deque[_Request] = deque()  # reads, oldest first
        self._poll_until_s = 0.0
        self._backoff = self._unpolled_batches = 0
        self._unsynced: list[_Request] = []  # written, and waiting for the next shared sync
        self._is_syncing = False
        self._syncs: set[asyncio.Event] = set()  # one for each AIO sync in flight
        self._tasks: set[asyncio.Task[None]] = set()
        self._progress: asyncio.Event | None = None

    def submit_read(
        self, offset_bytes: int, length_bytes: int, on_complete: OnComplete, token: object
    ) -> bool:
        """See `BackingStore.submit_read`."""
        if len(self._in_flight) >= self._depth:
            return False
        alignment = self._file.direct_alignment_bytes
        is_aligned = alignment > 0 and not (offset_bytes | length_bytes) % alignment
        is_direct = self._file.cache.count_miss(len(self._in_flight), is_aligned)
        is_direct = is_direct and self._reserve_device(length_bytes)
        request = _Request(offset_bytes, length_bytes, on_complete, token)
        self._enqueue(self._direct_reads if is_direct else self._reads, request)
        return True

    def submit_write(
        self,
        offset_bytes: int,
        data: Sequence[Buffer],
        durable: bool,
        on_complete: OnComplete,
        token: object,
    ) -> bool:
        """See `BackingStore.submit_write`."""
        file = self._file
        if len(self._in_flight) >= self._depth or (durable and file.durability.has_failed):
            return False
        source = data[0] if len(data) == 1 else b"".join(data)
        request = _Request(offset_bytes, len(source), on_complete, token)
        request.durable = durable
        if durable and self._aio is not None and self._goes_direct(offset_bytes, len(source)):
            request.buffer = self._aio.take_buffer(len(source))
            request.data = copy = request.buffer[0][: len(source)]
            copy[:] = source
            file.exclusion.direct.add(request)
            self._enqueue(self._direct_writes, request)
        elif durable and not file.can_share_sync(len(self._in_flight)):
            return False
        else:
            request.data = bytes(source)
            self._enqueue(self._buffered_writes, request)
        return True

    def _goes_direct(self, offset_bytes: int, length_bytes: int) -> bool:
        """Return whether a durable write bypasses the page cache, and if so reserve the device."""
        file = self._file
        keeps_cache = file.cache.count_durable_write()
        alignment, buffered = file.direct_alignment_bytes, file.exclusion.buffered
        return not (
            not alignment
            or (offset_bytes | length_bytes) % alignment
            or offset_bytes + length_bytes > file.length.minimum_size_bytes
            or (buffered and shares_folio(buffered, offset_bytes, length_bytes))
            or (keeps_cache and file.can_share_sync(len(self._in_flight)))
            or not self._reserve_device(length_bytes)
        )

    def _enqueue(self, waiting: list[_Request], request: _Request) -> None:
        self._in_flight[request] = None
        waiting.append(request)
        if len(self._in_flight) == 1 or len(waiting) == MAX_BATCH:
            self._start_waiting()
        elif not self._is_scheduled:
            self._is_scheduled = True
            start_later(self._loop, self._start)

    def _start(self) -> None:
        self._is_scheduled = False
        self._start_waiting()

    def _start_waiting(self) -> None:
        if writes := self._direct_writes:
            self._direct_writes = []
            self._start_direct_writes(writes)
        if reads := self._direct_reads:
            self._direct_reads = []
            self._start_direct_reads(reads)
        if writes := self._buffered_writes:
            self._buffered_writes = []
            self._start_buffered_writes(writes)
        if reads := self._reads:
            self._reads = []
            self._start_reads(reads)

    def _poll_if_fast(self) -> None:
        """Let the event loop poll for the completion if sleeping would take longer."""
        loop = self._loop
        if isinstance(loop, PollingEventLoop) and self._file.latency_s < 2 * loop.patience_s:
            loop.expect_soon()

    def _reserve_device(self, length_bytes: int) -> bool:
        """Count a direct request as in flight on the device. Return False if there is no room.

        RWF_NOWAIT keeps neither a submit nor readahead from sleeping on a full device queue. The
        direct requests of all files on a device therefore share half of its queue.
        """
        if self._aio is None:
            return False
        number, depth = self._file.device
        load = self._aio.device_load[number] + 1 + length_bytes // SPLIT_BYTES
        if 2 * load > depth:
            return False
        self._aio.device_load[number] = load
        return True

    def _release_device(self, requests: list[_Request]) -> None:
        assert self._aio is not None
        load, number = self._aio.device_load, self._file.device[0]
        for request in requests:
            load[number] -= 1 + request.length_bytes // SPLIT_BYTES

    def _is_responsive(self) -> bool:
        """Return False if the device is so slow that other I/O may have filled its queue."""
        waited_s = monotonic() - next(iter(self._in_flight)).started_s
        return waited_s < STALL_S and self._file.latency_s < STALL_S

    def _has_thread(self) -> bool:
        try:
            self._file.workers.require_thread()
        except StorageError:
            return False
        return True

    def _submit_direct_in_thread(self, submit: Callable[..., None]) -> None:
        submits = self._file.exclusion.blocking_submits

        def run() -> None:
            try:
                submit(blocking=True)
            finally:
                submits.remove(submit)

        submits.add(submit)
        self._file.workers.start(Job(run))
        if isinstance(self._loop, PollingEventLoop):
            # Polling would compete with the thread for the interpreter lock.
            self._loop.selector.poll_until_s = 0.0

    # Reads

    def _start_reads(self, reads: list[_Request]) -> None:
        loop = self._loop
        if any(read.length_bytes > SCRATCH_BYTES for read in reads):
            self._read_in_threads(reads)
        elif self._polled:
            self._polled += reads
        elif self._unpolled_batches:
            self._unpolled_batches -= 1
            self._read_in_threads(reads)
        elif self._file.reads_nowait and isinstance(loop, PollingEventLoop) and loop.patience_s:
            self._polled += reads
            self._poll_until_s = monotonic() + 2 * loop.patience_s
            loop.call_soon(self._poll_reads, 2 * loop.patience_s)
        else:
            self._read_in_threads(reads)

    def _poll_reads(self, patience_s: float) -> None:
        """Complete the reads whose data has arrived, once in each iteration of the event loop.

        Waking a thread, and being woken by it, takes longer than a read from an SSD.
        """
        polled, fd, scratch = self._polled, self._file.fd, _scratch.memory
        results: list[tuple[_Request, _Result]] = []
        try:
            while polled:
                into = scratch[: polled[0].length_bytes]
                if os.preadv(fd, (into,), polled[0].offset_bytes, NOWAIT) != len(into):
                    break
                results.append((polled.popleft(), into.tobytes()))
        except OSError:  # usually EAGAIN; a read in a thread reports other errors
            pass
        if not self._file.reads_nowait:  # the file was truncated, so the data may be wrong
            polled.extendleft(read for read, _ in reversed(results))
            results, self._poll_until_s = [], 0.0
        if results:
            self._poll_until_s, self._backoff = monotonic() + patience_s, 0
        elif monotonic() > self._poll_until_s:
            self._unpolled_batches = self._backoff
            self._backoff = min(2 * self._backoff + 1, MAX_UNPOLLED_BATCHES)
            self._read_in_threads(list(polled))
            polled.clear()
        if polled:
            self._loop.call_soon(self._poll_reads, patience_s)
        self._complete(results)

    def _start_direct_reads(self, reads: list[_Request]) -> None:
        file, aio = self._file, self._aio
        is_inline = self._is_responsive() and not file.read_budget.is_paused
        if aio is None or aio.free < len(reads) or not (is_inline or self._has_thread()):
            self._release_device(reads)
            self._read_in_threads(reads)
            return
        for read in reads:
            read.buffer = aio.take_buffer(read.length_bytes)
        flags = NOWAIT if is_inline else 0
        submit = aio.prepare(reads, READ, file.direct_fd, flags, self._direct_reads_ended)
        if is_inline:
            file.read_budget.charge(submit)
            self._poll_if_fast()
        else:
            self._submit_direct_in_thread(submit)

    def _direct_reads_ended(self, reads: list[_Request]) -> None:
        self._release_device(reads)
        self._aio_reads_ended(reads)

    def _read_in_threads(self, reads: list[_Request]) -> None:
        file, aio = self._file, self._aio
        if not self._has_thread():
            self._repeat(reads)
        elif aio is not None and file.reads_nowait and aio.free >= len(reads):
            for read in reads:
                read.buffer = aio.take_buffer(read.length_bytes)
            submit = aio.prepare(reads, READ, file.fd, 0, self._aio_reads_ended)
            file.workers.start(Job(partial(submit, blocking=True)))
        else:
            for read in reads:
                file.workers.start(Job(partial(self._read, read), self._thread_reads_ended, read))

    def _aio_reads_ended(self, reads: list[_Request]) -> None:
        assert self._aio is not None
        results: list[tuple[_Request, _Result]] = []
        for read in reads:
            if read.result == read.length_bytes:
                results.append((read, read.buffer[0][: read.result].tobytes()))
            else:
                self._repeat([read])
            self._aio.return_buffer(read.buffer)
        self._complete(results)

    def _read(self, read: _Request) -> tuple[bytes, float]:
        data = bytearray(read.length_bytes)
        elapsed_s = self._file.read_all(read.offset_bytes, memoryview(data))
        return bytes(data), elapsed_s

    def _thread_reads_ended(self, jobs: list[Job]) -> None:
        results: list[tuple[_Request, _Result]] = []
        for job in jobs:
            if job.error is None:
                self._file.read_budget.threaded_call(job.result[1])
                results.append((job.context, job.result[0]))
            else:
                results.append((job.context, self._as_storage_error(job.error)))
        self._complete(results)

    # Direct writes

    def _start_direct_writes(self, writes: list[_Request]) -> None:
        file, aio = self._file, self._aio
        assert aio is not None
        if self._is_responsive() and aio.free >= len(writes) and file.can_write_inline():
            ended = self._inline_writes_ended
            file.write_budget.charge(
                aio.prepare(writes, WRITE, file.direct_fd, DSYNC | NOWAIT, ended)
            )
            self._poll_if_fast()
        else:
            self._start_direct_writes_in_thread(writes)

    def _start_direct_writes_in_thread(self, writes: list[_Request]) -> None:
        file, aio = self._file, self._aio
        assert aio is not None
        if aio.free >= len(writes) and file.has_full_length() and self._has_thread():
            submit = aio.prepare(writes, WRITE, file.direct_fd, DSYNC, self._direct_writes_ended)
            self._submit_direct_in_thread(submit)
        else:
            for write in writes:
                write.result = -errno.EAGAIN
            self._direct_writes_ended(writes)

    def _inline_writes_ended(self, writes: list[_Request]) -> None:
        """Handle writes with RWF_NOWAIT, which fail on cached pages, holes and contended locks."""
        would_block = -errno.EAGAIN, -errno.EOPNOTSUPP
        if blocked := [write for write in writes if write.result in would_block]:
            writes = [write for write in writes if write.result not in would_block]
            self._start_direct_writes_in_thread(blocked)
        self._direct_writes_ended(writes)

    def _direct_writes_ended(self, writes: list[_Request]) -> None:
        assert self._aio is not None
        file = self._file
        file.exclusion.direct_ended(writes)
        self._release_device(writes)
        results: list[tuple[_Request, _Result]] = []
        for write in writes:
            if write.result == write.length_bytes:
                results.append((write, None))
                self._aio.return_buffer(write.buffer)
                continue
            if write.result == -errno.EINVAL:  # the storage needs another alignment
                file.direct_alignment_bytes = 0
            elif write.result == -errno.EIO:  # possibly the only report of a failed sync
                file.durability.fail_from_now_on(OSError(errno.EIO, os.strerror(errno.EIO)))
            self._repeat([write])
        self._complete(results)

    # Buffered writes and group commit

    def _start_buffered_writes(self, writes: list[_Request]) -> None:
        file = self._file
        for write in writes:
            assert write.data is not None
            offset_bytes, data = write.offset_bytes, (write.data,)
            try:
                if write.durable and file.write_before_sync(offset_bytes, data):
                    self._sync_later(write)
                elif shares_folio(file.exclusion.direct, offset_bytes, write.length_bytes):
                    self._repeat([write])
                else:
                    call = partial(file.write_all, offset_bytes, data)
                    file.workers.start(Job(call, self._thread_writes_ended, write))
                    file.exclusion.buffered.add(write)
            except StorageError:
                self._repeat([write])

    def _thread_writes_ended(self, jobs: list[Job]) -> None:
        file = self._file
        results: list[tuple[_Request, _Result]] = []
        for job in jobs:
            write: _Request = job.context
            file.exclusion.buffered.remove(write)
            if job.error is not None:
                results.append((write, self._as_storage_error(job.error)))
                continue
            file.write_budget.threaded_call(job.result)
            if write.durable:
                self._sync_later(write)
            else:
                file.dirty_bytes += write.length_bytes
                results.append((write, None))
        self._complete(results)

    def _sync_later(self, write: _Request) -> None:
        self._unsynced.append(write)
        if not self._is_syncing:
            self._is_syncing = True
            self._run(self._commit_groups())

    async def _commit_groups(self) -> None:
        while group := self._unsynced:
            self._unsynced = []
            try:
                await self._file.flush()
            except Exception:  # possibly because of another write, so each is synced on its own
                self._repeat(group)
            else:
                self._complete([(write, None) for write in group])
        self._is_syncing = False

    async def sync(self) -> bool:
        """Sync the file's data without a thread. Returns False if the kernel cannot do that now.

        Raises OSError. If cancelled, it waits for the sync, whose error becomes the `__cause__`.
        """
        if self._aio is None or not self._aio.free:
            return False
        sync, ended = Operation(), asyncio.Event()
        sync.buffer, sync.offset_bytes, sync.length_bytes = _NO_BUFFER, 0, 0
        self._aio.prepare([sync], DATA_SYNC, self._file.fd, 0, lambda _: ended.set())()
        self._poll_if_fast()
        self._syncs.add(ended)
        cancelled: asyncio.CancelledError | None = None
        while not ended.is_set():
            try:
                await ended.wait()
            except asyncio.CancelledError as error:
                cancelled = error
        self._syncs.remove(ended)
        is_rejected = sync.result in (-errno.EINVAL, -errno.EAGAIN)  # EINVAL before Linux 4.18
        failure = OSError(-sync.result, os.strerror(-sync.result)) if sync.result else None
        if cancelled is not None:
            raise cancelled from (None if is_rejected else failure)
        if failure is not None and not is_rejected:
            raise failure
        return not is_rejected

    # Completion

    def _run(self, work: Coroutine[Any, Any, None]) -> None:
        task = self._loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def _repeat(self, requests: list[_Request]) -> None:
        for request in requests:
            self._run(self._run_as_coroutine(request))

    async def _run_as_coroutine(self, request: _Request) -> None:
        result: _Result = None
        try:
            if request.data is None:
                data = bytearray(request.length_bytes)
                await self._file.read(request.offset_bytes, memoryview(data))
                result = bytes(data)
            else:
                await self._file.write(
                    request.offset_bytes, (request.data,), durable=request.durable
                )
        except Exception as error:
            result = self._as_storage_error(error)
        self._complete([(request, result)])

    def _as_storage_error(self, error: BaseException) -> StorageError:
        if isinstance(error, StorageError):
            return error
        return StorageError(StorageFault.MEDIUM, f"{self._file.name}: {error!r}")

    def _complete(self, results: list[tuple[_Request, _Result]]) -> None:
        if not results:
            return
        file = self._file
        file.latency_s = max(monotonic() - results[0][0].started_s, file.latency_s / 2)
        self._depth = THREADS_PER_STORE if file.latency_s > SLOW_DISK_S else QUEUE_DEPTH
        batches: defaultdict[OnComplete, list[Completion]] = defaultdict(list)
        for request, result in results:
            del self._in_flight[request]
            batches[request.on_complete].append((request.token, result))
        if self._progress is not None:
            self._progress.set()
            self._progress = None
        for on_complete, completions in batches.items():
            try:
                on_complete(completions)
            except Exception as error:  # a bug in one connection must not stall the others
                message = "a completion callback failed"
                self._loop.call_exception_handler({"message": message, "exception": error})

    async def drain(self) -> None:
        """Wait for the requests that are in flight now, but not for later ones."""
        for request in list(self._in_flight):
            while request in self._in_flight:
                self._progress = self._progress or asyncio.Event()
                await self._progress.wait()

    async def close(self) -> None:
        """Wait for all requests and syncs, and release the AIO context."""
        await self.drain()
        for ended in list(self._syncs):
            await ended.wait()
        if self._aio is not None:
            self._aio.release()
            self._aio = None
