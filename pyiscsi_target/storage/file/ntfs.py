"""Keeps the VHD and VHDX files that Linux writes to NTFS usable by Windows."""

import os
import sys
from collections.abc import Callable
from contextlib import suppress
from itertools import chain
from pathlib import Path

from ...util.durability import sync_file
from ...util.progress import on_activity
from ..formats import ImageFormat, format_of

_NTFS_SPARSE = 0x200  # FILE_ATTRIBUTE_SPARSE_FILE
_FILL_BYTES = 1 << 20
_EMPTY_CLUSTER = bytes(512)  # the smallest range that NTFS can store as a hole


def fill_ntfs_holes(
    path: Path, require_space: Callable[[int], None] | None = None, *, name: Path | None = None
) -> None:
    """Write zeroes to the holes of a VHD or VHDX file that NTFS has marked as sparse.

    Windows refuses to mount sparse images. ntfs-3g marks a file as sparse for as long as it has a
    hole, and does not report where the holes are. `name` is the future name of a temporary file.
    Raises StorageError and OSError.
    """
    if (
        format_of(name or path) is ImageFormat.RAW
        or not (ntfs_attributes(path) or 0) & _NTFS_SPARSE
    ):
        return
    with open(path, "r+b") as file:
        status = os.fstat(file.fileno())
        if require_space is not None:
            require_space(max(status.st_size - status.st_blocks * 512, 0))
        # Fill the start, and then go backwards from the end, because a new image often has holes
        # only at its start, and a merged one only at its end.
        for offset in chain([0], reversed(range(_FILL_BYTES, status.st_size, _FILL_BYTES))):
            if not (ntfs_attributes(path) or 0) & _NTFS_SPARSE:
                break
            on_activity.get()()
            file.seek(offset)
            block = file.read(_FILL_BYTES)
            if (start := block.find(_EMPTY_CLUSTER)) >= 0:
                file.seek(offset + start)
                file.write(block[start : block.rfind(_EMPTY_CLUSTER) + len(_EMPTY_CLUSTER)])
                file.flush()
        sync_file(file.fileno(), whole=True)


def ntfs_attributes(path: Path) -> int | None:
    """Return the Windows attributes of a file, if Linux has mounted its file system as NTFS."""
    if sys.platform == "linux" and hasattr(os, "getxattr"):  # Python on musl may lack it
        with suppress(OSError):
            return int.from_bytes(os.getxattr(path, "system.ntfs_attrib"), sys.byteorder)
    return None
