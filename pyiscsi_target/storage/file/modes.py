"""Detects file systems that store no permissions: ntfs-3g, exFAT, FAT, and often SMB and 9p."""

import os
import stat
import tempfile
from pathlib import Path

from .new_file import TEMPORARY_PREFIX

WRITABLE = stat.S_IWUSR | stat.S_IWGRP | stat.S_IWOTH


def keeps_modes(directory: Path) -> bool:
    """Return whether a file in the directory can be made read-only. Blocking.

    This is tested with a temporary file. Returns True if none can be created.
    """
    try:
        with tempfile.NamedTemporaryFile(prefix=TEMPORARY_PREFIX, dir=directory) as file:
            try:
                os.chmod(file.name, stat.S_IRUSR)
                return not os.stat(file.name).st_mode & WRITABLE
            finally:
                os.chmod(file.name, stat.S_IRUSR | stat.S_IWUSR)  # or Windows does not delete it
    except OSError:
        return True
