"""An ext4 file system on a device whose writes are slow. This needs root.

The device is a loop device whose backing file is on FUSE, where each write is delayed. As
on a SATA disk, other requests wait meanwhile.
"""

import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.system.fuse import fuse_mount
from tests.support.system.small_file_system import small_file_system


@contextmanager
def slow_flush_file_system(
    directory: Path,
    *,
    write_s: float,
    size_bytes: int,
    populate: Callable[[Path], object],
) -> Iterator[Path]:
    """Mount the file system below `directory`, or skip the test if that is not possible.

    `populate` gets the mount point first, while the device is still fast.
    """
    backing = directory / "backing"
    backing.mkdir()
    with small_file_system(backing, size_bytes=size_bytes) as mounted:
        populate(mounted)
    with fuse_mount(backing, writeback=False, write_delay_s=write_s) as (slow, _):
        # Initializing the inode tables in the background would add flushes.
        options = "loop,noinit_itable"
        subprocess.run(["mount", "-o", options, slow / "ext4.fs", mounted], check=True)
        try:
            yield mounted
        finally:
            subprocess.run(["umount", "--lazy", mounted], check=True)
