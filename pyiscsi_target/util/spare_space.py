"""Keeps the config editable on a full file system, because freeing space begins with an edit.

A file in the state directory occupies a little space. An edit or a server start that would
otherwise fail borrows a part of it, and returns that afterwards. The rest stays set aside, because
a host's writes may take the borrowed part first, or the process may be killed.
Everything here blocks. A failure to set space aside or to borrow it is ignored.
"""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from .permissions import open_for_owner

_BORROWED_BYTES = 1 << 20  # XFS needs about a quarter of this to create any file
SPARE_BYTES = 4 * _BORROWED_BYTES
_PLENTY_BYTES = 4 * SPARE_BYTES
_PIECE_BYTES = 1 << 14
SPARE_FILE = "spare-space"


def has_plenty_of_space(directory: Path, size_bytes: int = 0) -> bool:
    """Return whether `directory` has room for a nonessential `size_bytes`. Raises OSError."""
    return shutil.disk_usage(directory).free >= _PLENTY_BYTES + size_bytes


def keep_spare_space(state_dir: Path) -> None:
    """Create or refill the spare file, unless free space is so low that disks may need it."""
    with suppress(OSError):
        if has_plenty_of_space(state_dir):
            _resize(state_dir, SPARE_BYTES)


@contextmanager
def using_spare_space(state_dir: Path, directory: Path) -> Iterator[None]:
    """Shrink the spare file during the block, if it shares a full file system with `directory`."""
    size_bytes, is_borrowed = SPARE_BYTES, False
    with suppress(OSError):
        status = (state_dir / SPARE_FILE).stat()
        size_bytes, is_full = status.st_size, shutil.disk_usage(directory).free < _BORROWED_BYTES
        if is_full and status.st_dev == directory.stat().st_dev:
            _resize(state_dir, max(0, size_bytes - _BORROWED_BYTES))
            is_borrowed = True
    try:
        yield
    finally:
        if is_borrowed:
            with suppress(OSError):
                _resize(state_dir, size_bytes)
        if size_bytes < SPARE_BYTES:
            keep_spare_space(state_dir)


def _resize(state_dir: Path, size_bytes: int) -> None:
    with open(state_dir / SPARE_FILE, "ab", buffering=0, opener=open_for_owner) as file:
        if file.tell() > size_bytes:
            file.truncate(size_bytes)
        for _ in range(file.tell(), size_bytes, _PIECE_BYTES):
            file.write(os.urandom(_PIECE_BYTES))  # zeros could be compressed
