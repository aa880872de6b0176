"""Measure the longest wait of a command while the newest snapshot is deleted."""

import os
import random
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from bench.load_generator import Connection
from bench.sampling import Figure, RunOptions
from bench.targets import TargetUnderTest
from pyiscsi_target.admin.control import ask
from pyiscsi_target.client import parse_url
from pyiscsi_target.client.cdbs import test_unit_ready, write_16
from scripts.deletion import temporary_directory
from tests.support.servers.server import Setup, serving
from tests.support.storage.images import GIB, KIB

DISK_BYTES = GIB
HOSTS = {"random 4 KiB writes": 4 * KIB, "random 64 KiB writes": 64 * KIB}


def snapshot_deletion(target: TargetUnderTest, run: RunOptions) -> Iterator[Figure]:
    """The child has the whole disk's data, and a host writes to it without ever flushing."""
    for title, length_bytes in HOSTS.items():
        yield _measure(target, title, length_bytes)


def _measure(target: TargetUnderTest, title: str, length_bytes: int) -> Figure:
    setup = Setup({"data": {"path": "data.vhdx", "size": DISK_BYTES}})
    with (
        temporary_directory(dir=target.directory) as home,
        serving(setup, Path(home), command=target.prefix, source=target.source) as server,
        ThreadPoolExecutor() as pool,
    ):

        def request(name: str) -> None:
            ask(Path(home, "state"), name, disks=["data"], snapshot="one")

        def write(offset_bytes: int, data: bytes) -> float:
            began_s = time.monotonic()
            connection.start(write_16(offset_bytes // 512, len(data) // 512), data=data)
            connection.finish_one()
            return time.monotonic() - began_s

        request("snapshot")
        connection, data = Connection(parse_url(server.url()), digests=False), os.urandom(64 * KIB)
        connection.start(test_unit_ready())
        connection.finish_one()  # clears the unit attention of a new session
        for offset_bytes in range(0, DISK_BYTES, len(data)):
            write(offset_bytes, data)
        began_s, waits_s = time.monotonic(), [0.0]
        deletion = pool.submit(request, "delete-snapshot")
        while not deletion.done():
            waits_s.append(
                write(random.randrange(0, DISK_BYTES, length_bytes), data[:length_bytes])
            )
        deletion.result()
        took_s, longest_s = time.monotonic() - began_s, max(waits_s)
        connection.close()
    return Figure(
        f"Longest wait while a 1 GiB snapshot is deleted, {title}, QD 1",
        f"{longest_s:.2f} s (deleted in {took_s:.1f} s, at {len(waits_s) / took_s:.0f} IOPS)",
    )
