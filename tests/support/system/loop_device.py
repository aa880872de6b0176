"""Make a block device of a file. This needs root."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

from tests.support.storage.images import MIB, sparse_image
from tests.support.system.capabilities import LOOP_DEVICES
from tests.support.system.process import run_tool


@contextlib.contextmanager
def loop_device(
    directory: Path, sector_bytes: int = 512, *, image: Path | None = None
) -> Iterator[Path]:
    """Yield a loop device for `image` or a new 16 MiB file, or skip the test without one."""
    LOOP_DEVICES.require()
    image = image or sparse_image(directory / "loop.img", 16 * MIB)
    command = ["losetup", "--find", "--show", "--sector-size", str(sector_bytes), image]
    name = run_tool(command).stdout.strip()
    try:
        yield Path(name)
    finally:
        run_tool(["losetup", "--detach", name])
