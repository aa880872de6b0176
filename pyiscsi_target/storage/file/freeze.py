"""Whether a write to a file would have to wait because its file system is frozen.

`fsfreeze`, which backups of virtual machines use, stops every write to a file system until it is
thawed. No signal ends that wait, so it must not happen on the event loop. On Linux `pwritev` waits
even with RWF_NOWAIT, so the kernel is asked before the write: with `io_uring`, or by an
`access_time` where io_uring is not allowed.

That takes too long for every write of a busy disk, so an answer is trusted for `TRUST_S`. A freeze
that begins between an answer and the write would hold the event loop up. But whoever freezes a file
system opens its root first (`openings`). For `IMMINENT_S` after that everything is written in
threads, and until `RECENT_S` every write asks. Where the root is not watched, every write asks.
"""

import logging
import os
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from functools import cache

from .access_time import ask_access_time
from .allocation import file_system_type
from .freeze_hints import FreezeHints
from .io_uring import ask_io_uring

TRUST_S = 0.001
IMMINENT_S = 0.25  # writes stopped at most 27 ms after the root was opened, on a busy machine
RECENT_S = 1.0

# linux/magic.h: NFS, CIFS, SMB 2, SMB, FUSE, 9p, Ceph, AFS, Lustre
_REMOTE = frozenset(
    {0x6969, 0xFF534D42, 0xFE534D42, 0x517B, 0x65735546, 0x01021997, 0x00C36400, 0x5346414F}
    | {0x0BD00BD0}
)
_TMPFS = 0x01021994  # cannot be frozen

_log = logging.getLogger(__name__)


class FreezeProbe:
    """`may_write()` is False while a write to the file would wait for a thaw, and now and then
    at other times. For one thread at a time.
    """

    __slots__ = ("_opened", "may_write")

    def __init__(self, fd: int) -> None:
        """`fd` is an open regular file. Raises OSError where that cannot be found out."""
        with ExitStack() as opened:
            ask = _best_way(fd, opened)
            self.may_write = _trusting(ask) if _openings.watch(fd) else ask
            self._opened = opened.pop_all()

    def close(self) -> None:
        """Give the descriptors back; `may_write` is False from now on."""
        self.may_write = never
        self._opened.close()


_openings = FreezeHints()


def _best_way(fd: int, opened: ExitStack) -> Callable[[], bool]:
    try:
        return ask_io_uring(fd, opened)
    except OSError:
        return ask_access_time(fd, opened)


def _trusting(ask: Callable[[], bool]) -> Callable[[], bool]:
    """As `ask`, but asks only when the last answer is not to be trusted any more."""
    clock, since_opening_s = time.monotonic, _openings.elapsed_s
    trusted_s = 0.0

    def may_write() -> bool:
        nonlocal trusted_s
        now_s = clock()
        if now_s < trusted_s:
            return True
        elapsed_s = since_opening_s(now_s)
        if elapsed_s < IMMINENT_S or not ask():
            return False
        if elapsed_s >= RECENT_S:
            trusted_s = now_s + TRUST_S
        return True

    return may_write


def never() -> bool:
    """In the place of `may_write`: everything is written in threads."""
    return False


def always() -> bool:
    """In the place of `may_write`, where nobody can tell."""
    return True


def is_remote(fd: int) -> bool:
    """Whether the file system belongs to a server or a process, which may hang at any time."""
    return file_system_type(fd) in _REMOTE


def freeze_probe(fd: int) -> FreezeProbe | None:
    """The probe of a regular file, None where there can be none."""
    if sys.platform != "linux" or file_system_type(fd) == _TMPFS:
        return None
    try:
        return FreezeProbe(fd)
    except OSError as error:
        folder = os.path.dirname(os.readlink(f"/proc/self/fd/{fd}"))
        _say_that_freezes_stop_all(folder, error.strerror)
        return None


@cache  # once for each folder is enough
def _say_that_freezes_stop_all(folder: str, reason: str) -> None:
    _log.info(
        "%s: while this file system is frozen (fsfreeze), all disks stop, because io_uring is not"
        " available, and access times are of no use (%s); allow the system calls io_uring_setup and"
        " io_uring_enter (Linux 5.17)",
        folder,
        reason,
    )
