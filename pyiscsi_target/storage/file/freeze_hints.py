"""Tells when the root of a served file's file system, or a folder in the root, was opened.

Whoever freezes a file system with `fsfreeze` opens a folder of it first, as a rule its root. Writes
stop only some milliseconds later (5 to 50 were measured), for the kernel waits for those under way.
The folders in `/` do not count: programs open /tmp and /etc all the time.
"""

import ctypes
import math
import os
import struct
import sys
from pathlib import Path

_OPENED = 0x20  # IN_OPEN
_OF_DIRECTORY = 0x4000_0000  # IN_ISDIR
_EVENT = struct.Struct("=iIII")  # watch, events, cookie, length of the name that follows
_EVENTS_BYTES = 1 << 16
LOOK_S = 0.001  # between looks


class FreezeHints:
    """One for all files of this process: there may be few inotify descriptors."""

    __slots__ = ("_fd", "_library", "_look_s", "_of_system", "_opened_s")

    def __init__(self) -> None:
        self._fd = -1
        self._of_system = -1  # the watch of "/"
        self._look_s = self._opened_s = -math.inf  # when to look again, and when one was opened
        if sys.platform == "linux":
            self._library = ctypes.CDLL(None)
            self._fd = self._library.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)

    def watch(self, fd: int) -> bool:
        """Watch the root of an open file's file system; False where it is not watched.

        It cannot be in containers, which see only a part of the file system, or an overlay over it.
        It is not where the file lies in the root itself: the kernel would look at the watch in each
        read and write of the file, which takes 2 us.
        """
        try:
            root = _root_of_file_system(fd)
            if root in (None, os.path.dirname(os.readlink(b"/proc/self/fd/%d" % fd))):
                return False
        except (OSError, ValueError):
            return False
        watch: int = self._library.inotify_add_watch(self._fd, root, _OPENED)
        if root == b"/":
            self._of_system = watch
        return watch >= 0

    def elapsed_s(self, now_s: float) -> float:
        """How long ago a root was opened."""
        if now_s >= self._look_s:
            self._look_s = now_s + LOOK_S
            try:
                events = os.read(self._fd, _EVENTS_BYTES)
            except BlockingIOError:
                pass
            else:
                if self._tell_of_directory(events):
                    self._opened_s = now_s
        return now_s - self._opened_s

    def _tell_of_directory(self, events: bytes) -> bool:
        """Whether one of the events is of a directory that may be frozen next."""
        at = 0
        while at < len(events):
            watch, mask, _, name_length = _EVENT.unpack_from(events, at)
            if not name_length or (mask & _OF_DIRECTORY and watch != self._of_system):
                return True
            at += _EVENT.size + name_length
        return False


def _root_of_file_system(fd: int) -> bytes | None:
    """Where the file system of an open file is mounted, None where its root is not to be seen."""
    fields = Path(f"/proc/self/fdinfo/{fd}").read_bytes().split()
    mount = fields[fields.index(b"mnt_id:") + 1]
    for line in Path("/proc/self/mountinfo").read_bytes().splitlines():
        number, _, _, part, place, *_ = line.split()
        if number == mount and part == b"/" and b" - overlay " not in line:
            return place.decode("unicode_escape").encode("latin-1")  # a space is \040
    return None
