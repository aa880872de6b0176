"""Syncs that the kernel makes by itself, so that no thread of ours has to (io_uring).

A database waits for each sync. Between a thread and the event loop, the interpreter lock changes
hands several times for one sync. The kernel's own threads do not need that lock. The event loop
polls for the end of a sync if the last one was fast. On a disk that syncs within 50 us, both
together give twice as many commits, for less CPU time each.

A sync that hangs keeps one of the kernel's threads. They are limited by default, so the limit is
raised: a disk that hangs must not delay others.

All files of an event loop share a ring, because there may be thousands of them, and few open
descriptors.
"""

import asyncio
import ctypes
import mmap
import os
import struct
from collections.abc import Callable
from contextlib import ExitStack
from time import monotonic
from typing import ClassVar

from ...util.event_loop import PollingEventLoop
from . import io_uring

PLACES = 32  # syncs of one file at a time
_REPORTS = 4096  # of all files, until the event loop has read them; a power of two

_ENTER, _REGISTER = 426, 427
_MAX_WORKERS = 19
_KERNEL_THREADS = 4096
_FSYNC, _DATA_ONLY = 3, 1
_REQUEST = struct.Struct("=BBHiQQIIQ24x")  # opcode, ..., fd, offset, address, length, flags, tag

Ended = Callable[[OSError | None], None]


class KernelSyncs:
    """The syncs of one file."""

    __slots__ = ("_ring", "running", "took_s")

    def __init__(self) -> None:
        """Raises OSError where io_uring is not available."""
        self.running = 0
        self.took_s = 0.0  # the last one
        self._ring = _Ring.of_this_loop()

    def begin(self, fd: int, offset_bytes: int, length_bytes: int, ended: Ended) -> bool:
        """Sync a range (length 0: to the end), and call `ended` on the event loop after that.

        Returns False, and does nothing, if there is no place.
        """
        if self.running == PLACES:
            return False
        return self._ring.begin(self, (fd, offset_bytes, 0, length_bytes), ended)

    def close(self) -> None:
        """All syncs must have ended."""
        self._ring.leave()


class _Ring:
    """The syncs of one event loop."""

    _of_loops: ClassVar[dict[asyncio.AbstractEventLoop, "_Ring"]] = {}

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        """Raises OSError."""
        self._loop = loop
        self._users = 0
        self._waiting: dict[int, tuple[KernelSyncs, Ended, float]] = {}
        with ExitStack() as opened:
            self._ring, parameters = io_uring.set_up(1, _REPORTS)
            opened.callback(os.close, self._ring)
            limits = (ctypes.c_uint32 * 2)(_KERNEL_THREADS, _KERNEL_THREADS)
            if io_uring.system_call()(_REGISTER, self._ring, _MAX_WORKERS, limits, 2) < 0:
                io_uring.raise_last_error()
            self._requests = mmap.mmap(self._ring, mmap.PAGESIZE, offset=io_uring.REQUESTS_OFFSET)
            self._at = [offset_bytes // 4 for offset_bytes in parameters]
            index = self._at[io_uring.REQUEST_INDEX]  # behind the reports
            self._words = memoryview(mmap.mmap(self._ring, 4 * (index + 1))).cast("I")
            self._words[index] = 0
            loop.add_reader(self._ring, self._take_reports)
            opened.callback(loop.remove_reader, self._ring)
            self._opened = opened.pop_all()

    @classmethod
    def of_this_loop(cls) -> "_Ring":
        """Raises OSError."""
        loop = asyncio.get_running_loop()
        ring = cls._of_loops.get(loop)
        if ring is None:
            ring = cls._of_loops[loop] = cls(loop)
        ring._users += 1
        return ring

    def leave(self) -> None:
        self._users -= 1
        if not self._users:
            del self._of_loops[self._loop]
            self._opened.close()

    def begin(self, syncs: KernelSyncs, what: tuple[int, int, int, int], ended: Ended) -> bool:
        """See `KernelSyncs`. `what`: the descriptor, the offset, 0 and the length."""
        if len(self._waiting) == _REPORTS:
            return False
        words, submitted = self._words, self._at[io_uring.SUBMITTED]
        tag = words[submitted]
        _REQUEST.pack_into(self._requests, 0, _FSYNC, 0, 0, *what, _DATA_ONLY, tag)
        words[submitted] = tag + 1 & 0xFFFF_FFFF
        self._waiting[tag] = syncs, ended, monotonic()
        if io_uring.system_call()(_ENTER, self._ring, 1, 0, 0, None, 0) != 1:
            words[submitted] = tag
            del self._waiting[tag]
            return False
        syncs.running += 1
        loop = self._loop
        if isinstance(loop, PollingEventLoop) and syncs.took_s < 2 * loop.patience_s:
            loop.expect_soon()
        return True

    def _take_reports(self) -> None:
        words, seen = self._words, self._at[io_uring.SEEN]
        first, end = words[seen], words[self._at[io_uring.REPORTED]]
        now_s = monotonic()
        ended: list[tuple[Ended, int]] = []
        while first != end:
            report = self._at[io_uring.REPORTS] + first % _REPORTS * io_uring.REPORT_WORDS
            syncs, call, began_s = self._waiting.pop(words[report])
            syncs.running -= 1
            syncs.took_s = now_s - began_s
            ended.append((call, -ctypes.c_int32(words[report + 2]).value))
            first = first + 1 & 0xFFFF_FFFF
        words[seen] = first
        for call, code in ended:
            call(OSError(code, os.strerror(code)) if code else None)
