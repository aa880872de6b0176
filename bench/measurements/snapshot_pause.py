"""Measure the longest wait of a read while a large chain's snapshots are changed."""

import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from bench.load_generator import Connection
from bench.sampling import Figure, RunOptions
from bench.targets import TargetUnderTest
from pyiscsi_target.admin.control import ask
from pyiscsi_target.client import parse_url
from pyiscsi_target.client.cdbs import read_16
from tests.support.servers.server import Setup, serving
from tests.support.storage.images import GIB
from tests.support.storage.large_chains import large_chain

CHAINS = (  # title, suffix, size, snapshots, disks, goal
    ("200 GiB VHDX with 4 half-full snapshots", ".vhdx", 200 * GIB, 4, 1, 0.3),
    ("four such disks together", ".vhdx", 200 * GIB, 4, 4, 0.5),
    ("almost empty 2040 GiB VHD", ".vhd", 2040 * GIB, 1, 1, 0.3),
    ("1 GiB VHDX with 48 snapshots", ".vhdx", GIB, 48, 1, 0.3),
)
STEPS = (("taking", "snapshot"), ("restoring", "restore"), ("deleting", "delete-snapshot"))


def snapshot_pause(target: TargetUnderTest, run: RunOptions) -> Iterator[Figure]:
    """The files are sparse, and a host reads from the first disk every 2 ms."""
    for title, suffix, size_bytes, snapshots, disks, goal_s in CHAINS:
        with tempfile.TemporaryDirectory(dir=target.directory) as home:
            names = [f"data{number}" for number in range(disks)]
            for name in names:
                large_chain(Path(home, name + suffix), size_bytes, snapshots)
            waits_s = _longest_waits(target, Path(home), names, suffix)
        yield Figure(
            f"Longest wait for a snapshot, {title}",
            ", ".join(f"{step} {wait_s:.2f} s" for step, wait_s in waits_s.items()),
            f"at most {goal_s:g} s",
            max(waits_s.values()) <= goal_s,
        )


def _longest_waits(
    target: TargetUnderTest, home: Path, names: list[str], suffix: str
) -> dict[str, float]:
    # By default, a snapshot needs free space for 10% of each of these large disks.
    setup = Setup({name: {"path": name + suffix, "space_warning": 0} for name in names})
    longest_s: dict[str, float] = {}
    with (
        serving(setup, home, command=target.prefix, source=target.source) as server,
        ThreadPoolExecutor() as pool,
    ):
        connection = Connection(parse_url(server.url()), digests=False)

        def wait_for_read() -> float:
            began_s = time.monotonic()
            connection.start(read_16(0, 1), read_bytes=512)
            connection.finish_one()
            return time.monotonic() - began_s

        for step, request in STEPS:
            arguments = {"disks": names, "snapshot": "new", "force": True}
            change, waits_s = pool.submit(ask, home / "state", request, **arguments), [0.0]
            while not change.done():
                waits_s.append(wait_for_read())
                time.sleep(0.002)
            change.result()
            longest_s[step] = max(waits_s)
        connection.close()
    return longest_s
