"""An emulated SSD or hard disk. `emulated_drive.c` describes the model."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from bench.cluster.workloads import Storage
from tests.support.storage.images import GIB
from tests.support.system.process import child, run_tool

_FUSE_HEADER = Path("/usr/include/fuse3/fuse.h")
_FLUSHES_FIELD = 15  # of a block device's `stat` file, since Linux 5.5


@contextmanager
def emulated_drive(device_file: Path, size_bytes: int, storage: Storage) -> Iterator[None]:
    """Provide the drive as `device_file` during the block. This needs root."""
    if not (_FUSE_HEADER.exists() and Path("/dev/fuse").exists()):
        pytest.skip("needs libfuse3-dev and /dev/fuse to emulate a drive")
    needed_bytes = 2 * size_bytes  # for the drive and for the page cache
    if os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") < needed_bytes:
        pytest.skip(f"needs {needed_bytes / GIB:.0f} GiB of RAM to emulate a drive")
    program = device_file.with_name("emulated_drive")
    run_tool(["cc", "-O2", "-o", program, Path(__file__).with_suffix(".c"), "-lfuse3"])
    device_file.touch()
    numbers = (size_bytes, storage.flush_s * 1e6, storage.seek_s * 1e6, storage.mb_per_s)
    with child([program, device_file, *(f"{number:.0f}" for number in numbers)]) as process:
        process.wait_for_line("ready", timeout_s=600)
        try:
            yield
        finally:
            run_tool(["umount", "--lazy", device_file], check=False)


def count_flushes(image: Path) -> int:
    """Return how many flushes the device that holds the image has completed."""
    device = image.stat().st_dev
    statistics = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")
    return int(statistics.read_text().split()[_FLUSHES_FIELD])
