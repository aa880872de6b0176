"""Compare an offloaded copy between two disks with a copy by the initiator.

The initiator reads and writes each block over loopback, so no network slows it down. Each
copy ends with a flush.
"""

import os
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from bench.measurements.image_formats import serving_images
from bench.sampling import Figure, RunOptions
from bench.targets import TargetUnderTest, filled_image
from scripts.deletion import temporary_directory
from tests.support.storage.images import GIB, sparse_image
from tests.support.system.process import run_tool
from tests.support.system.small_file_system import small_file_system

COPIED_BYTES = GIB
FILE_SYSTEMS = ("xfs", "ext4")  # only XFS shares blocks between files
TIMEOUT_S = 120


def copy_offload(target: TargetUnderTest, options: RunOptions) -> Iterator[Figure]:
    """Copy a full disk to two empty ones, on a new file system of each kind. This needs root."""
    for kind in FILE_SYSTEMS:
        size = f"{COPIED_BYTES // GIB} GiB"
        title = f"{kind}: offloaded copy of {size}, speedup over a copy by the initiator"
        try:
            with (
                temporary_directory(dir=target.directory) as temporary,
                small_file_system(Path(temporary), kind, size_bytes=4 * COPIED_BYTES) as folder,
            ):
                offloaded_s, initiator_s = _times_s(target, folder)
        except pytest.skip.Exception as reason:
            yield Figure(title, str(reason))
            continue
        ratio = initiator_s / offloaded_s
        yield Figure(title, f"{ratio:.1f}x ({offloaded_s:.2f} to {initiator_s:.2f} s)")


def _times_s(target: TargetUnderTest, folder: Path) -> tuple[float, float]:
    source = filled_image(folder / "source.img", COPIED_BYTES)
    empty = [sparse_image(folder / f"{name}.img", COPIED_BYTES) for name in ("server", "host")]
    os.sync()
    with serving_images(target, folder, [source, *empty]) as served:
        return _copy_s(served, 1, "-C"), _copy_s(served, 2)


def _copy_s(served: TargetUnderTest, disk: int, *options: str) -> float:
    command = ["qemu-img", "convert", "-n", *options, "-f", "raw", "-O", "raw"]
    started_s = time.monotonic()
    run_tool([*command, served.url(), served.url(disk)], timeout_s=TIMEOUT_S)
    return time.monotonic() - started_s
