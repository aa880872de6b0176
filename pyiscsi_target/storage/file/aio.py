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
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache, partial
from typing import Any, ClassVar, TypeVar

from ...util.memory import page_aligned

READ, WRITE, DATA_SYNC = 0, 1, 3  # linux/aio_abi.h: IOCB_CMD_PREAD, _PWRITE, _FDSYNC
DSYNC, NOWAIT = 0x02, 0x08  # linux/fs.h: RWF_DSYNC, RWF_NOWAIT
CAPACITY = 1024  # operations in flight, for all files together

_IOCB_WORDS, _EVENT_WORDS = 8, 4  # 64-bit words in struct iocb and struct io_event
_SIGNAL_EVENTFD = 1  # IOCB_FLAG_RESFD
_IDLE_BUFFER_BYTES = 4 << 20

# The numbers of io_setup, io_submit and io_getevents. The structures above are laid out for these
# little-endian, 64-bit architectures.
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
    """Return syscall(2) for five arguments. It releases the interpreter lock if `blocking`."""
    function = (ctypes.CDLL if blocking else ctypes.PyDLL)(None, use_errno=True).syscall
    function.argtypes, function.restype = (ctypes.c_long,) * 6, ctypes.c_long
    return function


class Operation:
    """A range of a file, with page-aligned memory for its data."""

    __slots__ = ("buffer", "length_bytes", "offset_bytes", "result")

    offset_bytes: int
    length_bytes: int
    buffer: tuple[memoryview, int]
    """The memory and its address. The kernel owns it until the operation completes."""
    result: int
    """The number of bytes transferred, or a negative errno."""


T = TypeVar("T", bound=Operation)


class AioContext:
    """The AIO context of one event loop. Get it with `acquire`.

    `free` is the number of operations that can still be submitted. `device_load` is the number of
    block layer requests that the context's users have in flight, by device number.
    """

    _by_loop: ClassVar[dict[asyncio.AbstractEventLoop, "AioContext"]] = {}

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        is_supported = sys.platform == "linux" and sys.maxsize > 1 << 32
        numbers = _SYSTEM_CALLS.get(os.uname().machine) if is_supported else None
        if numbers is None:
            raise OSError(errno.ENOSYS, "Linux AIO is not available")
        setup, self._io_submit, self._io_getevents = numbers
        self._call = _system_call(blocking=False)
        if not _idle_contexts:
            created = ctypes.c_long()
            if self._call(setup, CAPACITY, ctypes.addressof(created), 0, 0, 0):
                raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
            _idle_contexts.append(created.value)
        self._eventfd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._id = _idle_contexts.pop()
        self._loop = loop
        self._users = 0
        self._last_tag = 0
        self._in_flight: dict[int, tuple[Any, Callable[[list[Any]], None]]] = {}
        self._events = array("q", bytes(8 * _EVENT_WORDS * CAPACITY))
        self._idle_buffers: defaultdict[int, list[tuple[memoryview, int]]] = defaultdict(list)
        self._idle_bytes = 0
        self.free = CAPACITY
        self.device_load: defaultdict[int, int] = defaultdict(int)
        loop.add_reader(self._eventfd, self._reap)

    @classmethod
    def acquire(cls) -> "AioContext | None":
        """Return the context of the running event loop, or None if AIO is not available."""
        loop = asyncio.get_running_loop()
        if loop not in cls._by_loop:
            try:
                cls._by_loop[loop] = cls(loop)
            except (OSError, IndexError):  # IndexError: another thread took the idle context
                return None
        context = cls._by_loop[loop]
        context._users += 1
        return context

    def release(self) -> None:
        """Undo `acquire`. All operations of the caller must have completed."""
        self._users -= 1
        if not self._users:
            del self._by_loop[self._loop]
            self._loop.remove_reader(self._eventfd)
            os.close(self._eventfd)
            if self.free == CAPACITY:
                _idle_contexts.append(self._id)

    def take_buffer(self, length_bytes: int) -> tuple[memoryview, int]:
        """Return page-aligned memory of at least this length, and its address."""
        size_bytes = 1 << (length_bytes - 1 | 4095).bit_length()
        if idle := self._idle_buffers[size_bytes]:
            self._idle_bytes -= size_bytes
            return idle.pop()
        if self._idle_bytes >= _IDLE_BUFFER_BYTES:  # the pool is full of other sizes
            self._idle_buffers.clear()
            self._idle_bytes = 0
        memory = page_aligned(size_bytes)
        return memory, ctypes.addressof(ctypes.c_char.from_buffer(memory))

    def return_buffer(self, buffer: tuple[memoryview, int]) -> None:
        """Keep a buffer from `take_buffer` for reuse."""
        if self._idle_bytes < _IDLE_BUFFER_BYTES:
            self._idle_bytes += (size_bytes := len(buffer[0]))
            self._idle_buffers[size_bytes].append(buffer)

    def prepare(
        self,
        operations: Sequence[T],
        opcode: int,
        fd: int,
        flags: int,
        on_complete: Callable[[list[T]], None],
    ) -> Callable[..., None]:
        """Return a function that submits the operations; the caller must call it exactly once.

        Call it in a thread with `blocking=True`, or on the event loop without arguments.
        `on_complete` receives operations as they complete, including those that the kernel rejects.
        """
        command, signal = opcode | fd << 32, _SIGNAL_EVENTFD | self._eventfd << 32
        words: list[int] = []
        tag, flags = self._last_tag, flags << 32
        for operation in operations:
            tag += 1
            self._in_flight[tag] = operation, on_complete
            address, length, at = (
                operation.buffer[1],
                operation.length_bytes,
                operation.offset_bytes,
            )
            words += tag, flags, command, address, length, at, 0, signal
        self._last_tag = tag
        self.free -= len(operations)
        return partial(self._submit, array("Q", words))

    def _submit(self, iocbs: "array[int]", *, blocking: bool = False) -> None:
        call = _system_call(blocking=True) if blocking else self._call
        start, words = iocbs.buffer_info()
        pointers = array("Q", range(start, start + 8 * words, 8 * _IOCB_WORDS))
        address, count = pointers.buffer_info()
        done = 0
        while done < count:
            accepted = call(self._io_submit, self._id, count - done, address + 8 * done, 0, 0)
            if accepted <= 0:  # the error belongs to the first operation
                failure = iocbs[done * _IOCB_WORDS], -(ctypes.get_errno() or errno.EIO)
                with suppress(RuntimeError):  # the event loop is closed
                    self._loop.call_soon_threadsafe(self._complete, [failure])
                accepted = 1
            done += accepted

    def _reap(self) -> None:
        try:
            os.eventfd_read(self._eventfd)
        except BlockingIOError:
            return
        events = self._events
        address = events.buffer_info()[0]
        end = _EVENT_WORDS * self._call(self._io_getevents, self._id, 0, CAPACITY, address, 0)
        if end > 0:
            tags, results = events[0:end:_EVENT_WORDS], events[2:end:_EVENT_WORDS]
            self._complete(list(zip(tags, results, strict=True)))

    def _complete(self, results: list[tuple[int, int]]) -> None:
        """Deliver (tag, result) pairs."""
        self.free += len(results)
        batches: defaultdict[Callable[[list[Any]], None], list[Operation]] = defaultdict(list)
        for tag, result in results:
            operation, on_complete = self._in_flight.pop(tag)
            operation.result = result
            batches[on_complete].append(operation)
        for on_complete, operations in batches.items():
            on_complete(operations)
