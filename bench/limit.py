"""Measure how near reads come to what the machine allows: `null_reader.c` only answers."""

import statistics
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from bench.clients import perf_random
from bench.scenarios import Figure, RunOptions, measure
from bench.subjects import Subject
from tests.support.storage.images import KIB
from tests.support.system.process import child, run_tool

DEPTHS = (32, 4, 1)


@contextmanager
def _null_reader(subject: Subject) -> Iterator[str]:
    """Run it in front of the subject. Gives the URL of its disk."""
    _, port = subject.server.address
    with TemporaryDirectory(dir=subject.home) as home:
        program = Path(home) / "null_reader"
        source = Path(__file__).with_name("null_reader.c")
        run_tool(["cc", "-O2", "-o", program, source])
        with child([*subject.prefix, program, str(port)], merge=True) as process:
            own_port = process.wait_for_line(r"port (\d+)")[1]
            yield subject.url().replace(f":{port}/", f":{own_port}/")


def near_the_limit(subject: Subject, options: RunOptions) -> Iterator[Figure]:
    """Read from the subject and from the null reader, in turn."""
    with _null_reader(subject) as url:
        for depth in DEPTHS:
            load = options.load(4 * KIB, depth)
            shares = [
                measure(subject, perf_random, load).operations_per_s
                / perf_random(url, load).operations_per_s
                for _ in range(options.rounds)
            ]
            yield Figure(
                f"4 KiB random read, QD {depth}, relative to a C responder that does no I/O",
                f"{statistics.median(shares):.2f}x",
            )


LIMIT_FIGURES = {"near-the-limit": near_the_limit}
