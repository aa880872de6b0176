"""Compare copies between two disks that the server makes with those that a host makes.

The host reads each block and writes it again, on the machine of the server, so no network is in its
way. Each copy ends with a flush.
"""

import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from bench.formats import serving_images
from bench.scenarios import Figure, RunOptions
from bench.subjects import Subject, filled_image
from tests.support.storage.images import GIB, sparse_image
from tests.support.system.process import run_tool
from tests.support.system.small_file_system import small_file_system

COPIED_BYTES = 10 * GIB
FILE_SYSTEMS = ("xfs", "ext4")  # files share their blocks on the first one only
TIMEOUT_S = 1800


def copies(subject: Subject, options: RunOptions) -> Iterator[Figure]:
    """Copy a full disk to two empty ones, on a new file system of each kind. This needs root."""
    for kind in FILE_SYSTEMS:
        size = f"{COPIED_BYTES // GIB} GiB"
        title = f"{kind}: offloaded copy of {size}, speedup over a copy by the initiator"
        try:
            with (
                TemporaryDirectory(dir=subject.home) as home,
                small_file_system(Path(home), kind, size_bytes=4 * COPIED_BYTES) as folder,
            ):
                by_server_s, by_host_s = _times_s(subject, folder)
        except pytest.skip.Exception as reason:
            yield Figure(title, str(reason))
            continue
        ratio = by_host_s / by_server_s
        yield Figure(title, f"{ratio:.1f}x ({by_server_s:.2f} to {by_host_s:.2f} s)")


def _times_s(subject: Subject, folder: Path) -> tuple[float, float]:
    source = filled_image(folder / "source.img", COPIED_BYTES)
    empty = [sparse_image(folder / f"{name}.img", COPIED_BYTES) for name in ("server", "host")]
    os.sync()
    with serving_images(subject, folder, [source, *empty]) as served:
        return _copy_s(served, 1, "-C"), _copy_s(served, 2)


def _copy_s(served: Subject, disk: int, *options: str) -> float:
    command = ["qemu-img", "convert", "-n", *options, "-f", "raw", "-O", "raw"]
    began_s = time.monotonic()
    run_tool([*command, served.url(), served.url(disk)], timeout_s=TIMEOUT_S)
    return time.monotonic() - began_s


COPY_FIGURES: dict[str, Callable[[Subject, RunOptions], Iterator[Figure]]] = {"copies": copies}
