"""Compare writes to a disk without a write cache with what its storage does for one program."""

import os
import statistics
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from bench.clients import qemu_write
from bench.scenarios import Figure, RunOptions, measure
from bench.subjects import UNCACHED, UNCACHED_BYTES, Subject, filled_image
from tests.support.storage.images import KIB

DEPTH = 32
MIN_RATIO = 4.0


def _synced_writes_per_s(image: Path, duration_s: float) -> float:
    """Write 4 KiB and sync it, again and again."""
    data, count = os.urandom(4 * KIB), 0
    with image.open("r+b", buffering=0) as file:
        began_s = time.monotonic()
        while (took_s := time.monotonic() - began_s) < duration_s:
            os.pwrite(file.fileno(), data, count * len(data) % UNCACHED_BYTES)
            os.fdatasync(file.fileno())
            count += 1
    return count / took_s


def shared_syncs(subject: Subject, options: RunOptions) -> Iterator[Figure]:
    """Writes that are in flight together must share their syncs."""
    image = filled_image(subject.home / "synced.img", UNCACHED_BYTES)
    load = options.load(4 * KIB, DEPTH)
    rounds = []
    for _ in range(options.rounds):
        alone = _synced_writes_per_s(image, options.duration_s)
        rounds.append((measure(subject, qemu_write, load, UNCACHED).operations_per_s, alone))
    image.unlink()
    ratio = statistics.median(ours / alone for ours, alone in rounds)
    ours, alone = (statistics.median(side) for side in zip(*rounds, strict=True))
    yield Figure(
        f"4 KiB write-through, QD {DEPTH}, relative to a loop of pwrite and fdatasync",
        f"{ratio:.2f}x ({ours:.0f} to {alone:.0f} IOPS)",
        f">= {MIN_RATIO:.0f}x",
        ratio >= MIN_RATIO,
    )


UNCACHED_FIGURES: dict[str, Callable[[Subject, RunOptions], Iterator[Figure]]] = {
    "shared-syncs": shared_syncs
}
