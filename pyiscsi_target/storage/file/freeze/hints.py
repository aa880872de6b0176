"""Detects that a file system may be about to be frozen, by watching its root with inotify.

`fsfreeze` must first open a directory of the file system, usually the root. Writes are blocked only
5 to 50 ms later (as measured), because the kernel waits for those in progress. Directories directly
in the root count too, except those in `/`, because programs open /tmp and /etc all the time.
"""

import ctypes
import math
import os
import select
import sys
from contextlib import suppress
from pathlib import Path

from ....linux.closed_writers import inotify_events
from ....linux.mount_table import mount_table

_OPENED = 0x20  # IN_OPEN
_OF_DIRECTORY = 0x4000_0000  # IN_ISDIR
_EVENTS_BYTES = 1 << 16


class FreezeHints:
    """Watches file system roots for being opened, which precedes a freeze.

    One instance serves all files of the process, because inotify instances are limited.
    """

    __slots__ = ("_fd", "_library", "_of_system", "_opened_s", "_poller")

    def __init__(self) -> None:
        self._fd = -1
        self._of_system = -1  # the watch of "/"
        self._opened_s = -math.inf  # when a watched root was last opened
        if sys.platform == "linux":
            self._library = ctypes.CDLL(None)
            self._fd = self._library.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
            self._poller = select.epoll()  # much faster than a read that raises an exception
            if self._fd >= 0:
                self._poller.register(self._fd, select.EPOLLIN)

    def watch(self, fd: int) -> bool:
        """Watch the root of an open file's file system. Returns False if it is not watched.

        The root is not visible in containers, which see only a subtree or an overlay. It is also
        not watched if the file is in the root itself, because the kernel would then check the watch
        on each read and write, which takes 2 us.
        """
        try:
            root = _root_of_file_system(fd)
            if root in (None, os.path.dirname(os.readlink(b"/proc/self/fd/%d" % fd))):
                return False
        except OSError, ValueError:
            return False
        watch: int = self._library.inotify_add_watch(self._fd, root, _OPENED)
        if root == b"/":
            self._of_system = watch
        return watch >= 0

    def elapsed_s(self, now_s: float) -> float:
        """Return the time since a watched root was last opened."""
        if self._poller.poll(0, 1):
            with suppress(BlockingIOError):  # another thread has read the events
                if self._has_hint(os.read(self._fd, _EVENTS_BYTES)):
                    self._opened_s = now_s
        return now_s - self._opened_s

    def _has_hint(self, events: bytes) -> bool:
        """Return whether one of the events concerns a directory that may be frozen next."""
        for watch, mask, name_length in inotify_events(events):
            if not name_length or (mask & _OF_DIRECTORY and watch != self._of_system):
                return True
        return False


def _root_of_file_system(fd: int) -> bytes | None:
    """Return the mount point of an open file's file system, or None if its root is not visible."""
    fields = Path(f"/proc/self/fdinfo/{fd}").read_bytes().split()
    mount_id = int(fields[fields.index(b"mnt_id:") + 1])
    for mount in mount_table():
        if mount.mount_id == mount_id and mount.root == "/" and mount.fs_type != "overlay":
            return os.fsencode(mount.point)
    return None
