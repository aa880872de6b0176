"""A server directory that tests back up and restore through the command line."""

import asyncio
import json
import os
import random
from contextlib import contextmanager
from pathlib import Path

from click.testing import CliRunner

from pyiscsi_target.admin.control import ask
from pyiscsi_target.cli import main
from pyiscsi_target.client import Portal, Session
from pyiscsi_target.storage.open import open_image
from tests.support.servers.server import TARGET, Setup, serving
from tests.support.storage.images import KIB, MIB, content_of_open

SIZE = 3 * MIB + 20 * KIB  # ends within a block and within a chunk


def run(*arguments, status=0):
    """Run a command in this process, and return its output."""
    result = CliRunner().invoke(main, [*map(str, arguments)], catch_exceptions=False)
    assert status in (None, result.exit_code), result.output
    return result.output


def content(seed, size_bytes=SIZE):
    """Return data and holes that are not aligned to chunks."""
    data, source = bytearray(size_bytes), random.Random(seed)
    for start in (0, 70_000, 2 * MIB - 8192, size_bytes - 512):
        part = source.randbytes(min(20_000, size_bytes - start))
        data[start : start + len(part)] = part
    return data


def read_image(path):
    """Return the content of an image in any format."""
    with open_image(path, read_only=True, parent_folders=None) as store:
        return content_of_open(store)


def images_in(directory):
    """Return the content of each disk of a restored server."""
    return {path.stem: read_image(path) for path in (directory / "config.disks").iterdir()}


def flip_bit(path, offset):
    """Damage a file as a drive would, without changing its modification time."""
    status = path.stat()
    path.chmod(0o600)
    with open(path, "r+b") as file:
        file.seek(offset)
        byte = file.read(1)[0]
        file.seek(offset)
        file.write(bytes([byte ^ 4]))
    path.chmod(status.st_mode)
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))


def damage(image, data):
    """Flip a bit of `data` where an image file stores it."""
    flip_bit(image, image.read_bytes().index(data))


class Lab:
    """A config with the raw disks "a" and "b", whose expected content is in `disks`."""

    def __init__(self, directory: Path, disks=None, **setup):
        self.directory = directory / "lab"
        self.directory.mkdir()
        self.destination = directory / "backups"
        self.disks = {}
        if disks is None:
            self.disks = {"a": content(1), "b": content(2)}
            disks = {name: {"path": f"{name}.img"} for name in self.disks}
            for name, data in self.disks.items():
                (self.directory / f"{name}.img").write_bytes(data)
        self.setup = Setup(disks, **setup)
        self.config = self.setup.write(self.directory)
        self.state_dir = self.directory / "state"
        self.state_dir.mkdir()
        self._restores = 0

    @contextmanager
    def serving(self):
        with serving(self.setup, self.directory) as self.server:
            yield self.server

    def session(self):
        return Session.connect(Portal(*self.server.address), TARGET)

    def write(self, disk, offset, data):
        """Write through the running server."""

        async def write():
            lun = [*self.setup.disks].index(disk)
            async with self.session() as session:
                await session.ready(lun)
                block_size = self.setup.disks[disk].get("block_size", 512)
                await session.write(lun, offset // block_size, data)

        asyncio.run(write())
        if disk in self.disks:
            self.disks[disk][offset : offset + len(data)] = data

    def back_up(self, *options, status=0):
        return run("backup", self.config, self.destination, *options, status=status)

    def backups(self):
        """Return the directories of the backups, oldest first."""
        return sorted(self.destination.glob("2*"))

    def listed(self):
        """Return the backups as `backups list` shows them, newest first."""
        report = json.loads(run("backups", "list", self.destination, "--json"))
        return report["destinations"][0]["backups"]

    def restored(self, *options, source=None, status=0):
        """Restore into a new directory, `into`. Returns its disks, and sets `output`."""
        self._restores += 1
        self.into = self.directory.parent / f"restored-{self._restores}"
        source = source or self.destination
        self.output = run("restore", source, self.into, "--yes", *options, status=status)
        return images_in(self.into) if (self.into / "config.toml").exists() else None

    def alerts(self):
        problems = ask(self.state_dir, "status")["problems"]
        return [one["text"] for one in problems if one["kind"].startswith("backup")]
