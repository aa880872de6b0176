"""Measure how HTTP clients affect the read latency and the shutdown time."""

import statistics
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from pathlib import Path
from urllib.request import urlopen

from bench.load_generator import RUNNING, Connection
from bench.sampling import Figure, RunOptions
from bench.targets import TargetUnderTest
from pyiscsi_target.client import parse_url
from pyiscsi_target.client.cdbs import read_16, test_unit_ready
from scripts.deletion import temporary_directory
from tests.support.servers.server import Server, Setup, serving
from tests.support.storage.images import KIB, MIB
from tests.support.system.process import Child, child

SETUP = Setup({"disk": {"path": "ram:", "size": MIB}}, server={"web": "127.0.0.1:0"})

_Serving = Callable[[], AbstractContextManager[Server]]


def _web_address(server: Server) -> str:
    """Wait until the web UI responds, and return its address."""
    address = server.web()
    with urlopen(f"http://{address}/api/status") as response:
        response.read()
    return address


def _browsers(address: str) -> AbstractContextManager[Child]:
    return child([sys.executable, "-m", "bench.measurements.http_clients", address])


def _p99_s(server: Server, duration_s: float) -> float:
    """Return the 99th percentile latency of 4 KiB reads at queue depth 1."""
    connection = Connection(parse_url(server.url()), digests=False)
    connection.start(test_unit_ready())
    connection.finish_one()  # clears the unit attention of a new session
    elapsed_s = []
    until_s = time.monotonic() + duration_s
    while (started_s := time.monotonic()) < until_s:
        connection.start(read_16(0, 8), read_bytes=4 * KIB)
        connection.finish_one()
        elapsed_s.append(time.monotonic() - started_s)
    connection.close()
    return statistics.quantiles(elapsed_s, n=100)[-1]


def _reads(serve: _Serving, options: RunOptions) -> Iterator[tuple[float, float]]:
    """Yield each round's 99th percentile without and with HTTP clients."""
    with serve() as server:
        address = _web_address(server)
        for _ in range(options.rounds):
            alone_s = _p99_s(server, options.duration_s)
            with _browsers(address) as browsers:
                browsers.wait_for_line(RUNNING)
                yield alone_s, _p99_s(server, options.duration_s)


def _stop_s(serve: _Serving, *, browsers: bool) -> float:
    with serve() as server:
        address = _web_address(server)
        with _browsers(address) if browsers else nullcontext() as running:
            if running is not None:
                running.wait_for_line(RUNNING)
            started_s = time.monotonic()
            server.process.stop()
            return time.monotonic() - started_s


def web_ui(target: TargetUnderTest, options: RunOptions) -> Iterator[Figure]:
    """Measure a dedicated server with one disk in memory."""
    with temporary_directory(dir=target.directory) as temporary:
        serve = partial(serving, SETUP, Path(temporary), source=target.source)
        alone, loaded = zip(*_reads(serve, options), strict=True)
        stops = [
            [_stop_s(serve, browsers=browsers) for browsers in (False, True)]
            for _ in range(options.rounds)
        ]
    p99_s, alone_s = statistics.median(loaded), statistics.median(alone)
    yield Figure(
        "99th percentile of 4 KiB reads, QD 1, with ten open browsers, 1,000 scrapes a minute"
        " and hostile HTTP clients",
        f"{p99_s * 1e6:.0f} us ({alone_s * 1e6:.0f} us without them)",
    )
    usual_s, longer_s = (statistics.median(side) for side in zip(*stops, strict=True))
    yield Figure(
        "server shutdown, with the same clients",
        f"{longer_s * 1e3:.0f} ms ({usual_s * 1e3:.0f} ms without them)",
    )
