"""Files that are not in the page cache."""

import os

from pyiscsi_target.storage.file.engine import FileIo
from tests.support.storage.images import KIB, MIB

SIZE = 4 * MIB
PAGE = 4 * KIB


def evict(path):
    with path.open("rb") as file:
        os.fsync(file.fileno())
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def cold_file(directory, name="disk.img", size_bytes=SIZE):
    """Open a new file that is full of `a`."""
    path = directory / name
    path.write_bytes(b"a" * size_bytes)
    evict(path)
    return FileIo(os.open(path, os.O_RDWR), str(path))
