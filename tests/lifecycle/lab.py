"""A server with its drives, and what an operator can see of it."""

import contextlib
import os
import re
import signal
import tomllib
from collections.abc import AsyncIterator, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Self

from pyiscsi_target.admin.control import ask
from pyiscsi_target.backup.destination import REMOVED, VERIFY_LOCK, Backup, backups_in
from pyiscsi_target.client import Portal
from pyiscsi_target.storage.file.new_file import TEMPORARY_PREFIX
from tests.lifecycle.drives import FILLER, Drive, mounted, new_drive
from tests.lifecycle.processes import Json, Launcher, Process, require, until

NOBODY = 65534
DISKS = "data/disks"
DESTINATIONS = ("vault/backups", "data/backups")

_BUG = re.compile(r"Traceback|internal error|event=(internal_error|control_failed)")


@dataclass(frozen=True)
class Layout:
    """The machine of one seed."""

    data: str
    """The file system of the disks."""
    vault: str
    """The file system that has only backups."""
    user: int
    """The owner of the server and of all of its files."""
    config: str
    """The config file, with the state directory next to it."""

    @classmethod
    def choose(cls, random: Random) -> Self:
        data, vault = random.choices(("ext4", "xfs", "exfat"), (5, 2, 2), k=2)
        directory = "etc" if data == "exfat" else random.choice(("etc", "data"))
        return cls(data, vault, random.choice((0, NOBODY)), f"{directory}/config.toml")


@dataclass(frozen=True)
class View:
    """The state of a lab between two steps."""

    config_text: str
    listing: Json
    """The output of `disk list`."""
    status: Json | None
    backups: dict[Path, Backup]
    files: frozenset[Path]

    @property
    def config(self) -> Json:
        return tomllib.loads(self.config_text)

    @property
    def disks(self) -> dict[str, Json]:
        return {disk["name"]: disk for disk in self.listing["disks"]}

    @property
    def served(self) -> dict[str, Json]:
        return {disk["name"]: disk for disk in (self.status or {}).get("disks", ())}

    @property
    def jobs(self) -> dict[str, Json]:
        return self.config.get("backup_jobs", {})

    @property
    def snapshot_jobs(self) -> dict[str, Json]:
        return self.config.get("snapshot_jobs", {})

    @property
    def images(self) -> list[Path]:
        """The image files, whether or not they are in the config, without their snapshots."""
        is_image = re.compile(rf"/{DISKS}/[\w-]+\.(img|vhdx?)$").search
        return sorted(file for file in self.files if is_image(str(file)))

    def summary(self) -> set[object]:
        """Return the facts that a dry run or a rejected command must not change."""
        # One records damage. The others are from a killed command, and any edit removes them.
        ignored = ("verified.json", ".config.toml.tmp", ".config.toml.old")
        files = (file for file in self.files if file.name not in ignored)
        facts: set[object] = {self.config_text, *map(str, files)}
        for name, disk in self.disks.items():
            facts.add((name, disk["size_bytes"], self.served.get(name, {}).get("ready")))
            facts |= {(name, one["name"], one["complete"]) for one in disk["snapshots"]}
        return facts


class Lab:
    def __init__(self, launcher: Launcher, root: Path, layout: Layout, drives: list[Drive]) -> None:
        self.launcher, self.root, self.layout = launcher, root, layout
        self.data, self.vault = self.drives = drives
        self.config = root / layout.config
        self.state_dir = self.config.with_name("state")
        self.server: Process | None = None
        self.portal = Portal("127.0.0.1")

    def install(self) -> None:
        """Write a config without disks or targets."""
        for directory in (self.config.parent, self.root / DISKS):
            directory.mkdir(exist_ok=True)
        self.config.write_text(
            '[server]\nportals = ["127.0.0.1:0"]\nstate_dir = "state"\nweb = false\n'
            f'disk_folders = ["{self.root / DISKS}"]\n'
        )
        for path in (self.config.parent, self.root / DISKS, self.config):
            os.chown(path, self.layout.user, self.layout.user)

    async def start(self, arguments: Sequence[str], *, user: int, pause_after: int = 0) -> Process:
        return await self.launcher.start(arguments, self.root, user=user, pause_after=pause_after)

    async def finish(self, command: Process) -> None:
        """Wait for a command, and check that it did not crash."""
        status = await command.wait()
        crashed = _BUG.search(command.stderr) or (
            status not in (0, 1, 2) and not command.is_disturbed
        )
        require(not crashed, "commands do not crash", f"exit {status}\n{command.stderr}")

    async def start_server(self) -> None:
        self.server = server = await self.start(["serve", str(self.config)], user=self.layout.user)
        await until(lambda: server.status is not None or "portals: " in server.stdout, "serve")
        require(server.status is None, "the server starts", server.stderr)
        self.portal = Portal(
            "127.0.0.1", int(re.findall(r"portals: [\d.]+:(\d+)", server.stdout)[0])
        )

    async def stop_server(self, number: int = signal.SIGTERM) -> None:
        server, self.server = self.server, None
        if server is not None:
            server.send(number)
            status = await server.wait()
            require(not _BUG.search(server.stderr), "the server has no bugs", server.stderr)
            require(number == signal.SIGKILL or not status, "the server stops", server.stderr)

    def status(self) -> Json | None:
        if self.server is None:
            return None
        require(self.server.status is None, "the server keeps running", self.server.stderr)
        require(not _BUG.search(self.server.stderr), "the server has no bugs", self.server.stderr)
        return ask(self.state_dir, "status")

    async def view(self) -> View:
        """Wait until no job is running, and return the state."""

        def is_idle() -> bool:
            nonlocal status
            status = self.status()
            lists = [value for key, value in (status or {}).items() if key.endswith("_jobs")]
            return not any(job["running"] for jobs in lists for job in jobs)

        status = None
        await until(is_idle, "a job")
        arguments = ["disk", "list", "--config", str(self.config), "--json"]
        listing = await self.start(arguments, user=self.layout.user)
        await self.finish(listing)
        require(not listing.status, "disks can be listed", listing.stderr)
        files = frozenset(self.files())
        return View(self.config.read_text(), listing.result, status, self.backups(), files)

    def backups(self) -> dict[Path, Backup]:
        destinations = filter(Path.is_dir, (self.root / one for one in DESTINATIONS))
        return {one.path: one for destination in destinations for one in backups_in(destination)}

    def files(self) -> Iterator[Path]:
        """Yield the files on the drives, except for the state, empty locks and `leftovers`."""
        for top in {self.config.parent, self.data.path, self.vault.path}:
            for directory, _, names in os.walk(top):
                if Path(directory).is_relative_to(self.state_dir):
                    continue
                for file in (Path(directory, name) for name in names if name != FILLER):
                    if TEMPORARY_PREFIX not in str(file) and not _is_lock(file):
                        yield file

    def leftovers(self) -> list[Path]:
        """Return the temporary files of killed processes, which later commands must remove."""
        found = (one for drive in self.drives for one in drive.path.rglob(f"{TEMPORARY_PREFIX}*"))
        return [path for path in found if not path.is_relative_to(self.state_dir)]

    async def footprint(self) -> dict[str, int]:
        """Measure what the running server and its files take."""
        server = self.server
        assert server is not None
        reports = server.stdout.count("allocated_blocks=")
        server.send(signal.SIGRTMIN)
        await until(lambda: server.stdout.count("allocated_blocks=") > reports, "a collection")
        files = [*self.files()]
        state = [file for file in self.state_dir.rglob("*") if file.is_file()]
        return {
            "files": len(files),
            "file bytes": sum(file.stat().st_size for file in files),
            "state files": len(state),
            "state bytes": sum(len(file.read_bytes().rstrip(b"\0 \n")) for file in state),
            "descriptors": len(os.listdir(f"/proc/{server.pid}/fd")),
            "memory blocks": int(re.findall(r"allocated_blocks=(\d+)", server.stdout)[-1]),
        }


def _is_lock(file: Path) -> bool:
    """Return whether this is a lock, or the link that protects a destination from old versions."""
    return file.name.endswith(".lock") or file.name in (VERIFY_LOCK, REMOVED)


@contextlib.asynccontextmanager
async def new_lab(launcher: Launcher, root: Path, layout: Layout) -> AsyncIterator[Lab]:
    """Set up a lab in memory, at the new directory `root`."""
    with (
        mounted(root, "-t", "tmpfs", "-o", "mode=755", "tmpfs"),
        new_drive(root / "data", layout.data, layout.user) as data,
        new_drive(root / "vault", layout.vault, layout.user) as vault,
    ):
        (root / "output").mkdir()
        lab = Lab(launcher, root, layout, [data, vault])
        lab.install()
        try:
            yield lab
        finally:
            await launcher.kill_all()
