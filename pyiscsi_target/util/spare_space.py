"""Keeps the config editable on a full file system, because freeing space begins with an edit.

A file in the state directory occupies a little space. An edit or a server start that would
otherwise fail deletes it, and takes the space back afterwards, before a disk can grow into it.
Everything here blocks, and ignores errors.
"""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from .files import open_private, remove
from .permissions import give_to_owner

SPARE_BYTES = 1 << 20  # XFS needs about a quarter of this to create any file
_PLENTY_BYTES = 16 * SPARE_BYTES
_PIECE_BYTES = 1 << 14
_FILE = "spare-space"


def keep_spare_space(state_dir: Path) -> None:
    """Set the space aside, unless the disks may need it soon."""
    with suppress(OSError):
        if shutil.disk_usage(state_dir).free >= _PLENTY_BYTES:
            _fill(state_dir)


@contextmanager
def using_spare_space(state_dir: Path, directory: Path) -> Iterator[None]:
    """Free the space during the block if `directory` is on its file system, and that is full."""
    file, is_freed = state_dir / _FILE, False
    with suppress(OSError):
        is_full = shutil.disk_usage(directory).free < SPARE_BYTES
        if is_full and file.stat().st_dev == directory.stat().st_dev:
            remove(file)
            is_freed = True
    try:
        yield
    finally:
        if is_freed:
            with suppress(OSError):
                _fill(state_dir)


def _fill(state_dir: Path) -> None:
    with open(state_dir / _FILE, "ab", buffering=0, opener=open_private) as file:
        give_to_owner(state_dir / _FILE, state_dir)
        for _ in range(file.tell(), SPARE_BYTES, _PIECE_BYTES):
            file.write(os.urandom(_PIECE_BYTES))  # zeros could be compressed
