"""Compare concurrent write-through writes with a local loop that syncs after each write."""

import os
import statistics
import time
from collections.abc import Iterator
from pathlib import Path

from bench.clients import qemu_write
from bench.sampling import Figure, RunOptions, measure
from bench.targets import WRITE_THROUGH, WRITE_THROUGH_BYTES, TargetUnderTest, filled_image
from tests.support.storage.images import KIB

DEPTH = 32


def _synced_writes_per_s(image: Path, duration_s: float) -> float:
    """Return the rate of a loop that writes 4 KiB and syncs it."""
    data, count = os.urandom(4 * KIB), 0
    with image.open("r+b", buffering=0) as file:
        started_s = time.monotonic()
        while (elapsed_s := time.monotonic() - started_s) < duration_s:
            os.pwrite(file.fileno(), data, count * len(data) % WRITE_THROUGH_BYTES)
            os.fdatasync(file.fileno())
            count += 1
    return count / elapsed_s


def group_commit(target: TargetUnderTest, options: RunOptions) -> Iterator[Figure]:
    """Measure how much concurrent writes gain by sharing their syncs."""
    image = filled_image(target.directory / "synced.img", WRITE_THROUGH_BYTES)
    load = options.load(4 * KIB, DEPTH)
    rounds = []
    for _ in range(options.rounds):
        local = _synced_writes_per_s(image, options.duration_s)
        rounds.append((measure(target, qemu_write, load, WRITE_THROUGH).operations_per_s, local))
    image.unlink()
    ratio = statistics.median(ours / local for ours, local in rounds)
    ours, local = (statistics.median(side) for side in zip(*rounds, strict=True))
    yield Figure(
        f"4 KiB write-through, QD {DEPTH}, relative to a loop of pwrite and fdatasync",
        f"{ratio:.2f}x ({ours:.0f} to {local:.0f} IOPS)",
    )
