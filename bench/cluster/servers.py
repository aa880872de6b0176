"""Serve the images of a comparison with this server or with tgtd, and put a load on them."""

import fcntl
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest

from bench.clients import MARGIN_S
from bench.cluster.emulated_drive import count_flushes
from bench.cluster.storage import ORIGINAL
from bench.cluster.workloads import COPY_ARGUMENTS, LOG_BYTES, Disk, Route, Storage
from bench.page_cache import fill_cache
from bench.sampling import Sample
from bench.targets import pinned
from pyiscsi_target.admin.control import ask
from scripts.deletion import temporary_directory
from tests.support.servers.server import TARGET, Server, Setup, serving
from tests.support.servers.tgtd import tgtd
from tests.support.storage.cold_file import evict
from tests.support.storage.images import MIB, sparse_image
from tests.support.system.meter import Meter
from tests.support.system.process import run_tool

LOOPBACK = "127.0.0.1"
_FICLONE = 0x40049409
_TGT_RBD = Path("/usr/lib/tgt/backing-store/bs_rbd.so")


@dataclass(frozen=True)
class ServedDisk:
    """A disk of a running server."""

    server: Server
    lun: int
    image: Path
    restore: Callable[[], object] | None = None  # returns to the newest snapshot, if there is one
    take_snapshot: Callable[[int], object] | None = None
    log: ServedDisk | None = None  # a disk of the server, for commits during the load

    def prepare(self, state: Disk) -> None:
        """Bring the disk and its snapshots into this state. `COPIED` then still needs the copy."""
        for file in self.image.parent.glob(f"{self.image.stem}*{self.image.suffix}"):
            evict(file)
        if state is Disk.CACHED:
            fill_cache(self.server.url(self.lun))
        if state is Disk.ZEROED:
            writes = [f"--cmd=write -P 0 {at} {MIB}" for at in range(0, LOG_BYTES, MIB)]
            options = ["--format=raw", "--cache=none", *writes, "--cmd=flush"]
            run_tool(["qemu-io", *options, self.server.url(self.lun)])


class LoadGenerator:
    """`cluster_load`, compiled into a directory."""

    def __init__(self, directory: Path, pin: str, *, reserves: bool = True) -> None:
        program = directory / "cluster_load"
        run_tool(["cc", "-O2", "-o", program, Path(__file__).with_name("cluster_load.c")])
        self._command = [*pinned(pin), program]
        if reserves:
            self._command.append("-p")

    def copy_to(self, disk: ServedDisk, size_bytes: int) -> None:
        """Overwrite a disk of this size as a host's file copy does, and flush it."""
        self.run(disk, f"{COPY_ARGUMENTS} -e -c {size_bytes // MIB}", MARGIN_S)

    def run(
        self, disk: ServedDisk, arguments: str, seconds: float, *, counts_flushes: bool = False
    ) -> Sample:
        if disk.log:
            arguments = arguments.format(log_lun=disk.log.lun)
        command = [*self._command, *arguments.split(), "-t", str(seconds)]
        host, port = disk.server.address
        command += ["-a", host, str(port), TARGET, str(disk.lun)]
        earlier_flushes = count_flushes(disk.image) if counts_flushes else 0
        with Meter(disk.server.process.pid) as meter:
            output = run_tool(command, timeout_s=seconds + MARGIN_S).stdout
        load_line, *log_lines = output.splitlines()
        iops, commands, _, p99_us = map(float, load_line.split())
        commits = None
        if log_lines:
            commits_per_s, commit_count, _, commit_p99_us = map(float, log_lines[0].split())
            commits = Sample(commits_per_s, cpu_us=0, peak_bytes=0, p99_ms=commit_p99_us / 1000)
            commands += commit_count  # the server's costs cannot be attributed to one load
        cpu_us = meter.cost.cpu_s * 1e6 / commands
        flushes = count_flushes(disk.image) - earlier_flushes if counts_flushes else 0
        return Sample(
            iops,
            cpu_us,
            meter.cost.peak_bytes,
            p99_us / 1000,
            flushes=flushes / commands,
            commits=commits,
        )


@contextmanager
def serve_images(
    images: Sequence[Path],
    storage: Storage,
    parent: Path,
    prefix: Sequence[str],
    source: Path,
    route: Route = Route.ANY,
    host: str = LOOPBACK,
) -> Iterator[list[ServedDisk]]:
    """Serve the images with the checkout `source`. Those that do not exist become thin disks."""
    with ExitStack() as stack:
        home = Path(stack.enter_context(temporary_directory(dir=parent)))
        disks: dict[str, dict[str, object]] = {}
        settings = {}
        for lun, image in enumerate(images):
            disk = disks[f"disk{lun}"] = {"path": image}
            if storage.kind == "ceph":
                disk["path"] = f"rbd:rbd/{image.name}"
                settings["ceph_conf"] = image.with_name("ceph.conf")
            elif not image.exists():
                disk["size"] = storage.empty_disk_bytes
            if storage.is_sparse:  # by default, a snapshot needs free space for 10% of the disk
                disk["space_warning"] = 0
            if route is Route.THREADS:
                disk["io_route"] = "threads"
        if route is Route.TWO_DRIVES:
            other = stack.enter_context(temporary_directory(dir="/dev/shm"))
            disks["other"] = {"path": Path(other, "other.img"), "size": MIB}
        if route is Route.NO_IO_URING:
            prefix = [*prefix, sys.executable, "-m", "tests.support.system.seccomp"]

        def request(name: str, lun: int, number: int) -> None:
            ask(home / "state", name, disks=[f"disk{lun}"], snapshot=f"s{number}", force=True)

        setup = Setup(disks, server=settings, portals=[f"{host}:0"])
        with serving(setup, home, command=prefix, source=source) as server:
            served = []
            for lun, image in enumerate(images):
                restore = None
                if storage.snapshots:
                    restore = partial(request, "restore", lun, storage.snapshots)
                take_snapshot = partial(request, "snapshot", lun)
                served.append(ServedDisk(server, lun, image, restore, take_snapshot))
            yield served


def _clone_original(image: Path) -> None:
    """Make a file share all of its blocks with its snapshot again, while tgtd keeps it open."""
    with image.with_name(ORIGINAL).open("rb") as original, image.open("r+b") as file:
        os.ftruncate(file.fileno(), 0)
        fcntl.ioctl(file, _FICLONE, original.fileno())


@contextmanager
def serve_images_with_tgtd(
    images: Sequence[Path], storage: Storage, prefix: Sequence[str], host: str
) -> Iterator[list[ServedDisk]]:
    """The same with tgtd."""
    stores, options = images, []
    if storage.kind == "ceph":
        if not _TGT_RBD.exists():
            pytest.skip("tgt-rbd is not installed")
        stores = [Path("rbd", image.name) for image in images]
        options = ["--bstype=rbd", f"--bsopts=conf={images[0].with_name('ceph.conf')}"]
    else:
        for image in images:
            if not image.exists():
                sparse_image(image, storage.empty_disk_bytes)
    with tgtd(stores, command=prefix, lun_options=options, host=host) as server:
        yield [
            ServedDisk(
                server, lun, image, partial(_clone_original, image) if storage.snapshots else None
            )
            for lun, image in enumerate(images, 1)
        ]
