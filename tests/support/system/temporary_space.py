"""Measure and release the space that tests take in the temporary directory."""

import contextlib
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from scripts.deletion import delete_tree, mount_points_in

_STAT_BLOCK_BYTES = 512


def allocated_bytes(directory: Path) -> int:
    """Return the space that the files below a directory take. Windows does not report it."""
    total_bytes = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            with contextlib.suppress(OSError):
                status = os.lstat(os.path.join(parent, name))
                total_bytes += getattr(status, "st_blocks", 0) * _STAT_BLOCK_BYTES
    return total_bytes


def unmount_all(directory: Path) -> None:
    """Detach what a test has left mounted, because pytest's cleanup crosses mount points."""
    mount_points = mount_points_in(directory)
    if not mount_points:
        return
    for mount_point in mount_points:
        # This fails for a mount that its daemon has just removed.
        subprocess.run(["umount", "--lazy", mount_point], capture_output=True, check=False)
    assert not mount_points_in(directory)


@contextlib.contextmanager
def fixture_directory(factory: pytest.TempPathFactory, name: str) -> Iterator[Path]:
    """Provide a directory for a large fixture. pytest would keep it until the end of the run."""
    directory = factory.mktemp(name)
    try:
        yield directory
    finally:
        delete_tree(directory, ignore_errors=True)
