"""The servers that are compared. Each has its own images, which are equal and in the page cache."""

import contextlib
import os
import random
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from tests.support.servers.server import ROOT, Server, Setup, serving
from tests.support.servers.tgtd import tgtd
from tests.support.storage.images import GIB, MIB
from tests.support.system.process import run_tool

IMAGE_BYTES = GIB
DISKS = 2
UNCACHED, UNCACHED_BYTES = DISKS, 256 * MIB  # the disk without a write cache
SLOW_DELAY = "50ms"


@dataclass(frozen=True)
class Subject:
    """A running server. `images` are those of its disks, and `slow_lun` is a slow one.

    `fresh` starts another server of this kind. To start more servers of the repository at `source`,
    put `prefix` before their command and their images into `home`.
    """

    name: str
    server: Server
    first_lun: int
    images: tuple[Path, ...]
    slow_lun: int | None = None
    fresh: Callable[[], AbstractContextManager["Subject"]] | None = None
    source: Path = ROOT
    prefix: tuple[str, ...] = ()
    home: Path = Path()

    @property
    def pid(self) -> int:
        return self.server.process.pid

    def url(self, disk: int = 0) -> str:
        return self.server.url(self.first_lun + disk)

    def settle(self, disk: int = 0) -> None:
        """Write back dirty pages, and read all of a disk into the page cache.

        Otherwise the measurement would be that of the storage below: large reads look half as fast.
        """
        for number, image in enumerate(self.images):
            with image.open("rb") as file:
                os.fsync(file.fileno())
                while number == disk and file.read(8 * MIB):
                    pass


def filled_image(path: Path, size_bytes: int = IMAGE_BYTES) -> Path:
    """Make an image without holes. All images have the same content."""
    chunk = random.Random(1).randbytes(8 * MIB)
    with path.open("wb") as file:
        for _ in range(size_bytes // len(chunk)):
            file.write(chunk)
    return path


def _images(directory: Path) -> tuple[Path, ...]:
    directory.mkdir()
    cached = (filled_image(directory / f"disk{number}.img") for number in range(DISKS))
    return *cached, filled_image(directory / "uncached.img", UNCACHED_BYTES)


def pinned(pin: str) -> list[str]:
    return ["taskset", "-c", pin] if pin else []


@contextlib.contextmanager
def bare_server(name: str, directory: Path, *, source: Path) -> Iterator[Subject]:
    """Run a server with one small disk in memory."""
    with tempfile.TemporaryDirectory(dir=directory) as home:
        # By default, one address gets fewer sessions than the benchmark needs.
        limits = {"max_sessions": 1024}
        setup = Setup({"disk": {"path": "ram:", "size": MIB}}, target={"limits": limits})
        with serving(setup, Path(home), source=source) as server:
            yield Subject(name, server, 0, ())


@contextlib.contextmanager
def this_server(name: str, directory: Path, *, source: Path, pin: str) -> Iterator[Subject]:
    """Run the server of the repository at `source`."""
    images = _images(directory)
    disks: dict[str, dict[str, object]] = {
        f"disk{number}": {"path": image} for number, image in enumerate(images)
    }
    disks[f"disk{UNCACHED}"]["write_cache"] = False
    slow = directory / "slow.img"
    disks["slow"] = {"path": f"delay:{SLOW_DELAY}:{slow}", "size": IMAGE_BYTES}
    with serving(Setup(disks), directory, command=pinned(pin), source=source) as server:
        fresh = partial(bare_server, name, directory, source=source)
        yield Subject(
            name,
            server,
            0,
            images,
            slow_lun=len(images),
            fresh=fresh,
            source=source,
            prefix=tuple(pinned(pin)),
            home=directory,
        )


@contextlib.contextmanager
def tgtd_server(directory: Path, *, pin: str) -> Iterator[Subject]:
    """Run Debian's tgtd."""
    images = _images(directory)
    with tgtd(images, command=pinned(pin), uncached=(UNCACHED,)) as server:
        yield Subject("tgtd", server, 1, images)


@contextlib.contextmanager
def checked_out(git_ref: str, directory: Path) -> Iterator[Path]:
    """Check out another version during the block."""
    git = ["git", "-C", str(ROOT), "worktree"]
    run_tool([*git, "add", "--detach", directory, git_ref])
    try:
        yield directory
    finally:
        subprocess.run([*git, "remove", "--force", str(directory)], check=False)
