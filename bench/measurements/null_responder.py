"""Compare reads with the machine's upper limit: a C responder that does no I/O."""

import statistics
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from bench.clients import perf_random
from bench.sampling import Figure, RunOptions, measure
from bench.targets import TargetUnderTest
from scripts.deletion import temporary_directory
from tests.support.storage.images import KIB
from tests.support.system.process import child, run_tool

DEPTHS = (32, 4, 1)


@contextmanager
def _null_responder(target: TargetUnderTest) -> Iterator[str]:
    """Run the responder, which forwards logins to the target, and yield the URL of its disk."""
    _, port = target.server.address
    with temporary_directory(dir=target.directory) as temporary:
        program = Path(temporary) / "null_responder"
        source = Path(__file__).with_name("null_responder.c")
        run_tool(["cc", "-O2", "-o", program, source])
        with child([*target.prefix, program, str(port)], merge=True) as process:
            responder_port = process.wait_for_line(r"port (\d+)")[1]
            yield target.url().replace(f":{port}/", f":{responder_port}/")


def compare_with_null_responder(target: TargetUnderTest, options: RunOptions) -> Iterator[Figure]:
    """Read from the target and from the responder alternately."""
    with _null_responder(target) as url:
        for depth in DEPTHS:
            load = options.load(4 * KIB, depth)
            ratios = [
                measure(target, perf_random, load).operations_per_s
                / perf_random(url, load).operations_per_s
                for _ in range(options.rounds)
            ]
            yield Figure(
                f"4 KiB random read, QD {depth}, relative to a C responder that does no I/O",
                f"{statistics.median(ratios):.2f}x",
            )
