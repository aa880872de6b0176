"""The CPU time for reading an aged disk, relative to the same data without snapshots.

An aged disk is a full dynamic VHDX whose snapshots hold scattered writes and trims, as a database
leaves them. AGED_GIB sets its size, and the numbers of writes and trims are proportional to it.
"""

import asyncio
import os
import random
import struct
import sys
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path

from bench.cluster.servers import LoadGenerator, ServedDisk, serve_images
from bench.cluster.storage import filled_images
from bench.cluster.workloads import Disk, Storage
from bench.progress import Progress
from bench.sampling import CpuComparison, RunOptions
from bench.targets import pinned
from pyiscsi_target.client import Session, parse_url
from scripts.deletion import temporary_directory
from tests.support.servers.server import ROOT, TARGET, Setup, serving
from tests.support.storage.images import GIB, KIB, MIB
from tests.support.system.meter import Meter
from tests.support.system.process import run_tool, tool

SECTION = "aged"
ROUTES = {"aged-direct": {}, "aged-threads": {"io_route": "threads"}}  # the settings of the disks
DISK_BYTES = int(float(os.environ.get("AGED_GIB", "1")) * GIB)
SNAPSHOTS = (0, 2, 8)  # of each disk; the first is the reference
SETUP_S_PER_GIB, ROUND_S_PER_GIB = 90, 110  # for the estimate

_WRITES_PER_GIB, _PAGE_BYTES = 30_000, 8 * KIB
_TRIMS_PER_GIB, _TRIM_BYTES = 100, 64 * KIB
_SCAN_BYTES, _SCAN_DEPTH = 512 * KIB, 8
_WRITE_DEPTH = 32
_SECTOR_BYTES = 512
_TIMEOUT_S = 3600
# Runs a command and prints its CPU time. The dry run keeps the imports out of that time.
_TIMED_COMMAND = """
import sys, time
from pyiscsi_target.cli import main
main([*sys.argv[1:], "--dry-run"], standalone_mode=False)
started_s = time.process_time()
status = main(sys.argv[1:], standalone_mode=False)
print(time.process_time() - started_s)
sys.exit(status)
"""


async def _trim(session: Session, lun: int, offset_bytes: int) -> None:
    """Send UNMAP with one descriptor."""
    lba, count = offset_bytes // _SECTOR_BYTES, _TRIM_BYTES // _SECTOR_BYTES
    parameters = struct.pack(">HH4xQI4x", 22, 16, lba, count)
    cdb = struct.pack(">B6xHx", 0x42, len(parameters))
    await session.good("UNMAP", lun, cdb, data_out=parameters)


async def age(disk: ServedDisk, size_bytes: int, snapshots: int) -> None:
    """Write and trim a disk. Its content does not depend on the number of snapshots."""
    generator = random.Random(1)
    periods = max(SNAPSHOTS)
    writes = _WRITES_PER_GIB * size_bytes // GIB // periods
    trims = max(1, _TRIMS_PER_GIB * size_bytes // GIB // periods)

    async def write(offsets: Iterator[int], page: bytes) -> None:
        for offset_bytes in offsets:
            await session.write(disk.lun, offset_bytes // _SECTOR_BYTES, page)

    portal = parse_url(disk.server.url()).portal
    async with Session.connect(portal, TARGET, timeout_s=_TIMEOUT_S) as session:
        await session.ready(disk.lun)
        for period in range(periods):
            if snapshots and period % (periods // snapshots) == 0:
                await asyncio.to_thread(disk.take_snapshot, period)
            offsets = iter(generator.sample(range(0, size_bytes, _PAGE_BYTES), writes))
            page = generator.randbytes(_PAGE_BYTES)
            await asyncio.gather(*(write(offsets, page) for _ in range(_WRITE_DEPTH)))
            for offset_bytes in generator.sample(range(0, size_bytes, _TRIM_BYTES), trims):
                await _trim(session, disk.lun, offset_bytes)


@dataclass(frozen=True)
class AgedBenchmark:
    """Measures each version of the server on the same images."""

    options: RunOptions
    directory: Path
    size_bytes: int
    versions: Mapping[str, Path]  # the checkouts, by name

    @cached_property
    def _generator(self) -> LoadGenerator:
        return LoadGenerator(self.directory, self.options.client_pin)

    def estimate_s(self, names: Sequence[str]) -> float:
        if not names:
            return 0
        rounds = len(names) * len(self.versions) * self.options.rounds
        return (SETUP_S_PER_GIB + rounds * ROUND_S_PER_GIB) * self.size_bytes / GIB

    def run(self, names: Sequence[str], progress: Progress) -> None:
        tool("cc")  # before the images are made, which takes long
        with self._aged_images() as images:
            for name in names:
                progress.measure(name, partial(self._compare, images, ROUTES[name]))

    @contextmanager
    def _aged_images(self) -> Iterator[list[Path]]:
        storage = Storage(self.size_bytes)
        names = [f"aged{count}.vhdx" for count in SNAPSHOTS]
        with filled_images(self.directory, storage, names) as directory:
            images = [directory / name for name in names]
            with serve_images(images, storage, self.directory, (), ROOT) as disks:
                for disk, snapshots in zip(disks, SNAPSHOTS, strict=True):
                    asyncio.run(age(disk, self.size_bytes, snapshots))
            yield images

    def _compare(
        self, images: Sequence[Path], settings: Mapping[str, str]
    ) -> Iterator[CpuComparison]:
        pairs = defaultdict(list)
        for _ in range(self.options.rounds):
            for version, source in self.versions.items():
                for title, times_s in self._run_round(images, settings, source).items():
                    if settings:
                        title += ", thread route"
                    if len(self.versions) > 1:
                        title = f"{version}: {title}"
                    for snapshots, time_s in zip(SNAPSHOTS[1:], times_s[1:], strict=True):
                        pairs[title, snapshots].append((time_s, times_s[0]))
        for (title, snapshots), rounds in pairs.items():
            disk = f"{self.size_bytes // MIB} MiB, {snapshots} snapshots"
            yield CpuComparison(SECTION, title, disk, rounds)

    def _run_round(
        self, images: Sequence[Path], settings: Mapping[str, str], source: Path
    ) -> dict[str, list[float]]:
        """Start a server, and return the CPU time of each operation for each image."""
        disks = {image.stem: {"path": image, **settings} for image in images}
        setup = Setup(disks, server={"disk_folders": ["clones"]})
        pin = pinned(self.options.server_pin)

        def command(*arguments: str) -> float:
            python = [*pinned(self.options.client_pin), sys.executable, "-P", "-c", _TIMED_COMMAND]
            line = [*python, *arguments, "--config", Path(home, "config.toml")]
            output = run_tool(line, timeout_s=_TIMEOUT_S, env={"PYTHONPATH": str(source)}).stdout
            return float(output.splitlines()[-1])

        def scan(disk: ServedDisk) -> float:
            reads = self.size_bytes // _SCAN_BYTES
            self._generator.run(
                disk, f"-s -b {_SCAN_BYTES} -d {_SCAN_DEPTH} -c {reads}", _TIMEOUT_S
            )
            return 0  # the initiator's time does not count

        def back_up(disk: ServedDisk) -> float:
            with temporary_directory(dir=self.directory) as destination:
                return command("backup", destination, "--format=vhdx", "--disk", disk.image.stem)

        def clone(disk: ServedDisk) -> float:
            return command("disk", "clone", disk.image.stem, f"clone{disk.lun}")

        operations = {"Uncached scan": scan, "Full backup": back_up, "Clone": clone}
        times_s = defaultdict(list)
        with (
            temporary_directory(dir=self.directory) as home,
            serving(setup, Path(home), command=pin, source=source) as server,
        ):
            for title, operation in operations.items():
                for lun, image in enumerate(images):
                    disk = ServedDisk(server, lun, image)
                    disk.prepare(Disk.UNCACHED)
                    with Meter(server.process.pid) as meter:
                        command_s = operation(disk)
                    times_s[title].append(meter.cost.cpu_s + command_s)
        return times_s
