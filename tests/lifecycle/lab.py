"""A server with its drives, and what an operator can see of it."""

import contextlib
import os
import re
import signal
import struct
import tomllib
import uuid
from collections.abc import AsyncIterator, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from random import Random
from typing import Self

from pyiscsi_target.admin.control import ask
from pyiscsi_target.backup.destination import REMOVED, VERIFY_LOCK, Backup, backups_in
from pyiscsi_target.client import Portal
from pyiscsi_target.storage.file.new_file import TEMPORARY_PREFIX
from tests.lifecycle.drives import FILLER, Drive, in_memory, run
from tests.lifecycle.processes import Json, Launcher, Process, require, until
from tests.support.storage.stored_files import Section, is_listed

NOBODY = 65534
DISKS, MORE_DISKS = DISK_DIRECTORIES = "data/disks", "extra/disks"
DISC = "output/setup.iso"
HOME = "output/home"
DESTINATIONS = ("vault/backups", "data/backups")

_BOOT_ID = "/proc/sys/kernel/random/boot_id"
_TEMPORARY = re.compile(r"/\.(unfinished|removed)/|\.tmp(\.\w+)?$|\.toml\.old$|/verified\.json\.")
_BUG = re.compile(r"Traceback|internal error|event=(internal_error|control_failed|task_failed)")
_LOST_FILE = re.compile(r'event=disk_file_lost .*?path="?([^\s"]+)')
_NO_FALSE_ALERT = "only a lost file is reported as lost"


@dataclass(frozen=True)
class Layout:
    """The machine of one seed."""

    data: str
    """The file system of the disks."""
    extra: str
    """The file system of a second drive for disks."""
    vault: str
    """The file system that has only backups."""
    user: int
    """The owner of the server and of all of its files."""
    config: str
    """The config file, with the state directory next to it."""

    @classmethod
    def choose(cls, number: int, *, needs_snapshots: bool) -> Self:
        random = Random(number)
        data, extra, vault = random.choices(("ext4", "xfs", "exfat"), (5, 2, 2), k=3)
        if needs_snapshots and data == "exfat":  # it has no hard links
            data = "ext4"
        directory = "system" if data == "exfat" else random.choice(("system", "data"))
        return cls(data, extra, vault, (NOBODY, 0)[number % 2], f"{directory}/etc/config.toml")


@dataclass(frozen=True)
class Machine:
    """What the processes of a lab see of the machine that runs them."""

    name: str = "server"
    mac: int = 1
    is_container: bool = False


@dataclass(frozen=True)
class View:
    """The state of a lab between two steps."""

    config_text: str
    listing: Json
    """The output of `disk list`."""
    status: Json | None
    backups: dict[Path, Backup]
    files: dict[Path, object]
    """For each file, a value that changes with its content."""

    @cached_property
    def config(self) -> Json:
        return tomllib.loads(self.config_text)

    @property
    def targets(self) -> dict[str, Json]:
        return self.config.get("targets", {})

    def target(self, short_name: str) -> Json | None:
        return next((it for name, it in self.targets.items() if short(name) == short_name), None)

    @property
    def alerts(self) -> list[Json]:
        """All alerts. `problems` lacks the advisory ones, but older releases have only that."""
        status = self.status or {}
        return status.get("alerts", status.get("problems", []))

    def snapshots(self, disk: str) -> dict[str, Json]:
        return {one["name"]: one for one in self.disks.get(disk, {}).get("snapshots", ())}

    @cached_property
    def disks(self) -> dict[str, Json]:
        """The disks, without the DVD drives."""
        return {disk["name"]: disk for disk in self.listing["disks"] if disk["format"] != "dvd"}

    @property
    def dvd_drives(self) -> dict[str, Json]:
        return {disk["name"]: disk for disk in self.listing["disks"] if disk["format"] == "dvd"}

    @cached_property
    def served(self) -> dict[str, Json]:
        return {
            disk["name"]: disk
            for disk in (self.status or {}).get("disks", ())
            if disk["name"] in self.disks
        }

    @property
    def jobs(self) -> dict[str, Json]:
        return self.config.get("backup_jobs", {})

    @property
    def snapshot_jobs(self) -> dict[str, Json]:
        return self.config.get("snapshot_jobs", {})

    @property
    def images(self) -> list[Path]:
        """The image files, whether or not they are in the config, without their snapshots."""
        is_image = re.compile(r"/disks/[\w-]+\.(img|vhdx?)$").search
        return sorted(file for file in self.files if is_image(str(file)))

    @property
    def closed_files(self) -> dict[Path, object]:
        """The `files` that hosts and the server never write to."""
        served = {Path(disk["path"]) for disk in self.disks.values()}
        return {
            file: version
            for file, version in self.files.items()
            if not (file in served or is_temporary(file))
        }

    def summary(self) -> set[object]:
        """Return the facts that a dry run, a rejected command and a power cut must not change."""
        # One records damage. Any command may remove what a killed one has left.
        files = (one for one in self.files if one.name != "verified.json" and not is_temporary(one))
        facts: set[object] = {self.config_text, *map(str, files)}
        facts |= {("detached", one["name"], one["path"]) for one in self.listing["detached"]}
        for name, disk in self.disks.items():
            facts.add((name, disk["size_bytes"], disk["wwn"]))
            keys = ("name", "complete", "description", "job", "exempt")
            facts |= {(name, *map(one.get, keys)) for one in disk["snapshots"]}
        return facts


def is_temporary(file: Path) -> bool:
    return bool(_TEMPORARY.search(str(file)))


def short(target: str) -> str:
    return target.rpartition(":")[2]


class Lab:
    def __init__(self, launcher: Launcher, root: Path, layout: Layout) -> None:
        self.launcher, self.root, self.layout = launcher, root, layout
        kinds = {
            "system": "ext4",
            "data": layout.data,
            "extra": layout.extra,
            "vault": layout.vault,
        }
        self.drives = {name: Drive(root / name, kind, layout.user) for name, kind in kinds.items()}
        self.config = root / layout.config
        self.state_dir = self.config.with_name("state")
        self.machine = Machine()
        self.server: Process | None = None
        self.portal = Portal("127.0.0.1")
        self.lost_files: set[Path] = set()
        """The files that the running server may report as lost."""
        self._lister: Process | None = None
        self._gauge = root / "output/gauge"

    def drive_of(self, path: Path | str) -> Drive:
        return self.drives[(self.root / path).relative_to(self.root).parts[0]]

    def install(self) -> None:
        """Write a config without disks or targets."""
        directories = [self.root / one for one in DISK_DIRECTORIES]
        for directory in (self.config.parent, *directories):
            directory.mkdir(exist_ok=True)
        self.config.write_text(
            '[server]\nportals = ["127.0.0.1:0"]\nstate_dir = "state"\nweb = false\n'
            "login_timeout_s = 300\nping_timeout_s = 300\n"  # the machine may be busy
            f"disk_folders = {[*map(str, directories)]}\n"
        )
        for path in (self.config.parent, *directories, self.config):
            os.chown(path, self.layout.user, self.layout.user)

    def settle(self) -> None:
        for drive in self.drives.values():
            drive.settle()

    def change_boot_id(self) -> None:
        """Make the processes that start from now on believe that the machine has rebooted."""
        (self.root / "output/boot_id").write_text(f"{uuid.uuid4()}\n")

    def save(self, directory: Path) -> None:
        """Copy the drives of a stopped server into a directory, from which `new_lab` loads them."""
        for drive in self.drives.values():
            drive.unmount()
            run("cp", "--sparse=always", drive.medium, directory)

    def reset_gauge(self) -> dict[Drive, int]:
        """Return the free bytes of each drive, from which `lowest_free_bytes` starts again."""
        free = {drive: drive.free_bytes for drive in self.drives.values()}
        with open(self._gauge, "r+b") as file:
            file.write(struct.pack("4i", *free.values()))
        return free

    def lowest_free_bytes(self) -> dict[Drive, int]:
        lowest = zip(
            self.drives.values(), struct.unpack("4i", self._gauge.read_bytes()), strict=True
        )
        return {drive: min(seen_bytes, drive.free_bytes) for drive, seen_bytes in lowest}

    async def start(self, arguments: Sequence[str], **options) -> Process:
        """Start a command, by default as the server's user. See `Launcher.start`."""
        drives = [drive.path for drive in self.drives.values()]
        options = {"user": self.layout.user, "gauge": self._gauge, "drives": drives, **options}
        options |= {"machine": vars(self.machine), "home": self.root / HOME}
        return await self.launcher.start(arguments, self.root, **options)

    async def finish(self, command: Process) -> None:
        """Wait for a command, and check that it did not crash."""
        status = await command.wait()
        crashed = _BUG.search(command.stderr) or (
            status not in (0, 1, 2) and not command.is_disturbed
        )
        require(not crashed, "commands do not crash", f"exit {status}\n{command.stderr}")

    async def start_server(self) -> None:
        self.server = server = await self.start(["serve", str(self.config)])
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
            self._check_log(server.stderr)
            require(number == signal.SIGKILL or not status, "the server stops", server.stderr)

    def status(self) -> Json | None:
        if self.server is None:
            return None
        require(self.server.status is None, "the server keeps running", self.server.stderr)
        status = ask(self.state_dir, "status")
        self._check_log(self.server.stderr)
        for alert in status.get("alerts", ()):
            require(self.lost_files or alert["kind"] != "disk_file_lost", _NO_FALSE_ALERT, alert)
        return status

    def _check_log(self, log: str) -> None:
        require(not _BUG.search(log), "the server has no bugs", log)
        for path in _LOST_FILE.findall(log):
            require(Path(path) in self.lost_files, _NO_FALSE_ALERT, path)

    async def view(self) -> View:
        """Wait until no job is running, and return the state."""

        def is_idle() -> bool:
            nonlocal status
            status = self.status()
            lists = [value for key, value in (status or {}).items() if key.endswith("_jobs")]
            return not (any(job["running"] for jobs in lists for job in jobs) or _has_job_worker())

        status = None
        await until(is_idle, "a job")
        if self._lister is None:
            arguments = ["disk", "list", "--config", str(self.config), "--json"]
            self._lister = await self.start(arguments, repeats=True)
        else:
            self._lister.resume()
        await self._lister.paused_or_ended()
        details = f"exit {self._lister.status}\n{self._lister.stderr}"
        require(self._lister.is_paused, "disks can be listed", details)
        stats = {file: file.lstat() for file in self.files()}
        files = {file: (one.st_ino, one.st_size, one.st_mtime_ns) for file, one in stats.items()}
        return View(self.config.read_text(), self._lister.result, status, self.backups(), files)

    def backups(self) -> dict[Path, Backup]:
        destinations = filter(Path.is_dir, (self.root / one for one in DESTINATIONS))
        return {one.path: one for destination in destinations for one in backups_in(destination)}

    def files(self) -> Iterator[Path]:
        """Yield the files on the drives, except for the state, locks, journals and `leftovers`."""
        for drive in self.drives.values():
            for directory, subdirectories, names in os.walk(drive.path):
                if directory == str(self.state_dir) or TEMPORARY_PREFIX in directory:
                    subdirectories.clear()
                else:
                    yield from (Path(directory, one) for one in names if not _is_ignored(one))

    def undocumented_files(self) -> Iterator[Path]:
        """Yield the files of a kind that the reference does not list."""
        sections = {self.state_dir: Section.STATE}
        sections |= {self.root / directory: Section.IMAGES for directory in DISK_DIRECTORIES}
        sections |= {self.root / directory: Section.BACKUPS for directory in DESTINATIONS}
        for top, section in sections.items():
            for directory, _, names in os.walk(top):
                relative = Path(directory).relative_to(top)
                for name in names:
                    if not is_listed(section, relative / name):
                        yield Path(directory, name)

    def leftovers(self) -> list[Path]:
        """Return the temporary files of killed processes, which later commands must remove."""
        found = self.root.rglob(f"{TEMPORARY_PREFIX}*")
        return [path for path in found if not path.is_relative_to(self.state_dir)]

    async def footprint(self) -> dict[str, int]:
        """Measure what the running server and its files take."""
        server = self.server
        assert server is not None
        reports = server.stdout.count("allocated_blocks=")
        server.send(signal.SIGRTMIN)
        await until(lambda: server.stdout.count("allocated_blocks=") > reports, "a collection")
        files = [*self.files()]
        # The histories have their own limits, and are written with a delay.
        state = [
            file
            for file in self.state_dir.rglob("*")
            if file.is_file() and not file.name.startswith("history-")
        ]
        return {
            "files": len(files),
            "file bytes": sum(file.stat().st_size for file in files),
            "state files": len(state),
            "state bytes": sum(len(file.read_bytes().rstrip(b"\0 \n")) for file in state),
            "descriptors": len(os.listdir(f"/proc/{server.pid}/fd")),
            "memory blocks": int(re.findall(r"allocated_blocks=(\d+)", server.stdout)[-1]),
        }


def _has_job_worker() -> bool:
    """Return whether a job's process exists. It outlives its cancellation or server briefly."""
    for pid in filter(str.isdigit, os.listdir("/proc")):  # only those of this PID namespace
        with contextlib.suppress(OSError), open(f"/proc/{pid}/cmdline", "rb") as file:
            if b"job_worker" in file.read():
                return True
    return False


def _is_ignored(name: str) -> bool:
    # The last is a link that protects a destination from old versions.
    return (
        name.endswith((".lock", ".journal"))
        or TEMPORARY_PREFIX in name
        or name in (FILLER, VERIFY_LOCK, REMOVED)
    )


@contextlib.asynccontextmanager
async def new_lab(
    launcher: Launcher, root: Path, layout: Layout, saved: Path | None = None
) -> AsyncIterator[Lab]:
    """Set up an empty or a `saved` lab in memory, at the new directory `root`."""
    with in_memory(root):
        (root / "output").mkdir()
        (root / HOME).mkdir()
        os.chown(root / HOME, layout.user, layout.user)
        (root / "output/gauge").write_bytes(bytes(16))
        (root / DISC).write_bytes(bytes(1 << 16))
        lab = Lab(launcher, root, layout)
        for drive in lab.drives.values():
            if saved is None:
                drive.format()
            else:
                run("cp", "--sparse=always", saved / drive.medium.name, drive.medium)
                drive.mount()
        if saved is None:
            lab.install()
        lab.change_boot_id()
        run("mount", "--bind", root / "output/boot_id", _BOOT_ID)  # in this namespace's /proc
        try:
            yield lab
        finally:
            await launcher.kill_all()
            run("umount", "--lazy", _BOOT_ID)
