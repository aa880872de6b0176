"""The submitted reads and writes of one file, which complete through callbacks, not tasks.

  request                     route
  cache miss                  `buffered_reads`, or `direct_io` while the cache is of little use
  durable write               `direct_io`, or group commit: a buffered write, then a shared sync
  write that would block      one blocking call in a thread

`page_cache` decides which requests go direct. The first request of an idle file starts immediately,
and others in batches, at the latest when the event loop has read from all ready connections.

A request that fails or completes short is repeated with the file's coroutines, which determine the
error to report. It stays in flight meanwhile, so that the caller keeps its range locked.
"""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from time import monotonic

from ....util.event_loop import running_reactor
from ...base import THREADS_PER_STORE, Buffer, Completion, OnComplete, StorageError
from ..workers import Job
from .aio import DATA_SYNC, READ, WRITE, AioContext, Operation
from .buffered_reads import BufferedReads
from .device_queue import SPLIT_BYTES
from .direct_io import DirectIo
from .page_cache import shares_folio
from .request import QueuedFile, Request, as_storage_error

QUEUE_DEPTH = 128
SLOW_DISK_S = 0.1  # above this latency, a disk gets only as many requests as it has threads
MAX_BATCH = 8  # with larger batches, the device idles while the rest of the commands are parsed

_NO_BUFFER = memoryview(b""), 0


class RequestQueue:
    """The submitted requests of `file`. It must be created on the event loop."""

    def __init__(self, file: QueuedFile) -> None:
        self._file = file
        self._loop = asyncio.get_running_loop()
        self._reactor = running_reactor()
        self._aio = aio = AioContext.acquire() if file.uses_aio else None
        self._direct_io = DirectIo(file, aio, self._complete, self._repeat) if aio else None
        self._buffered_reads = BufferedReads(file, aio, self._complete, self._repeat)
        self._in_flight: dict[Request, None] = {}  # oldest first
        self._depth = QUEUE_DEPTH
        self._is_scheduled = False
        self._direct: list[Request] = []  # these three lists wait for `_start`
        self._reads: list[Request] = []
        self._buffered_writes: list[Request] = []
        self._unsynced: list[Request] = []  # written, and waiting for the next shared sync
        self._syncing: list[Request] = []
        self._sync_latency_s = 0.0  # of the last one
        self._tasks: set[asyncio.Task[None]] = set()
        self._progress: asyncio.Event | None = None

    def submit_read(
        self, offset_bytes: int, length_bytes: int, on_complete: OnComplete, token: object
    ) -> bool:
        """See `BackingStore.submit_read`."""
        if (depth := len(self._in_flight)) >= self._depth:
            return False
        file, read = self._file, Request()
        read.opcode, read.offset_bytes, read.length_bytes = READ, offset_bytes, length_bytes
        read.data, read.on_complete, read.token = None, on_complete, token
        alignment, aio, waiting = file.direct_alignment_bytes, self._aio, self._reads
        if not (alignment and aio) or (offset_bytes | length_bytes) % alignment:
            file.cache.count_miss(0)
        elif not file.cache.bypasses:
            file.cache.count_miss(depth)
        else:
            read.buffer = aio.take_buffer(length_bytes)
            waiting = self._direct
        self._enqueue(waiting, read)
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
        file, depth = self._file, len(self._in_flight)
        if depth >= self._depth or (durable and file.durability.failure is not None):
            return False
        source = data[0] if len(data) == 1 else b"".join(data)
        length_bytes, write = len(source), Request()
        write.opcode, write.offset_bytes, write.length_bytes = WRITE, offset_bytes, length_bytes
        write.on_complete, write.token, write.outcome = on_complete, token, None
        write.durable = durable
        alignment, exclusion, aio = file.direct_alignment_bytes, file.exclusion, self._aio
        if (
            durable
            and alignment
            and aio is not None
            and not (offset_bytes | length_bytes) % alignment
            and offset_bytes + length_bytes <= file.length.minimum_size_bytes
            and not (
                exclusion.buffered and shares_folio(exclusion.buffered, offset_bytes, length_bytes)
            )
            and not (file.cache.keeps_writes and file.can_share_sync(depth))
        ):
            write.buffer = aio.take_buffer(length_bytes)
            write.data = copy = write.buffer[0][:length_bytes]
            copy[:] = source
            exclusion.direct.add(write)
            self._enqueue(self._direct, write)
        elif durable and not file.can_share_sync(depth):
            return False
        else:
            write.data = bytes(source)
            self._enqueue(self._buffered_writes, write)
        if durable:
            file.cache.count_durable_write()
        return True

    def _enqueue(self, waiting: list[Request], request: Request) -> None:
        request.started_s = monotonic()
        is_idle = not self._in_flight
        if is_idle and waiting is self._direct:  # a log waits for this, so the accounting follows
            assert self._direct_io is not None
            self._direct_io.start([request], None)
        else:
            waiting.append(request)
        request.load = 1 + request.length_bytes // SPLIT_BYTES
        self._file.device.room -= request.load
        self._in_flight[request] = None
        if is_idle or len(waiting) == MAX_BATCH:
            self._start_waiting()
        elif not self._is_scheduled:
            self._is_scheduled = True
            self._reactor.defer(self._start)

    def _start(self) -> None:
        self._is_scheduled = False
        self._start_waiting()

    def _start_waiting(self) -> None:
        if requests := self._direct:
            assert self._direct_io is not None
            self._direct = []
            self._direct_io.start(requests, next(iter(self._in_flight)))
        if writes := self._buffered_writes:
            self._buffered_writes = []
            self._start_buffered_writes(writes)
        if reads := self._reads:
            self._reads = []
            self._buffered_reads.start(reads)

    # Buffered writes and group commit

    def _start_buffered_writes(self, writes: list[Request]) -> None:
        file = self._file
        for write in writes:
            assert write.data is not None
            offset_bytes, data = write.offset_bytes, (write.data,)
            try:
                if write.durable and file.write_before_sync(offset_bytes, data):
                    self._unsynced.append(write)
                elif shares_folio(file.exclusion.direct, offset_bytes, write.length_bytes):
                    self._repeat([write])
                else:
                    call = partial(file.write_all, offset_bytes, data)
                    file.workers.start(Job(call, self._thread_writes_ended, write))
                    file.exclusion.buffered.add(write)
            except StorageError:
                self._repeat([write])
        self._commit_group()

    def _thread_writes_ended(self, jobs: list[Job]) -> None:
        file = self._file
        done: list[Request] = []
        for job in jobs:
            write: Request = job.context
            file.exclusion.buffered.remove(write)
            if job.error is not None:
                write.outcome = as_storage_error(file, job.error)
                done.append(write)
                continue
            file.write_budget.threaded_call(job.result)
            if write.durable:
                self._unsynced.append(write)
            else:
                file.dirty_bytes += write.length_bytes
                done.append(write)
        self._commit_group()
        self._complete(done)

    def _commit_group(self) -> None:
        if self._unsynced and not self._syncing:
            self._syncing, self._unsynced = self._unsynced, []
            self._file.durability.request_flush(self._group_committed)

    def _group_committed(self, error: BaseException | None) -> None:
        group, self._syncing = self._syncing, []
        self._commit_group()
        if error is None:
            self._complete(group)
        else:  # possibly because of another write, so each is synced on its own
            self._repeat(group)
        if self._syncing:  # the responses have restarted the polling
            self._reactor.expect_worker(self._sync_latency_s)

    def submit_sync(self, on_result: Callable[[int], None]) -> bool:
        """Sync the file's data without a thread. Return False if that is not possible now.

        `on_result` receives 0 or an errno. The queue must not be closed before that.
        """
        if self._aio is None or not self._aio.free:
            return False
        sync = Operation()
        sync.opcode, sync.buffer, sync.offset_bytes, sync.length_bytes = DATA_SYNC, _NO_BUFFER, 0, 0
        started_s = monotonic()

        def ended(_: list[Operation]) -> None:
            self._sync_latency_s = monotonic() - started_s
            on_result(-sync.result)

        self._aio.submit([sync], self._file.fd, 0, ended)
        self._reactor.expect_worker(self._sync_latency_s)
        return True

    # Completion

    def _repeat(self, requests: list[Request]) -> None:
        for request in requests:
            task = self._loop.create_task(self._run_as_coroutine(request))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _run_as_coroutine(self, request: Request) -> None:
        try:
            if request.data is None:
                data = bytearray(request.length_bytes)
                await self._file.read(request.offset_bytes, memoryview(data))
                request.outcome = bytes(data)
            else:
                await self._file.write(
                    request.offset_bytes, (request.data,), durable=request.durable
                )
        except Exception as error:
            request.outcome = as_storage_error(self._file, error)
        self._complete([request])

    def _complete(self, requests: list[Request]) -> None:
        if not requests:
            return
        file = self._file
        batches: dict[OnComplete, list[Completion]] = {}
        for request in requests:
            del self._in_flight[request]
            file.device.room += request.load
            batches.setdefault(request.on_complete, []).append((request.token, request.outcome))
        for on_complete, completions in batches.items():
            try:
                on_complete(completions)
            except Exception as error:  # a bug in one connection must not stall the others
                message = "a completion callback failed"
                self._loop.call_exception_handler({"message": message, "exception": error})
        file.latency_s = max(monotonic() - requests[0].started_s, file.latency_s / 2)
        self._depth = THREADS_PER_STORE if file.latency_s > SLOW_DISK_S else QUEUE_DEPTH
        if self._progress is not None:
            self._progress.set()
            self._progress = None

    async def drain(self) -> None:
        """Wait for the requests that are in flight now, but not for later ones."""
        for request in list(self._in_flight):
            while request in self._in_flight:
                self._progress = self._progress or asyncio.Event()
                await self._progress.wait()

    def close(self) -> None:
        """Release the AIO context. No request or sync may be in flight."""
        if self._aio is not None:
            self._aio.release()
            self._aio = None
