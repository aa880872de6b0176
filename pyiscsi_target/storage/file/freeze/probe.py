"""Detects that a write to a file would block because its file system is frozen.

`fsfreeze`, which virtual machine backups use, blocks every write until the file system is thawed.
No signal interrupts that wait, so it must not happen on the event loop. On Linux, `pwritev` and
`io_submit` wait even with RWF_NOWAIT, so the kernel is probed before the write: with io_uring, or
with access times where io_uring is denied.

Probing before every write would slow a busy disk, so a result is trusted for `TRUST_S`. A freeze
that begins between the probe and the write would stall the event loop. However, a program must open
the file system's root before it can freeze it (`hints`). For `IMMINENT_S` after that, all
writes use threads, and until `RECENT_S` every write probes. If the root cannot be watched, every
write probes.
"""

import logging
import os
import sys
from contextlib import ExitStack
from functools import cache
from time import monotonic

from ..file_system import TMPFS, file_system_type
from .access_time_probe import access_time_probe
from .hints import FreezeHints
from .io_uring_probe import io_uring_probe

TRUST_S = 0.002
# How long writes use threads after the file system's root was opened. On a busy machine, a freeze
# blocked writes at most 27 ms after that.
IMMINENT_S = 0.25
RECENT_S = 1.0

_log = logging.getLogger(__name__)


class FreezeProbe:
    """`may_write()` returns False while the file system is frozen, and occasionally otherwise.

    Only one thread at a time may use it.
    """

    __slots__ = ("_opened", "_probe", "_trusted_until_s", "may_write")

    def __init__(self, fd: int, direct_fd: int) -> None:
        """Choose a way to probe the file; see `freeze_probe`. Raises OSError if there is none."""
        with ExitStack() as opened:
            try:
                probe = io_uring_probe(fd, direct_fd, opened)
            except OSError:
                probe = access_time_probe(fd, opened)
            self._probe, self._trusted_until_s = probe, 0.0
            self.may_write = self._may_write_cached if _hints.watch(fd) else probe
            self._opened = opened.pop_all()

    def _may_write_cached(self) -> bool:
        now_s = monotonic()
        if now_s < self._trusted_until_s:
            return True
        elapsed_s = _hints.elapsed_s(now_s)
        if elapsed_s < IMMINENT_S or not self._probe():
            return False
        if elapsed_s >= RECENT_S:
            self._trusted_until_s = now_s + TRUST_S
        return True

    def close(self) -> None:
        """Close the descriptors. `may_write` returns False from now on."""
        self.may_write = never
        self._opened.close()


_hints = FreezeHints()


def never() -> bool:
    """A substitute for `may_write` that sends all writes to threads."""
    return False


def always() -> bool:
    """A substitute for `may_write` where there is no probe."""
    return True


def freeze_probe(fd: int, direct_fd: int = -1) -> FreezeProbe | None:
    """Return a probe for a regular file, or None if none is possible or needed.

    `direct_fd` is the same file opened for writing with O_DIRECT, if the caller has it.
    """
    if sys.platform != "linux" or file_system_type(fd) == TMPFS:  # tmpfs cannot be frozen
        return None
    try:
        return FreezeProbe(fd, direct_fd)
    except OSError as error:
        directory = os.path.dirname(os.readlink(f"/proc/self/fd/{fd}"))
        _log_missing_probe(directory, error.strerror)
        return None


@cache  # once per directory
def _log_missing_probe(directory: str, reason: str) -> None:
    _log.info(
        "%s: freezing this file system (fsfreeze) will stall all disks, because io_uring is not"
        " available and access times cannot be used (%s); to prevent that, allow the system calls"
        " io_uring_setup and io_uring_enter (Linux 5.17)",
        directory,
        reason,
    )
