"""Input and output of one open file: on the event loop if that cannot block, else in a thread.

Images of every format use this; nothing else reads or writes their data. `OSError` becomes
`StorageError` here.

Every operation of the hot path exists twice: `..._now` completes at once or does nothing, and a
coroutine uses a thread. Each file has its own threads, so a slow disk can only use up its own.

Reads on the event loop:
  memory          plain reads, which never block
  RWF_NOWAIT      from the page cache or not at all (Linux files and block devices)
  otherwise       plain reads while the file has been fast (`pace`)

Most file systems cannot write buffered data with RWF_NOWAIT. So writes on the event loop are plain
writes: to memory, and to a file while it has been fast and its file system is not frozen
(`freeze`).

Everything uses threads if calls need a lock (no `pread`), and on network file systems and FUSE,
which may hang.

Durable writes are written like all others, and then share a sync of the whole file (`durability`).
If that would take long, because much is cached, each write syncs only its own range.

Linux reports an error of writing back to one sync of each open file, perhaps to that of another
range. So syncs of ranges have an open file of their own, and all that run side by side fail
together. After a failure, each write is made again, alone, and fails if it does so twice.
"""

import asyncio
import errno
import os
import stat
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress

from ..base import BackingStore, Buffer, Extent, StorageError, StorageFault, WriteNow
from .allocation import PUNCH, RESERVE, ZERO, allocate_mode, room_to_grow
from .batcher import Batcher
from .blocking_budget import SLOW_S, BlockingBudget
from .calls import best_calls, open_again, takes_nowait
from .copy_range import copy_range
from .durability import Durability, sync_file
from .faults import storage_error
from .freeze import FreezeProbe, always, freeze_probe, is_remote, never
from .length import FileLength
from .range_extents import range_extents
from .workers import Workers

SLOW_DISK_S = 0.1  # for one call: then no call waits for a thread, and hosts take turns sooner
LITTLE_BYTES = 256 * 1024  # cached data whose write-back costs a durable write less than its sync
WRITTEN_BACK_S = 60.0  # after which the kernel has written data back by itself
_ZEROES = memoryview(bytes(64 * 1024))
_ZERO_WRITE_BYTES = 1024 * 1024  # a call

_Write = tuple[int, Sequence[Buffer]]  # with its offset


def remaining(data: Sequence[Buffer], written_bytes: int) -> list[Buffer]:
    """The buffers without their first `written_bytes`, and without empty ones."""
    left: list[Buffer] = []
    for buffer in data:
        length = len(buffer)
        if written_bytes >= length:
            written_bytes -= length
        elif written_bytes:
            left.append(memoryview(buffer)[written_bytes:])
            written_bytes = 0
        else:
            left.append(buffer)
    return left


class FileIo:
    """One open file or block device. Owns the descriptor.

    `name` is for messages. `memory`: the file is memory, so nothing blocks and nothing is durable.
    `anchors`: the result of `can_anchor`. `limit_bytes`: the file does not grow beyond this.
    """

    __slots__ = (
        "_aging_bytes",
        "_aging_since_s",
        "_allocation_unit_bytes",
        "_cached_bytes",
        "_calls",
        "_closed",
        "_copies",
        "_durability",
        "_durable_writes",
        "_fd",
        "_freeze_probe",
        "_length",
        "_limit_bytes",
        "_may_write",
        "_memory",
        "_own_fd",
        "_own_syncs",
        "_read_fd",
        "_read_pace",
        "_resized",
        "_syncs_in_kernel",
        "_took_s",
        "_workers",
        "_write_pace",
        "anchors",
        "name",
        "read_now",
        "read_only",
        "write_now",
    )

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
        read_pace: BlockingBudget | None = None,
        write_pace: BlockingBudget | None = None,
    ) -> None:
        self.name = name
        self.read_only = read_only
        self.anchors = anchors
        self._fd = fd
        self._read_fd = fd  # for `read_now`; -1 once all reads must use threads
        self._length = FileLength(fd, name)
        self._freeze_probe: FreezeProbe | None = None
        self._may_write = always
        self._closed = False
        self._resized = False
        self._copies = 0  # that run
        self._limit_bytes = limit_bytes
        self._memory = memory
        self._allocation_unit_bytes = allocation_unit_bytes
        self._calls = best_calls()
        self._read_pace = read_pace or BlockingBudget()
        self._write_pace = write_pace or BlockingBudget()
        self._syncs_in_kernel = False
        self._took_s = 0.0  # see `_note_time`
        self._workers = Workers(name)
        self._durability = Durability(self._sync_all, name)
        self._own_fd: int | None = None  # the same file, for syncs of ranges; see `open_again`
        self._own_syncs = Batcher(self._write_and_sync_all)
        self._durable_writes = 0  # in flight
        self._cached_bytes = 0  # written since the last sync, but not by durable writes
        self._aging_bytes, self._aging_since_s = 0, 0.0  # see `_much_is_cached`
        self._choose_now()

    def _choose_now(self) -> None:
        self.read_now = self._read_paced
        self.write_now = self._write_paced
        is_file = stat.S_ISREG(os.fstat(self._fd).st_mode)
        if not self._calls.thread_safe or (is_file and is_remote(self._fd)):
            self.read_now = self._read_never
            self.write_now = self._write_never
        elif self._memory:
            self.read_now = self._read_plainly
            self.write_now = self._write_plainly
        else:
            self._syncs_in_kernel = True
            if takes_nowait(self._fd):
                self.read_now = self._read_cached
            if is_file and not self.read_only:
                self.write_now = self._write_to_file
                self._freeze_probe = freeze_probe(self._fd)
                if self._freeze_probe is not None:
                    self._may_write = self._freeze_probe.may_write
        if self.read_only:
            self.write_now = self._write_never

    @property
    def room_for_calls(self) -> int:
        """As `BackingStore.room_for_calls`."""
        return 0 if self._took_s > SLOW_DISK_S else self._workers.room_for_calls

    @property
    def locked_fd(self) -> int | None:
        """As `BackingStore.locked_fd`."""
        return None if self.read_only or self._fd < 0 else self._fd

    def _note_time(self, elapsed_s: float) -> None:
        """Remember how long calls in threads take. After a slow one, a few fast ones must come."""
        self._took_s = max(elapsed_s, self._took_s / 2)

    # Reads

    def _read_cached(self, offset_bytes: int, into: memoryview) -> bool:
        try:
            return os.preadv(self._read_fd, (into,), offset_bytes, os.RWF_NOWAIT) == len(into)
        except OSError:  # mostly EAGAIN; the read in a thread reports other errors
            return False

    def _read_plainly(self, offset_bytes: int, into: memoryview) -> bool:
        try:
            return self._calls.read(self._read_fd, into, offset_bytes) == len(into)
        except OSError:
            return False

    def _read_paced(self, offset_bytes: int, into: memoryview) -> bool:
        pace = self._read_pace
        if pace.wary:
            return pace.carefully(self._read_plainly, offset_bytes, into)
        started_s = pace.clock()
        filled = self._read_plainly(offset_bytes, into)
        if pace.clock() - started_s > SLOW_S:
            pace.slow_call()
        return filled

    def _read_never(self, offset_bytes: int, into: memoryview) -> bool:
        return False

    async def read(self, offset_bytes: int, into: memoryview) -> None:
        """Fill all of `into` in a thread. Raises StorageError (SHORT at the end of the file)."""
        elapsed_s = await self._workers.run(self._read_all, offset_bytes, into)
        self._read_pace.threaded_call(elapsed_s)
        self._note_time(elapsed_s)

    def _read_all(self, offset_bytes: int, into: memoryview) -> float:
        started_s = time.monotonic()
        self._length.require(offset_bytes, offset_bytes + len(into))
        while into:
            try:
                count = self._calls.read(self._fd, into, offset_bytes)
            except OSError as error:
                raise storage_error(error, "read", self.name, offset_bytes) from error
            if not count:
                self._require_uncut(offset_bytes, offset_bytes + len(into))
                raise StorageError(
                    StorageFault.SHORT, f"{self.name}: ends at byte {offset_bytes}", offset_bytes
                )
            offset_bytes += count
            into = into[count:]
        return time.monotonic() - started_s

    # Writes

    def _write_to_file(self, offset_bytes: int, data: Sequence[Buffer]) -> bool:
        try:
            whole = os.lseek(self._fd, 0, os.SEEK_END) >= self._length.least_bytes
        except OSError:
            whole = False
        return whole and self._write_paced(offset_bytes, data)  # else the write in a thread fails

    def _write_paced(self, offset_bytes: int, data: Sequence[Buffer]) -> bool:
        pace = self._write_pace
        if pace.wary:
            return pace.carefully(self._write_plainly, offset_bytes, data)
        started_s = pace.clock()
        try:
            return self._write_plainly(offset_bytes, data)
        finally:  # a write that fails may be slow, too
            if pace.clock() - started_s > SLOW_S:
                pace.slow_call()

    def _write_plainly(self, offset_bytes: int, data: Sequence[Buffer]) -> bool:
        try:
            if not self._may_write():  # asked last: a freeze can begin at any time
                return False
            count = self._calls.write(self._fd, data, offset_bytes)
        except OSError as error:
            raise storage_error(error, "write", self.name, offset_bytes) from error
        self._cached_bytes += count
        if count != (len(data[0]) if len(data) == 1 else sum(map(len, data))):
            self._write_all(offset_bytes + count, remaining(data, count))
        return True

    def _write_never(self, offset_bytes: int, data: Sequence[Buffer]) -> bool:
        return False

    async def write(
        self, offset_bytes: int, data: Sequence[Buffer], *, durable: bool = False
    ) -> None:
        """Write the buffers in a thread; `durable`: return when they are on the medium."""
        self._require_writable()
        if durable and not self._memory:
            self._durable_writes += 1
            try:
                await self._write_durably(offset_bytes, data)
            finally:
                self._durable_writes -= 1
            return
        # A freeze says nothing of how fast the disk is. A slow one is not asked, for that may wait.
        counts = self._write_pace.is_paused or self._may_write()
        elapsed_s = await self._workers.run(self._write_all, offset_bytes, remaining(data, 0))
        self._cached_bytes += sum(map(len, data))
        self._note_time(elapsed_s)
        if counts:
            self._write_pace.threaded_call(elapsed_s)

    async def _write_durably(self, offset_bytes: int, data: Sequence[Buffer]) -> None:
        with suppress(StorageError):  # perhaps the error of another write
            if self._calls.durable_writes and self._much_is_cached() and await self._open_again():
                await self._own_syncs.join((offset_bytes, data))
                return
            if not self._durability.has_failed:
                if not self._uncounted(self.write_now, offset_bytes, data):
                    await self._workers.run(self._write_all, offset_bytes, remaining(data, 0))
                await self._durability.flush()
                return
        await self._open_again()
        await self._own_syncs.join((offset_bytes, data), alone=True)

    def _much_is_cached(self) -> bool:
        """Whether a sync of the whole file may have to write back much, for those who share it."""
        if self._cached_bytes <= LITTLE_BYTES * max(self._durable_writes, 1):
            return False
        now_s = time.monotonic()
        if self._cached_bytes != self._aging_bytes:
            self._aging_bytes, self._aging_since_s = self._cached_bytes, now_s
        elif now_s - self._aging_since_s > WRITTEN_BACK_S:
            self._cached_bytes = 0
        return self._cached_bytes > 0

    def before_flush(self, write_now: WriteNow, offset_bytes: int, data: Sequence[Buffer]) -> bool:
        """As `ImageFile.before_flush`."""
        syncs_ranges = self._calls.durable_writes and self._much_is_cached()
        if syncs_ranges or self._durability.has_failed:
            return False
        return self._uncounted(write_now, offset_bytes, data)

    def _uncounted(self, write_now: WriteNow, offset_bytes: int, data: Sequence[Buffer]) -> bool:
        """Write data that is synced next, so that it does not count as cached."""
        cached_bytes = self._cached_bytes
        written = write_now(offset_bytes, data)
        self._cached_bytes = cached_bytes
        return written

    async def _open_again(self) -> bool:
        """Open the file once more, for syncs of ranges. False if that is not possible."""
        if self._own_fd is None:
            fd = await self._workers.run(open_again, self._fd)
            if self._own_fd is None:
                self._own_fd = fd
            elif fd >= 0:
                os.close(fd)
        return self._own_fd >= 0

    async def _write_and_sync_all(self, writes: list[_Write]) -> None:
        """Write, and sync only that. If one fails, all do."""
        if len(writes) == 1:
            had_failed = self._durability.has_failed
            try:
                await self._write_and_sync(*writes[0])
            except StorageError:
                if not had_failed:
                    raise
                # Perhaps the error of an older write, which is told only once.
                await self._write_and_sync(*writes[0])
            return
        syncs = (self._write_and_sync(*write) for write in writes)
        for end in await asyncio.gather(*syncs, return_exceptions=True):
            if end is not None:
                raise end

    async def _write_and_sync(self, offset_bytes: int, data: Sequence[Buffer]) -> None:
        fd = self._own_fd if self._own_fd is not None and self._own_fd >= 0 else self._fd
        left = remaining(data, 0)
        try:
            if (
                self._syncs_in_kernel
                and self._workers.can_sync()
                and self._uncounted(self.write_now, offset_bytes, data)
                and await self._workers.sync(fd, offset_bytes, sum(map(len, data)))
            ):
                return
            elapsed_s = await self._workers.run(self._write_all_durably, fd, offset_bytes, left)
            self._note_time(elapsed_s)
        except OSError as error:
            self._durability.fail_from_now_on(error)
            raise storage_error(error, "write", self.name, offset_bytes) from error
        except StorageError as error:
            # If the write works now, it was the sync that failed, perhaps for an older write.
            await self._workers.run(self._write_all, offset_bytes, left)
            if isinstance(error.__cause__, OSError):
                self._durability.fail_from_now_on(error.__cause__)
            raise

    def _write_all(
        self, offset_bytes: int, data: Sequence[Buffer], *, durable_fd: int | None = None
    ) -> float:
        started_s = time.monotonic()
        end_bytes = offset_bytes + sum(map(len, data))
        self._require_uncut(offset_bytes, end_bytes)
        write, fd = self._calls.write, self._fd
        if durable_fd is not None:
            write, fd = self._calls.write_durably, durable_fd
        while data:
            try:
                count = write(fd, data, offset_bytes)
                if not count:
                    raise OSError(errno.EIO, "nothing was written")
            except OSError as error:
                raise storage_error(error, "write", self.name, offset_bytes) from error
            offset_bytes += count
            data = remaining(data, count)
        self._length.grow(end_bytes)
        return time.monotonic() - started_s

    def _write_all_durably(self, fd: int, offset_bytes: int, data: Sequence[Buffer]) -> float:
        elapsed_s = self._write_all(offset_bytes, data, durable_fd=fd)
        if not self._calls.durable_writes:
            started_s = time.monotonic()
            try:
                sync_file(fd)
            except OSError as error:
                raise storage_error(error, "write", self.name, offset_bytes) from error
            elapsed_s += time.monotonic() - started_s
        return elapsed_s

    def _require_writable(self) -> None:
        if self.read_only:
            raise StorageError(StorageFault.READ_ONLY, f"{self.name}: opened read-only")

    def _require_uncut(self, start_bytes: int, end_bytes: int) -> None:
        """Raise StorageError (SHORT) if a part of the range was cut off."""
        try:
            if self._is_cut():
                self._length.require(start_bytes, end_bytes)
        except OSError as error:
            raise storage_error(error, "find size", self.name) from error

    def _is_cut(self) -> bool:
        if not self._length.is_cut(self._fd):
            return False
        self._read_fd, self._may_write = -1, never  # from now on threads check each range
        return True

    # Durability

    async def flush(self) -> None:
        """Return when every write that has completed is on the medium. Raises StorageError."""
        if not (self._memory or self.read_only):
            await self._durability.flush()

    async def _sync_all(self) -> None:
        """As `_sync`, but in the kernel if it can do that, else in a thread."""
        cached_bytes = self._cached_bytes
        simple = self._syncs_in_kernel and not (self._resized or self._is_cut())
        if not (simple and await self._workers.sync(self._fd)):
            await self._workers.run(self._sync)
        self._cached_bytes = max(0, self._cached_bytes - cached_bytes)

    def _sync(self) -> None:
        if self._is_cut():
            raise OSError(errno.EIO, "cut short")
        if not self._resized:
            sync_file(self._fd)
            return
        # A new size is metadata, which fdatasync may leave out.
        self._resized = False
        try:
            sync_file(self._fd, whole=True)
        except OSError:
            self._resized = True
            raise

    # Size

    @property
    def size_bytes(self) -> int:
        """The length of the file or block device now. Raises StorageError."""
        try:
            status = os.fstat(self._fd)
            if stat.S_ISREG(status.st_mode):
                return status.st_size
            return os.lseek(self._fd, 0, os.SEEK_END)
        except OSError as error:
            raise storage_error(error, "find size", self.name) from error

    async def set_size(self, size_bytes: int) -> None:
        """Grow the file (with a hole) or shrink it, in a thread. Raises StorageError."""
        await self._workers.run(self.set_size_blocking, size_bytes)

    async def available_bytes(self) -> int | None:
        """How much the file can still grow; None for memory and devices."""
        if self._memory or self._allocation_unit_bytes > 1:
            return None
        return await self._workers.run(self._available_bytes)

    def _available_bytes(self) -> int | None:
        try:
            return room_to_grow(self._fd, self._limit_bytes)
        except OSError as error:
            raise storage_error(error, "ask for space", self.name) from error

    # Blocking calls, for opening, creating and checking images

    def read_blocking(self, offset_bytes: int, length_bytes: int) -> bytes:
        """The bytes of the range. Raises StorageError (SHORT at the end of the file)."""
        data = bytearray(length_bytes)
        self._read_all(offset_bytes, memoryview(data))
        return bytes(data)

    def write_blocking(self, offset_bytes: int, data: Buffer) -> None:
        """Write the buffer. Raises StorageError."""
        self._require_writable()
        self._write_all(offset_bytes, remaining((data,), 0))

    def flush_blocking(self) -> None:
        """Put everything written on the medium. Raises StorageError."""
        if self._memory or self.read_only:
            return
        try:
            self._sync()
        except OSError as error:
            raise self._durability.fail_from_now_on(error) from error

    def set_size_blocking(self, size_bytes: int) -> None:
        """Grow the file (with a hole) or shrink it. Raises StorageError."""
        self._require_writable()
        limit_bytes = self._limit_bytes
        if limit_bytes is not None and size_bytes > max(limit_bytes, self.size_bytes):
            message = f"{self.name}: may not grow beyond its limit of {limit_bytes} bytes"
            raise StorageError(StorageFault.OUT_OF_SPACE, message, size_bytes)
        least_bytes = self._length.least_bytes
        self._require_uncut(0, least_bytes)
        self._length.least_bytes = min(least_bytes, size_bytes)
        try:
            os.ftruncate(self._fd, size_bytes)
            least_bytes = size_bytes
        except OverflowError:  # more than an offset can hold
            error = OSError(errno.EFBIG, os.strerror(errno.EFBIG))
            raise storage_error(error, "resize", self.name) from None
        except OSError as error:
            if stat.S_ISBLK(os.fstat(self._fd).st_mode):
                message = f"the device has {self.size_bytes} bytes; first change its own size"
                raise StorageError(StorageFault.INVALID, f"{self.name}: {message}") from error
            raise storage_error(error, "resize", self.name, size_bytes) from error
        finally:
            self._length.least_bytes = least_bytes
        self._resized = True

    def zero_blocking(self, offset_bytes: int, length_bytes: int) -> None:
        """Make the range read as zeroes and keep its space. Raises StorageError."""
        self._require_writable()
        if length_bytes:
            self._zero_range(ZERO, offset_bytes, length_bytes)

    def close_blocking(self) -> None:
        """Close without a flush: after an error, or if nothing was written. Idempotent."""
        if not self._closed:
            self._closed = True
            self._release()

    def _release(self) -> None:
        """Close the file, which unlocks it. Idempotent."""
        fd, self._fd, self._read_fd, self._may_write = self._fd, -1, -1, never
        if fd < 0:
            return
        if self._freeze_probe is not None:
            self._freeze_probe.close()
        if self._own_fd is not None and self._own_fd >= 0:
            os.close(self._own_fd)
        self._own_fd = -1
        os.close(fd)

    # Allocation

    async def punch(self, offset_bytes: int, length_bytes: int) -> None:
        """Make the range read as zeroes and free its space if that is possible."""
        await self._zero(PUNCH, offset_bytes, length_bytes)

    async def zero(self, offset_bytes: int, length_bytes: int) -> None:
        """Make the range read as zeroes and keep its space."""
        await self._zero(ZERO, offset_bytes, length_bytes)

    async def _zero(self, mode: int, offset_bytes: int, length_bytes: int) -> None:
        self._require_writable()
        if length_bytes:
            cached = await self._workers.run(self._zero_range, mode, offset_bytes, length_bytes)
            self._cached_bytes += cached

    def _zero_range(self, mode: int, offset_bytes: int, length_bytes: int) -> int:
        """`fallocate` for whole allocation units, and written zeroes for the rest: so many bytes.

        A file's unit is one byte, because the kernel zeroes the partial blocks of a hole itself.
        Block devices only accept whole logical blocks.
        """
        unit = self._allocation_unit_bytes
        end = offset_bytes + length_bytes
        inner_start, inner_end = -(-offset_bytes // unit) * unit, end // unit * unit
        if inner_start >= inner_end or not self._allocate(mode, inner_start, inner_end):
            self._write_zeroes(offset_bytes, end)
            return length_bytes
        self._write_zeroes(offset_bytes, inner_start)
        self._write_zeroes(inner_end, end)
        return inner_start - offset_bytes + end - inner_end

    def _allocate(self, mode: int, start_bytes: int, end_bytes: int) -> bool:
        self._require_uncut(start_bytes, end_bytes)
        try:
            return allocate_mode(self._fd, mode, start_bytes, end_bytes - start_bytes)
        except OSError as error:
            raise storage_error(error, "allocate", self.name, start_bytes) from error

    def _write_zeroes(self, start_bytes: int, end_bytes: int) -> None:
        while start_bytes < end_bytes:
            length = min(end_bytes - start_bytes, _ZERO_WRITE_BYTES)
            whole, rest = divmod(length, len(_ZEROES))
            self._write_all(start_bytes, remaining([_ZEROES] * whole + [_ZEROES[:rest]], 0))
            start_bytes += length

    async def reserve(self, offset_bytes: int, length_bytes: int) -> None:
        """Allocate space for all of the range, without changing its content. Needs `anchors`."""
        self._require_writable()
        end = offset_bytes + length_bytes
        await self._workers.run(self._allocate, RESERVE, offset_bytes, end)

    async def extents(self, ranges: Sequence[tuple[int, int]], limit: int) -> list[Extent]:
        """The first `limit` extents of the ranges (start, end); what is unknown is mapped."""
        return await self._workers.run(self._find_extents, ranges, limit)

    def _find_extents(self, ranges: Sequence[tuple[int, int]], limit: int) -> list[Extent]:
        size_bytes = self.size_bytes if self._calls.thread_safe else 0
        place = self._fd, self.name, size_bytes
        return range_extents(*place, ranges, limit, anchors=self.anchors)

    # Copies

    @contextmanager
    def _copied(self) -> Iterator[None]:
        """Write in threads meanwhile, because the kernel locks files that share their blocks."""
        self._copies += 1
        self._may_write = never
        try:
            yield
        finally:
            self._copies -= 1
            if not self._copies and self._read_fd >= 0:
                probe = self._freeze_probe
                self._may_write = always if probe is None else probe.may_write

    async def send(
        self, offset_bytes: int, length_bytes: int, target: BackingStore, at_bytes: int
    ) -> int:
        """Let a disk `receive` a range of the file. Returns how many bytes it has copied."""
        self._require_uncut(offset_bytes, offset_bytes + length_bytes)
        try:
            fd = os.dup(self._fd)  # if this file is closed meanwhile, no other gets its number
        except OSError:
            return 0
        try:
            with self._copied():
                return await target.receive(fd, offset_bytes, at_bytes, length_bytes)
        finally:
            os.close(fd)

    async def receive(self, fd: int, from_bytes: int, offset_bytes: int, length_bytes: int) -> int:
        """As `BackingStore.receive`."""
        self._require_writable()
        self._require_uncut(offset_bytes, offset_bytes + length_bytes)
        place = from_bytes, offset_bytes, length_bytes
        with self._copied():
            copied = await self._workers.run(copy_range, fd, self._fd, *place)
        self._length.grow(offset_bytes + copied)
        self._cached_bytes += copied
        return copied

    async def prefetch(self, offset_bytes: int, length_bytes: int) -> None:
        """Ask the kernel to read the range into its cache, if it can."""
        if hasattr(os, "posix_fadvise") and not self._memory:
            await self._workers.run(self._advise, offset_bytes, length_bytes)

    def _advise(self, offset_bytes: int, length_bytes: int) -> None:
        try:
            os.posix_fadvise(self._fd, offset_bytes, length_bytes, os.POSIX_FADV_WILLNEED)
        except OSError as error:
            raise storage_error(error, "prefetch", self.name, offset_bytes) from error

    async def close(self) -> None:
        """Wait for running calls, flush, unlock and close. Idempotent. Raises StorageError."""
        if self._closed:
            return
        self._closed = True
        try:
            await self.flush()
        finally:
            try:
                await self._workers.close(self._release)  # waits while the file system is frozen
            finally:
                self._release()
