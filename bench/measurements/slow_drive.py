"""Measure how long a node waits while another one keeps a slow drive busy."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

from bench.sampling import Figure, RunOptions
from bench.targets import TargetUnderTest, filled_image
from scripts.deletion import temporary_directory
from tests.support.scenarios.slow_drive import (
    DEPTH,
    IMAGE_BYTES,
    WRITE_S,
    waits_behind_a_busy_node,
)
from tests.support.servers.server import Setup, serving
from tests.support.system.slow_flush import slow_flush_file_system


def slow_drive(target: TargetUnderTest, options: RunOptions) -> Iterator[Figure]:
    """Measure the slowest of three FUA writes of a second node, and its PREEMPT."""
    with (
        temporary_directory(dir=target.directory) as temporary,
        slow_flush_file_system(
            Path(temporary),
            write_s=WRITE_S,
            size_bytes=4 * IMAGE_BYTES,
            populate=lambda mounted: filled_image(mounted / "disk.img", IMAGE_BYTES),
        ) as mounted,
        serving(
            Setup({"disk": {"path": mounted / "disk.img"}}),
            Path(temporary),
            command=target.prefix,
            source=target.source,
        ) as server,
    ):
        writes, preempt = asyncio.run(waits_behind_a_busy_node(server, writes=3))
    slowest = max(writes, key=lambda wait: wait.elapsed_s)
    for name, wait in (("write", slowest), ("PREEMPT", preempt)):
        yield Figure(
            f"{WRITE_S * 1000:.0f} ms per write, one node at QD {DEPTH}: another node's {name}",
            f"{wait.elapsed_s:.2f} s, behind {wait.behind} writes",
        )
