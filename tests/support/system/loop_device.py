"""Make a block device of a file. This needs root."""

import contextlib
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.storage.images import MIB, sparse_image


@contextlib.contextmanager
def loop_device(
    directory: Path, sector_bytes: int = 512, *, image: Path | None = None
) -> Iterator[Path]:
    """A loop device of 16 MiB or of an `image`, or skip the test if none can be made."""
    image = image or sparse_image(directory / "loop.img", 16 * MIB)
    command = ["losetup", "--find", "--show", "--sector-size", str(sector_bytes), str(image)]
    try:
        done = subprocess.run(command, capture_output=True, text=True, check=False)
    except FileNotFoundError:
        pytest.skip("there is no losetup command")
    if done.returncode:
        pytest.skip(f"no loop device may be made: {done.stderr.strip()}")
    name = done.stdout.strip()
    try:
        yield Path(name)
    finally:
        subprocess.run(["losetup", "--detach", name], check=True)
