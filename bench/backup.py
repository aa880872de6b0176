"""Measure backups: how long the first and the next one take, and what a host notices."""

import os
import random
import re
import shutil
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from tempfile import TemporaryDirectory

from bench.generator import Connection
from bench.scenarios import Figure, RunOptions
from bench.subjects import Subject, filled_image
from pyiscsi_target.client import parse_url
from pyiscsi_target.client.cdbs import test_unit_ready, write_16
from tests.support.servers.server import Server, Setup, serving
from tests.support.storage.images import GIB, KIB
from tests.support.system.process import Child
from tests.support.system.small_file_system import small_file_system

DISK_BYTES = 10 * GIB
CHANGED_BYTES = DISK_BYTES // 100  # between two backups, in blocks of 4 KiB


def _folder(home: Path) -> AbstractContextManager[Path]:
    """Where files can share blocks: an XFS, if root measures."""
    if shutil.which("mkfs.xfs") is None or os.geteuid():
        return nullcontext(home)
    return small_file_system(home, "xfs", size_bytes=2 * DISK_BYTES)


def _writes(server: Server, goes_on: Callable[[int], bool]) -> list[float]:
    """Write 4 KiB at random places, one after the other. Return how long each write took."""
    connection = Connection(parse_url(server.url()), digests=False)
    connection.start(test_unit_ready())
    connection.finish_one()  # takes the unit attention of a new session
    took_s: list[float] = []
    while goes_on(len(took_s)):
        cdb = write_16(random.randrange(DISK_BYTES // (4 * KIB)) * 8, 8)
        began_s = time.monotonic()
        connection.start(cdb, data=os.urandom(4 * KIB))
        connection.finish_one()
        took_s.append(time.monotonic() - began_s)
    connection.close()
    return took_s


class _Backup:
    """A running backup. Afterwards, `text` says how long it took and what was written."""

    def __init__(self, subject: Subject, config: Path, folder: Path) -> None:
        command = [sys.executable, "-m", "pyiscsi_target", "backup", str(config), str(folder)]
        self._began_s = time.monotonic()
        self._child = Child(command, env={"PYTHONPATH": str(subject.source)}, merge=True)

    def runs(self, _: int = 0) -> bool:
        return self._child.running

    def wait(self) -> str:
        status = self._child.wait(timeout_s=1800)
        written = re.search(r": (.*? written)", self._child.output)
        if status or written is None:
            raise ValueError(self._child.output)
        return f"{time.monotonic() - self._began_s:.0f} s, {written[1]}"


def backup(subject: Subject, terms: RunOptions) -> Iterator[Figure]:
    """Back up a server of its own, with one raw disk."""
    with TemporaryDirectory(dir=subject.home) as directory:
        home = Path(directory)
        setup = Setup({"disk": {"path": filled_image(home / "disk.img", DISK_BYTES)}})
        with (
            _folder(home) as folder,
            serving(setup, home, command=subject.prefix, source=subject.source) as server,
        ):
            config = home / "config.toml"
            ends_s = time.monotonic() + terms.rounds * terms.duration_s
            alone = _writes(server, lambda _: time.monotonic() < ends_s)
            first = _Backup(subject, config, folder / "backups").wait()
            _writes(server, lambda count: count < CHANGED_BYTES // (4 * KIB))
            running = _Backup(subject, config, folder / "backups")
            meanwhile = _writes(server, running.runs)
            following = running.wait()
    yield Figure("first backup of a disk of 10 GiB", first)
    yield Figure("next backup, after 1 % has changed", following)
    for name, side in (("without a backup", alone), ("during the next backup", meanwhile)):
        median_s, p99_s = statistics.median(side), statistics.quantiles(side, n=100)[-1]
        value = f"{median_s * 1e6:.0f} us, 99th percentile {p99_s * 1e6:.0f} us"
        yield Figure(f"4 KiB write, 1 in flight, {name}", value)


BACKUP_FIGURES: dict[str, Callable[[Subject, RunOptions], Iterator[Figure]]] = {"backup": backup}
