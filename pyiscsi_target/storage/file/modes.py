"""Detects file systems that store no permissions: ntfs-3g, exFAT, FAT, and often SMB and 9p."""

import os
import stat
import tempfile
from pathlib import Path

from ...util.files import discard, set_mode
from .new_file import TEMPORARY_PREFIX

WRITABLE = stat.S_IWUSR | stat.S_IWGRP | stat.S_IWOTH


def keeps_modes(directory: Path) -> bool:
    """Return whether a file in the directory can be made read-only. Blocking.

    This is tested with a temporary file. Returns True if none can be created.
    """
    try:
        descriptor, name = tempfile.mkstemp(prefix=TEMPORARY_PREFIX, dir=directory)
        try:
            os.close(descriptor)
            set_mode(Path(name), stat.S_IRUSR)
            return not os.stat(name).st_mode & WRITABLE
        finally:
            discard(Path(name))
    except OSError:
        return True
