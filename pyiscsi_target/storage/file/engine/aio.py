"""Linux native asynchronous I/O (io_submit), with completions delivered to the event loop.

AIO is used instead of io_uring because Docker's default seccomp profile allows it, so containers
run the same code as everything else. It is asynchronous only for O_DIRECT and for syncs. Anything
else is carried out during the system call, so a thread must submit it. Even then, a whole batch
costs a single hand-off, and each completion reaches the event loop without the interpreter lock.

All files of an event loop share one context, because there may be thousands of files and the
system limits both descriptors and contexts (fs.aio-max-nr).
"""

import asyncio
import ctypes
import errno
import os
import sys
from array import array
from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import cache, partial
from struct import Struct
from typing import Any, ClassVar

from ....util.event_loop import running_reactor
from ....util.memory import page_aligned

READ, WRITE, DATA_SYNC = 0, 1, 3  # linux/aio_abi.h: IOCB_CMD_PREAD, _PWRITE, _FDSYNC
DSYNC, NOWAIT = 0x02, 0x08  # linux/fs.h: RWF_DSYNC, RWF_NOWAIT
CAPACITY = 1024  # operations in flight, for all files together
NO_BUFFER = memoryview(b""), 0
# A result that is not an errno. It means that the kernel does not support the operation.
REJECTED = -(1 << 16)

# struct iocb: tag, RWF flags, opcode, fd, address, length, offset, IOCB flags, eventfd
_IOCB = Struct("=Q4xIH2xIQQQ8xII")
_EVENT = Struct("=Q8xq8x")  # struct io_event: tag, result
_pack_iocb = _IOCB.pack_into
_IOCB_BYTES, _EVENT_BYTES, _POINTER_BYTES = _IOCB.size, _EVENT.size, 8
_SIGNAL_EVENTFD = 1  # IOCB_FLAG_RESFD
_IDLE_BUFFER_BYTES = 2 << 20  # the most idle memory to keep for each buffer size (a power of two)

# The system call numbers of io_setup, io_submit and io_getevents. The structures above are laid out
# for these little-endian, 64-bit architectures.
_SYSTEM_CALLS = {
    "x86_64": (206, 209, 208),
    "ppc64le": (227, 230, 229),
    **dict.fromkeys(("aarch64", "riscv64", "loongarch64"), (0, 2, 4)),
}

# Contexts are reused, because io_destroy blocks for tens of milliseconds.
_idle_contexts: list[int] = []
if sys.platform == "linux":
    os.register_at_fork(after_in_child=_idle_contexts.clear)


@cache
def _system_call(*, blocking: bool) -> Callable[..., int]:
    """Return the C function syscall(2), which releases the interpreter lock if `blocking`.

    Its `argtypes` are not set, because that would slow each call. Plain integer arguments must
    therefore fit into 31 bits.
    """
    return (ctypes.CDLL if blocking else ctypes.PyDLL)(None, use_errno=True).syscall


class _Iocbs:
    """Memory for `count` iocbs, and the array of pointers to them that io_submit takes."""

    __slots__ = ("memory", "pointers")

    def __init__(self, count: int) -> None:
        self.memory = array("B", bytes(count * _IOCB_BYTES))
        start, length = self.memory.buffer_info()
        self.pointers = array("Q", range(start, start + length, _IOCB_BYTES)).tobytes()


_FAILURES = {
    errno.EAGAIN: "the system has reached its limit, fs.aio-max-nr",
    errno.ENOSYS: "the kernel lacks it, or a seccomp filter denies it",
    errno.EPERM: "a seccomp filter denies it",
}


class Operation:
    """A range of a file, with page-aligned memory for its data."""

    __slots__ = ("buffer", "length_bytes", "offset_bytes", "opcode", "result")

    opcode: int
    offset_bytes: int
    length_bytes: int
    buffer: tuple[memoryview, int]
    """The memory and its address. The kernel owns it until the operation completes."""
    result: int
    """The number of bytes transferred, a negative errno, or `REJECTED`."""


type OnEnded[T: Operation] = Callable[[list[T]], None]


class AioContext:
    """The AIO context of one event loop. Get it with `acquire`.

    `free` is the number of operations that can still be submitted.
    """

    _by_loop: ClassVar[dict[asyncio.AbstractEventLoop, AioContext]] = {}
    last_failure: ClassVar[str] = ""  # the reason why `acquire` last returned None

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        is_supported = sys.platform == "linux" and sys.maxsize > (1 << 32)
        numbers = _SYSTEM_CALLS.get(os.uname().machine) if is_supported else None
        if numbers is None:
            raise OSError(errno.ENOTSUP, "it needs 64-bit Linux on a supported processor")
        setup, self._io_submit, get_events = numbers
        self._call = _system_call(blocking=False)
        if not _idle_contexts:
            created = ctypes.c_long()
            if self._call(setup, CAPACITY, ctypes.byref(created)):
                raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
            _idle_contexts.append(created.value)
        self._context = ctypes.c_long(_idle_contexts.pop())
        try:
            # Test both calls, because a seccomp filter may deny them although it allows io_setup.
            for number in (self._io_submit, get_events):
                if self._call(number, self._context, 0, 0, None, None):
                    raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
            self._eventfd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        except OSError:
            _idle_contexts.append(self._context.value)
            raise
        self._loop = loop
        self._users = 0
        self._in_flight: dict[int, tuple[Any, OnEnded[Any]]] = {}
        self._iocbs = _Iocbs(CAPACITY)  # reusable, because io_submit copies the iocbs
        events = ctypes.create_string_buffer(CAPACITY * _EVENT_BYTES)
        self._events = memoryview(events).cast("B")
        self._get_events = partial(self._call, get_events, self._context, 0, CAPACITY, events, None)
        self._idle_buffers: defaultdict[int, list[tuple[memoryview, int]]] = defaultdict(list)
        self.free = CAPACITY
        self._reactor = running_reactor()
        self._reactor.add_eventfd(self._eventfd, self._reap)

    @classmethod
    def acquire(cls) -> AioContext | None:
        """Return the context of the running event loop, or None if AIO is not available."""
        loop = asyncio.get_running_loop()
        if loop not in cls._by_loop:
            try:
                cls._by_loop[loop] = cls(loop)
            except OSError as error:
                cls.last_failure = _FAILURES.get(error.errno or 0) or str(error.strerror)
                return None
            except IndexError:
                cls.last_failure = "another event loop has taken the idle context"
                return None
        context = cls._by_loop[loop]
        context._users += 1
        return context

    def release(self) -> None:
        """Undo `acquire`. All operations of the caller must have completed."""
        self._users -= 1
        if not self._users:
            del self._by_loop[self._loop]
            self._reactor.remove_reader(self._eventfd)
            os.close(self._eventfd)
            if self.free == CAPACITY:
                _idle_contexts.append(self._context.value)

    def take_buffer(self, length_bytes: int) -> tuple[memoryview, int]:
        """Return page-aligned memory of at least this length, and its address."""
        if idle := self._idle_buffers[size_bytes := 1 << (length_bytes - 1 | 4095).bit_length()]:
            return idle.pop()
        memory = page_aligned(size_bytes)
        return memory, ctypes.addressof(ctypes.c_char.from_buffer(memory))

    def return_buffers(self, operations: Iterable[Operation]) -> None:
        """Keep the buffers of completed operations for reuse."""
        for operation in operations:
            idle = self._idle_buffers[size_bytes := len(operation.buffer[0])]
            if size_bytes and len(idle) * size_bytes < _IDLE_BUFFER_BYTES:
                idle.append(operation.buffer)

    def submit[T: Operation](
        self, operations: list[T], fd: int, flags: int, on_complete: OnEnded[T]
    ) -> None:
        """Submit operations that cannot block, with one system call.

        `on_complete` receives operations as they complete, including those that the kernel rejects.
        """
        iocbs = self._iocbs
        self._pack(iocbs, operations, fd, flags)
        accepted = self._call(self._io_submit, self._context, len(operations), iocbs.pointers)
        self._register(operations, on_complete)
        if accepted != len(operations):
            self._submit_from(self._call, iocbs, max(accepted, 0), len(operations))

    def prepare[T: Operation](
        self, operations: list[T], fd: int, flags: int, on_complete: OnEnded[T]
    ) -> Callable[[], None]:
        """Like `submit`, but return a function that submits the operations from a thread.

        The function must be called exactly once.
        """
        iocbs = _Iocbs(len(operations))
        self._pack(iocbs, operations, fd, flags)
        self._register(operations, on_complete)
        return partial(self._submit_from, _system_call(blocking=True), iocbs, 0, len(operations))

    def _register[T: Operation](self, operations: list[T], on_complete: OnEnded[T]) -> None:
        self.free -= len(operations)
        for operation in operations:
            self._in_flight[id(operation)] = operation, on_complete

    def _pack[T: Operation](self, iocbs: _Iocbs, operations: list[T], fd: int, flags: int) -> None:
        at = 0
        for operation in operations:
            _pack_iocb(
                iocbs.memory,
                at,
                id(operation),
                flags,
                operation.opcode,
                fd,
                operation.buffer[1],
                operation.length_bytes,
                operation.offset_bytes,
                _SIGNAL_EVENTFD,
                self._eventfd,
            )
            at += _IOCB_BYTES

    def _submit_from(self, call: Callable[..., int], iocbs: _Iocbs, done: int, count: int) -> None:
        while done < count:
            rest = iocbs.pointers[_POINTER_BYTES * done :]
            accepted = call(self._io_submit, self._context, count - done, rest)
            # The error belongs to the first remaining operation, so fail that one and continue.
            if accepted <= 0:
                tag = _IOCB.unpack_from(iocbs.memory, done * _IOCB_BYTES)[0]
                is_temporary = ctypes.get_errno() in (errno.EAGAIN, errno.ENOMEM)
                failure = tag, -errno.EAGAIN if is_temporary else REJECTED
                with suppress(RuntimeError):  # the event loop is closed
                    self._loop.call_soon_threadsafe(self._complete, [failure])
                accepted = 1
            done += accepted

    def _reap(self) -> None:
        if (count := self._get_events()) > 0:
            self._complete(_EVENT.iter_unpack(self._events[: count * _EVENT_BYTES]))

    def _complete(self, results: Iterable[tuple[int, int]]) -> None:
        """Pass each (tag, result) pair to the callback of the operation with that tag."""
        batches: dict[OnEnded[Any], list[Operation]] = {}
        for tag, result in results:
            operation, on_complete = self._in_flight.pop(tag)
            operation.result = result
            batches.setdefault(on_complete, []).append(operation)
        for on_complete, operations in batches.items():
            self.free += len(operations)
            on_complete(operations)


class LazyContext:
    """One file's reference to the `AioContext`, which is acquired on first use.

    It cannot be acquired earlier, because files are opened in a thread, without an event loop. A
    file may also never need it.
    """

    __slots__ = ("_context", "_is_wanted")

    def __init__(self, *, is_wanted: bool) -> None:
        self._is_wanted = is_wanted
        self._context: AioContext | None = None

    def get(self) -> AioContext | None:
        """Return the context of the running event loop, or None if the file does not use AIO."""
        if self._is_wanted:
            self._is_wanted, self._context = False, AioContext.acquire()
        return self._context

    def close(self) -> None:
        """Release the context. All operations of the file must have completed."""
        if self._context is not None:
            self._context.release()
        self._is_wanted, self._context = False, None
