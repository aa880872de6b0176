"""A file system on a drive that rejects the data of files for a while. This needs root.

The drive is a loop device whose backing file is on FUSE. It keeps accepting the file system's
journal, as a full thin pool or a drive with bad sectors does. The file system therefore stays
writable, and saves the length of a file whose data is lost.
"""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.storage.images import MIB, sparse_image
from tests.support.system.capabilities import LOOP_DEVICES, MOUNTS
from tests.support.system.fuse import SPARED_BTRFS, fuse_mount, reject_writes
from tests.support.system.process import run_tool


class _Layout(NamedTuple):
    make: str
    journal_end_bytes: int  # the options put the journal at the start of the drive
    options: str = "loop"


_LAYOUTS = {
    "ext4": _Layout(
        "mkfs.ext4 -q -b 4096 -N 512 -J size=4 -O ^resize_inode -E packed_meta_blocks=1",
        1071 * 4096,
        "loop,noinit_itable",
    ),
    "xfs": _Layout("mkfs.xfs -q -l agnum=0,size=64m", (6 + 16384) * 4096, "loop,nouuid"),
    "btrfs": _Layout(f"mkfs.btrfs -q --nodesize 4096 --uuid {SPARED_BTRFS}", 0),
}
FILE_SYSTEMS = tuple(_LAYOUTS)
_DRIVE_BYTES = 512 * MIB


@dataclass
class FailingDrive:
    """A mounted file system, and the controls of its drive."""

    mounted: Path
    _backing: Path
    _device_file: Path
    _layout: _Layout

    def fail(self) -> None:
        reject_writes(self._backing, self._layout.journal_end_bytes)

    def recover(self) -> None:
        reject_writes(self._backing, None)

    def remount(self) -> None:
        """Empty the page cache as a reboot does, so that only what is on the drive remains."""
        run_tool(["umount", self.mounted])
        run_tool(self._mount_command())

    def _mount_command(self) -> list[str | Path]:
        return ["mount", "-o", self._layout.options, self._device_file, self.mounted]


@contextmanager
def failing_drive(directory: Path, kind: str = "ext4") -> Iterator[FailingDrive]:
    """Mount a new file system below `directory`, or skip the test if that is not possible."""
    MOUNTS.require()
    LOOP_DEVICES.require()
    backing, mounted = directory / "backing", directory / "drive"
    backing.mkdir()
    mounted.mkdir()
    layout = _LAYOUTS[kind]
    run_tool([*layout.make.split(), sparse_image(backing / "device", _DRIVE_BYTES)])
    with fuse_mount(backing, writeback=False) as (served, _):
        drive = FailingDrive(mounted, backing, served / "device", layout)
        if subprocess.run(drive._mount_command(), capture_output=True).returncode:
            pytest.skip(f"needs a kernel with {kind}")
        try:
            yield drive
        finally:
            drive.recover()
            run_tool(["umount", "--lazy", mounted])
