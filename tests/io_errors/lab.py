"""A small lab that is cheap to copy, and the processes that run in it."""

import asyncio
import contextlib
import json
import os
import re
import shlex
import shutil
import signal
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from pathlib import Path

from pyiscsi_target.admin.control import ask
from pyiscsi_target.client import Credentials, Initiator, Portal, Session
from pyiscsi_target.disks.hosts import note
from pyiscsi_target.storage.file.file_mark import file_mark
from pyiscsi_target.util.user_directory import user_directories
from scripts.deletion import delete_tree, temporary_directory
from tests.io_errors import injection
from tests.io_errors.faults import Call, Fault
from tests.lifecycle.processes import TIMEOUT_S, Launcher, Process, launching, require, until
from tests.support.system.process import run_tool

TARGET = "iqn.2026-11.example.test:lab"
DRIVES = ("system", "disks", "extra", "vault", "unrelated")

_MEMORY = Path("/dev/shm")
_NEEDED_BYTES = 1 << 30  # the package keeps a reserve free
_BUG = re.compile(r"Traceback|internal error|event=(internal_error|control_failed)")


@dataclass(frozen=True)
class Saved:
    """A copy of a lab."""

    directory: Path
    marks: dict[Path, str | None]
    """The mark that each file had in the lab."""


class Lab:
    """The directory `root` has one directory for each of the `DRIVES`. Commands run in `system`."""

    def __init__(self, launcher: Launcher, directory: Path) -> None:
        self.root = directory / "above/lab"
        self.cwd = self.root / "system"
        self.server: Process | None = None
        self.fault: Fault | None = None
        """The fault of the processes that start from now on. Only `armed` lets it happen."""
        self.dead_drive: str | None = None
        self.share: tuple[int, str, str] | None = None
        """A FUSE daemon, its drive, and a pattern for the stack of the call that kills it."""
        self.user = 0
        """The user of new processes, or 0 for the current one."""
        self.has_failed = False
        """Whether the fault has happened in the last `armed` block."""
        self.log: list[Process] = []
        """The processes since the lab was last loaded."""
        self._launcher, self._directory = launcher, directory
        self._switch, self._record = directory / "switch", directory / "calls"
        self._original_marks: dict[str | None, str | None] = {}
        self._loaded: tuple[Saved, object] | None = None
        self._copies = 0
        directory.chmod(0o755)
        (directory / "output").mkdir()
        self._switch.write_bytes(bytes(injection.SWITCH_BYTES))
        self._record.touch()
        for file in (self._switch, self._record):
            file.chmod(0o666)
        for drive in DRIVES:
            (self.root / drive).mkdir(parents=True)

    # Files

    def paths(self, *drives: str) -> Iterator[Path]:
        for drive in drives or DRIVES:
            for directory, _, names in (self.root / drive).walk():
                yield directory
                yield from (directory / name for name in names)

    def version(self, *drives: str) -> object:
        """Return a value that changes with any file on these drives."""
        found = {}
        for path in self.paths(*drives):
            with contextlib.suppress(FileNotFoundError):  # the server may be running
                status = path.lstat()
                found[path] = status.st_ino, status.st_size, status.st_ctime_ns
        return found

    def save(self) -> Saved:
        self._copies += 1
        copy = self._directory / f"saved-{self._copies}"
        run_tool(["cp", "-a", "--sparse=always", self.root, copy])
        marks = {path: file_mark(path) for path in self.paths()}
        return Saved(copy, {path: self._original_marks.get(it, it) for path, it in marks.items()})

    def load(self, saved: Saved) -> None:
        """Replace the lab with a copy, unless it is an unchanged one. No process may be running."""
        self.log.clear()
        # A server that cannot save its stale hosts notes them outside the lab.
        (user_directories(self.cwd / "state")[0] / note.NAME).unlink(missing_ok=True)
        delete_tree(self._directory / "output")
        (self._directory / "output").mkdir()
        if self._loaded != (saved, self.version()):
            delete_tree(self.root)
            run_tool(["cp", "-a", saved.directory, self.root])
            self._original_marks = {file_mark(path): mark for path, mark in saved.marks.items()}
            self._loaded = saved, self.version()

    def shell(self, script: str) -> None:
        run_tool(["sh", "-ec", f'cd "$0"; {script}', self.root])

    # Faults

    @contextlib.contextmanager
    def armed(self) -> Iterator[None]:
        """Let the `fault` happen during the block, or without one, record the `calls`."""
        os.truncate(self._record, 0)
        with self._switch.open("r+b", buffering=0) as switch:
            os.pwrite(switch.fileno(), bytes([injection.ARMED]), 0)
            try:
                yield
            finally:
                self.has_failed = os.pread(switch.fileno(), 1, 0)[0] == injection.TRIPPED
                os.pwrite(switch.fileno(), bytes([injection.HEALTHY]), 0)

    def calls(self) -> list[Call]:
        return [Call(*json.loads(line)) for line in self._record.read_text().splitlines()]

    # Processes

    async def _start(self, words: list[str], role: str, *, runs_jobs: bool = False) -> Process:
        process = await self._launcher.start(
            words,
            self._directory,
            cwd=self.cwd,
            user=self.user,
            plugin=injection.__file__,
            role=role,
            root=self.root,
            fault=self.fault and self.fault._asdict(),
            dead_drive=self.dead_drive,
            share=self.share,
            switch=self._switch,
            record=self._record,
            marks=self._original_marks,
            runs_jobs=runs_jobs,
        )
        self.log.append(process)
        return process

    async def run(self, command: str) -> Process:
        """Run a command, in which {1} stands for the oldest backup, and {root} for the lab."""
        backups = sorted(self.root.glob("vault/backups/2*"))
        return await self.run_words(shlex.split(command.format(None, *backups, root=self.root)))

    async def run_words(self, words: list[str]) -> Process:
        process = await self._start(words, "command")
        await process.wait()
        return process

    async def start_server(self, config: str = "config.toml", *, runs_jobs: bool = False) -> None:
        """Wait until a new server is listening. If it exits instead, `server` remains None."""
        server = await self._start(["serve", config], "server", runs_jobs=runs_jobs)
        await until(lambda: server.status is not None or "portals: " in server.stdout, "serve")
        if server.status is None:
            self.server = server

    async def wait_until_idle(self) -> None:
        """Wait for the work that a new server does in the background, and for its log."""
        if (server := self.server) is not None:
            # Work that passes between two threads can escape a single look.
            await until(lambda: not any(server.is_busy for _ in range(3)), "the start")

    async def wait_for_reopening(self) -> None:
        """Wait until no disk is offline because of the fault. The server retries them by itself."""

        def has_recovered() -> bool:
            disks = ask(self.cwd / "state", "status")["disks"]
            # A half-restored disk stays offline until the restore is repeated.
            marked = {file.stem for file in self.cwd.glob("state/*.restoring")}
            retried = [disk for disk in disks if disk["name"] not in marked]
            return not any(cause in (disk["problem"] or "") for disk in retried)

        if self.server is not None and self.fault is not None:
            cause = os.strerror(self.fault.errno)
            await until(has_recovered, "reopening the disks")

    async def stop_server(self) -> None:
        server, self.server = self.server, None
        if server is not None:
            server.send(signal.SIGTERM)
            await server.wait()

    async def kill_all(self) -> None:
        self.server = None
        await self._launcher.kill_all()

    async def log_in(self, host: str, credentials: Credentials | None = None) -> Session:
        assert self.server is not None
        port = int(re.findall(r"portals: [\d.]+:(\d+)", self.server.stdout)[0])
        initiator = Initiator(host, isid=b"\x40\0\0\0\0\1", credentials=credentials)
        portal = Portal("127.0.0.1", port)
        return await Session.connect(portal, TARGET, initiator, timeout_s=TIMEOUT_S)

    def require_no_crash(self) -> None:
        for process in self.log:
            has_crashed = _BUG.search(process.stderr) or process.status not in (None, 0, 1, 2)
            require(not has_crashed, "no traceback")
        require(self.server is None or self.server.status is None, "the server keeps running")

    def transcript(self) -> str:
        lines = []
        for process in self.log:
            lines.append(f"$ {shlex.join(process.arguments)}  # status {process.status}")
            is_server = process.arguments[0] == "serve"
            output = process.stderr if is_server else process.stdout + process.stderr
            lines += [line for line in output.splitlines() if " level=info " not in line]
        return "\n".join(lines).replace(f"{self.root}/", "")


@contextlib.asynccontextmanager
async def new_lab(checkout: Path) -> AsyncIterator[Lab]:
    """Yield an empty lab for the package in `checkout`, in memory if there is room."""
    has_room = os.access(_MEMORY, os.W_OK) and shutil.disk_usage(_MEMORY).free > _NEEDED_BYTES
    with temporary_directory(prefix="io-errors-", dir=_MEMORY if has_room else None) as directory:
        async with launching(checkout) as launcher:
            try:
                yield Lab(launcher, await asyncio.to_thread(Path(directory).resolve))
            finally:
                await launcher.kill_all()
