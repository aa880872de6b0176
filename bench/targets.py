"""The servers that are compared. Each has its own copy of the same images."""

import contextlib
import os
import random
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import pytest

from bench.page_cache import fill_cache
from scripts.deletion import temporary_directory
from tests.support.servers.server import ROOT, Server, Setup, serving
from tests.support.servers.tgtd import tgtd
from tests.support.storage.cold_file import evict
from tests.support.storage.images import GIB, MIB
from tests.support.system.capabilities import WRITABLE_RUN
from tests.support.system.process import run_tool, tool

IMAGE_BYTES = GIB
DISKS = 2
WRITE_THROUGH, WRITE_THROUGH_BYTES = DISKS, 256 * MIB  # the disk without a write cache
SLOW_DELAY = "50ms"


@dataclass(frozen=True)
class TargetUnderTest:
    """A running server, and what a measurement needs to start more of the same version."""

    name: str
    server: Server
    first_lun: int
    images: tuple[Path, ...]
    slow_lun: int | None = None  # a LUN whose I/O is delayed
    start_minimal: Callable[[], AbstractContextManager[TargetUnderTest]] | None = None
    source: Path = ROOT  # the checkout that the server runs from
    prefix: tuple[str, ...] = ()  # goes before the server's command
    directory: Path = Path()  # for temporary images
    _evicted: set[int] = field(default_factory=set, init=False, compare=False)

    @property
    def pid(self) -> int:
        return self.server.process.pid

    def url(self, disk: int = 0) -> str:
        return self.server.url(self.first_lun + disk)

    def warm_cache(self, disk: int = 0) -> None:
        """Write back dirty pages, and have the server read all of a disk into the page cache.

        Otherwise the storage below is measured, and large reads appear half as fast. Each image
        is evicted once beforehand, so that the program that wrote it has no influence.
        """
        for image in self.images:
            with image.open("rb") as file:
                os.fsync(file.fileno())
        if disk not in self._evicted:
            evict(self.images[disk])
            self._evicted.add(disk)
        fill_cache(self.url(disk))


def filled_image(path: Path, size_bytes: int = IMAGE_BYTES) -> Path:
    """Make an image without holes. All images have the same content."""
    chunk = random.Random(1).randbytes(8 * MIB)
    with path.open("wb") as file:
        for _ in range(size_bytes // len(chunk)):
            file.write(chunk)
    return path


def disk_command(source: Path, *arguments: object) -> None:
    """Run `pyiscsi-target disk` from the checkout `source`."""
    command = [sys.executable, "-m", "pyiscsi_target", "disk", *map(str, arguments)]
    run_tool(command, timeout_s=600, env={"PYTHONPATH": str(source)})


def _images(directory: Path) -> tuple[Path, ...]:
    directory.mkdir()
    cached = (filled_image(directory / f"disk{number}.img") for number in range(DISKS))
    return *cached, filled_image(directory / "uncached.img", WRITE_THROUGH_BYTES)


def pinned(pin: str) -> list[str]:
    return ["taskset", "-c", pin] if pin else []


@contextlib.contextmanager
def minimal_server(name: str, directory: Path, *, source: Path) -> Iterator[TargetUnderTest]:
    """Run a server with one small disk in memory."""
    with temporary_directory(dir=directory) as temporary:
        # By default, one address gets fewer sessions than the benchmark needs.
        limits = {"max_sessions": 1024}
        setup = Setup({"disk": {"path": "ram:", "size": MIB}}, target={"limits": limits})
        with serving(setup, Path(temporary), source=source) as server:
            yield TargetUnderTest(name, server, 0, ())


@contextlib.contextmanager
def this_server(name: str, directory: Path, *, source: Path, pin: str) -> Iterator[TargetUnderTest]:
    """Run the server of the repository at `source`."""
    images = _images(directory)
    disks: dict[str, dict[str, object]] = {
        f"disk{number}": {"path": image} for number, image in enumerate(images)
    }
    disks[f"disk{WRITE_THROUGH}"]["write_cache"] = False
    slow = directory / "slow.img"
    disks["slow"] = {"path": f"delay:{SLOW_DELAY}:{slow}", "size": IMAGE_BYTES}
    with serving(Setup(disks), directory, command=pinned(pin), source=source) as server:
        start_minimal = partial(minimal_server, name, directory, source=source)
        yield TargetUnderTest(
            name,
            server,
            0,
            images,
            slow_lun=len(images),
            start_minimal=start_minimal,
            source=source,
            prefix=tuple(pinned(pin)),
            directory=directory,
        )


def why_no_tgtd() -> str | None:
    """Return why tgtd cannot be started, or None if it can."""
    try:
        tool("tgtd")
    except pytest.skip.Exception as skipped:
        return str(skipped)
    if not WRITABLE_RUN.is_available:
        return "tgtd needs root"
    return None


@contextlib.contextmanager
def tgtd_server(directory: Path, *, pin: str) -> Iterator[TargetUnderTest]:
    """Run Debian's tgtd."""
    images = _images(directory)
    with tgtd(images, command=pinned(pin), uncached=(WRITE_THROUGH,)) as server:
        yield TargetUnderTest("tgtd", server, 1, images)


@contextlib.contextmanager
def checked_out(git_ref: str, directory: Path) -> Iterator[Path]:
    """Check out another version during the block, unless `git_ref` is the path of a checkout."""
    if Path(git_ref, "pyiscsi_target").is_dir():
        yield Path(git_ref).resolve()
        return
    git = ["git", "-C", str(ROOT), "worktree"]
    run_tool([*git, "add", "--detach", directory, git_ref])
    try:
        yield directory
    finally:
        subprocess.run([*git, "remove", "--force", str(directory)], check=False)
