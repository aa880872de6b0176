"""Make a block device of a file. This needs root."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.storage.images import MIB, sparse_image
from tests.support.system.process import run_tool


@contextlib.contextmanager
def loop_device(
    directory: Path, sector_bytes: int = 512, *, image: Path | None = None
) -> Iterator[Path]:
    """Yield a loop device for `image` or a new 16 MiB file, or skip the test without one."""
    image = image or sparse_image(directory / "loop.img", 16 * MIB)
    command = ["losetup", "--find", "--show", "--sector-size", str(sector_bytes), image]
    done = run_tool(command, check=False)
    if done.returncode:
        pytest.skip("needs root and loop devices")
    name = done.stdout.strip()
    try:
        yield Path(name)
    finally:
        run_tool(["losetup", "--detach", name])
