"""Counts how often a file was closed by a program that had it open for writing, using inotify.

This reveals a writer that came and went between two probes, such as a brief `mount -o loop`.
"""

import ctypes
import os
import struct
import sys
from collections.abc import Iterator
from contextlib import suppress
from threading import Lock

FAILED = -1  # in place of a watch

_CLOSED_AFTER_WRITING = 0x8  # IN_CLOSE_WRITE
_OVERFLOW = 0x4000  # IN_Q_OVERFLOW: events were lost
_REMOVED = 0x8000  # IN_IGNORED: the file or its file system is gone
_EVENT = struct.Struct("=iIII")  # watch, events, cookie, length of the name that follows
_EVENTS_BYTES = 1 << 16


def inotify_events(data: bytes) -> Iterator[tuple[int, int, int]]:
    """Yield the watch, the mask and the length of the file name of each event in `data`."""
    at = 0
    while at < len(data):
        watch, mask, _, name_length = _EVENT.unpack_from(data, at)
        yield watch, mask, name_length
        at += _EVENT.size + name_length


class ClosedWriters:
    """Watches files. One instance serves the process, because inotify instances are limited."""

    def __init__(self) -> None:
        self._fd = -1
        self._counts: dict[int, int] = {}  # by watch
        self._lock = Lock()

    def watch(self, fd: int) -> int | None:
        """Watch an open file until it is deleted. Blocking.

        Returns None on other systems, and FAILED if Linux refuses, as at the user's limit.
        """
        if sys.platform != "linux":
            return None
        library = ctypes.CDLL(None)
        with self._lock:
            if self._fd < 0:
                self._fd = library.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
        path = b"/proc/self/fd/%d" % fd
        watch: int = library.inotify_add_watch(self._fd, path, _CLOSED_AFTER_WRITING)
        if watch < 0:
            return FAILED
        with self._lock:
            self._counts.setdefault(watch, 0)
        return watch

    def count(self, watch: int | None) -> int | None:
        """Return a number that changes whenever a writer closes the watched file.

        Returns None if the watch has failed or ended, so that writers go unnoticed.
        """
        if watch is None:
            return 0
        if watch == FAILED:
            return None
        with self._lock:
            with suppress(BlockingIOError):
                while True:
                    self._record(os.read(self._fd, _EVENTS_BYTES))
            return self._counts.get(watch)

    def _record(self, data: bytes) -> None:
        for watch, mask, _ in inotify_events(data):
            if mask & _OVERFLOW:
                self._counts = {other: count + 1 for other, count in self._counts.items()}
            elif mask & _REMOVED:
                self._counts.pop(watch, None)
            elif watch in self._counts:
                self._counts[watch] += 1


CLOSED_WRITERS = ClosedWriters()
