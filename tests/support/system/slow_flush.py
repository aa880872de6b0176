"""An ext4 file system on a device whose cache flushes are slow. This needs root.

The device is a loop device whose backing file is on FUSE, where each fsync is delayed. As on a SATA
disk, other requests wait during a flush.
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
    flush_s: float,
    size_bytes: int,
    populate: Callable[[Path], object],
    mount_options: str = "defaults",
) -> Iterator[Path]:
    """Mount the file system below `directory`, or skip the test if that is not possible.

    `populate` gets the mount point first, while flushes are still fast.
    """
    backing = directory / "backing"
    backing.mkdir()
    with small_file_system(backing, size_bytes=size_bytes) as mounted:
        populate(mounted)
    with fuse_mount(backing, writeback=False, fsync_delay_s=flush_s) as (slow, _):
        # Initializing the inode tables in the background would add flushes.
        options = f"loop,noinit_itable,{mount_options}"
        subprocess.run(["mount", "-o", options, slow / "ext4.fs", mounted], check=True)
        try:
            yield mounted
        finally:
            subprocess.run(["umount", "--lazy", mounted], check=True)
