"""Locks that keep what a command has checked valid until the command ends.

The server's own locks last for one request, but a command sends several and edits the config in
between. It therefore locks bytes of an empty file in the state directory, one for each name. This
works with any version of the server or without one, and needs no free space. The locks are released
when the process ends, even if it is killed.

A command takes its locks together, in a fixed order and before it locks the config, and holds none
of them while it waits. Commands therefore cannot deadlock, or delay those that need other disks.
Only `backups_lock` is also taken later, which is safe because its holders wait for no other lock.
"""

import hashlib
import os
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn

from ...config.model import Config
from ...storage.file.os_lock import try_lock_byte
from ...util.files import entries_in
from ...util.permissions import open_lock_file
from ...util.progress import Progress, on_activity
from .configs import find_disk

_FILE = "commands.lock"
_STATE_LOCKS = _FILE, "backup-*.lock"  # the second is a `running_lock`
_POLL_S = 0.05


@dataclass(frozen=True, slots=True, order=True)
class Lock:
    """A lock on something that a command changes or, if `shared`, needs to stay unchanged."""

    subject: str
    """What is locked. It identifies the lock, and completes "another command is using ..."."""
    shared: bool = False

    @property
    def offset(self) -> int:
        """The offset of the byte to lock. Case is ignored, because some file systems ignore it."""
        digest = hashlib.sha256(self.subject.casefold().encode(errors="replace")).digest()
        return int.from_bytes(digest[:7])


POINT_IN_TIME = Lock("the point-in-time copy for a backup or a clone")
"""The server provides only one point-in-time copy at a time."""


def disk_lock(config: Config, disk: str, *, shared: bool = False) -> Lock:
    """Return the lock of a disk that is given by name or by file, or of an unused name."""
    return Lock(f'disk "{find_disk(config, disk) or disk}"', shared)


def backups_lock(destination: Path, *, shared: bool = False) -> Lock:
    """Return the lock of a backup destination: shared to restore, exclusive to remove a backup.

    It covers the whole destination, because removing a backup rewrites those that depend on it.
    """
    return Lock(f"the backups in {os.path.realpath(destination)}", shared)


@contextmanager
def holding_locks(
    state_dir: Path, locks: Iterable[Lock], on_busy: Callable[[Lock], None]
) -> Iterator[None]:
    """Wait for the locks, and hold them during the block. Blocking.

    `on_busy` is called repeatedly while it waits, and may raise an error to give up. The block runs
    without locks if there is no state directory yet, or if its file system does not support locks.
    """
    # If a lock is requested both shared and exclusive, the exclusive request wins.
    wanted = {lock.offset: lock for lock in sorted(locks, reverse=True)}
    while True:
        with ExitStack() as held:
            if (busy := _try_all(state_dir, wanted, held)) is None:
                yield
                return
        on_busy(busy)
        wait_for_commands(state_dir, _POLL_S)


def wait_for_commands(state_dir: Path, wait_s: float) -> None:
    """Sleep, which counts as activity only if another command makes progress meanwhile."""
    before_ns = _progress_ns(state_dir)
    time.sleep(wait_s)
    if _progress_ns(state_dir) != before_ns:
        on_activity.get()()


def _progress_ns(state_dir: Path) -> int | None:
    with suppress(OSError), open(state_dir / _FILE, "a+b", opener=open_lock_file) as file:
        return os.fstat(file.fileno()).st_mtime_ns
    return None


@contextmanager
def shared_progress(
    state_dir: Path, display: Callable[[str], AbstractContextManager[Progress]], step: str
) -> Iterator[Progress]:
    """Show a step's progress in a `display`, and to `wait_for_commands` as the lock file's time."""

    def report(done_bytes: int, total_bytes: int) -> None:
        show(done_bytes, total_bytes)
        with suppress(OSError):
            os.utime(state_dir / _FILE)

    with display(step) as show:
        yield report


def exit_now(status: int) -> NoReturn:
    """Exit without cleaning up, as if the command had been killed, even if a drive hangs."""
    # Linux keeps the sockets and locks of an exiting process until it has closed all other files,
    # which never happens on a hung FUSE file system.
    for link in entries_in(Path("/proc/self/fd")):
        with suppress(OSError):
            target = os.readlink(link)
            if target.startswith("socket:") or any(map(Path(target).match, _STATE_LOCKS)):
                os.dup2(os.open(os.devnull, os.O_RDONLY), int(link.name))
    os._exit(status)


def _try_all(state_dir: Path, locks: dict[int, Lock], held: ExitStack) -> Lock | None:
    """Take the locks, which last until `held` is closed. Return the first busy lock, or None."""
    if not locks:
        return None
    try:
        file = held.enter_context(open(state_dir / _FILE, "a+b", opener=open_lock_file))  # noqa: SIM115
        for offset, lock in sorted(locks.items()):
            if not try_lock_byte(file.fileno(), offset, shared=lock.shared):
                return lock
    except OSError:
        pass
    return None
