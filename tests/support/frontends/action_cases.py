"""Scenarios that together use every operator action. A new action needs a step in `SCENARIOS`.

Each step is previewed and applied through the web UI and the CLI, on Linux and on Windows, and once
more while the server's event loop is traced.
"""

import asyncio
import re
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path
from typing import Any

import pytest

from pyiscsi_target.admin.control import Json, ask
from pyiscsi_target.admin.jobs import process
from pyiscsi_target.client import Initiator, LoginRefused, Portal, Reservations, Session
from tests.support.protocol.peer import INITIATOR
from tests.support.servers.live import MIB, Live
from tests.support.servers.recipients import shared_webhook
from tests.support.servers.server import TARGET
from tests.support.system.fake_devices import FakeDevices

OTHER = "iqn.2026-11.example.test:other"
NODE = "iqn.2026-11.example.test:node2"
IMAGES = {"raw": "disks/raw.img", "vhd": "disks/vhd.vhd", "vhdx": "disks/vhdx.vhdx"}
CONFIG: dict[str, Any] = {
    "server": {"backup_folder": "backups"},
    "disks": {name: {"path": path, "size": 2 * MIB} for name, path in IMAGES.items()},
    "targets": {TARGET: {"initiators": [INITIATOR]}},
}
"""The arguments of `config_of` for the server on which each scenario starts."""


class Lab(ABC):
    """A running server with `CONFIG`, whose files are in `directory`."""

    directory: Path
    portal: Portal

    def path(self, name: str | Path) -> str:
        """Return the absolute path of a file in the directory, as the server writes it."""
        return str(self.directory / name)

    @abstractmethod
    async def status(self) -> Json:
        """Return the server's status report."""

    @abstractmethod
    async def start_endless_job(self) -> None:
        """Start the backup job "nightly" so that it cannot finish."""

    @abstractmethod
    async def plug_device(self) -> None:
        """Put a block device at disks/device.img, or replace it with a different one."""

    def webhook(self) -> str:
        """Return the URL of a local server that accepts notifications."""
        return f"http://127.0.0.1:{shared_webhook().port}/hook"

    async def use_disks(self) -> None:
        """Write to each disk, and register on the first."""
        async with Session.connect(self.portal, TARGET, Initiator(INITIATOR)) as host:
            for lun in range(len(IMAGES)):
                await host.ready(lun)
                for fua in (True, False):
                    await host.write(lun, 0, b"data" * 1024, fua=fua)
            await Reservations(host, 0).register(1)

    async def state(self) -> Json:
        """Return what actions can change, in a form that is the same for equivalent servers."""
        status, config = await self.status(), self.directory / "config.toml"
        files = (path.relative_to(self.directory) for path in self.directory.rglob("*"))
        return {
            "config": self.portable(config.read_text(encoding="utf-8")),
            "files": sorted(self.portable(str(one)) for one in files if one.parts[0] != "state"),
            "disks": {
                disk["name"]: (disk["size_bytes"], disk["problem"], disk["read_only"])
                for disk in status["disks"]
            },
            "keys": [len(disk["reservations"]["registrations"]) for disk in status["disks"]],
            "targets": status["targets"],
            "denied": sorted(filter(None, (one["initiator"] for one in status["problems"]))),
            "jobs": [(job["name"], job["running"]) for job in status["backup_jobs"]],
        }

    async def settled_state(self) -> Json:
        """Return the state once no backup job is running. The web UI does not wait for a job."""
        while True:
            state = await self.state()
            if not any(running for _, running in state["jobs"]):
                return state
            await asyncio.sleep(0.2)

    def portable(self, text: str) -> str:
        """Remove the directory, the path separator and times from a text."""
        text = text.replace(self.path(""), "DIR").replace("\\", "/")
        return re.sub(r"\d{4}-\d\d-\d\d[T_ ][\d:.-]+Z?(-\d+)?", "TIME", text)

    async def steps(self, scenario: str) -> AsyncIterator[tuple[Json, Effect]]:
        """Yield each request of a scenario when the server is prepared for it."""
        await self.use_disks()
        for step in SCENARIOS[scenario]:
            if isinstance(step, Step):
                fields = step.fields.items()
                values = {name: one(self) if callable(one) else one for name, one in fields}
                yield {"action": step.action, **values}, step.effect
            else:
                await step(self)


class LocalLab(Lab):
    """A lab whose server runs in the test's event loop."""

    def __init__(self, live: Live, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.directory, self.portal = directory, Portal(*live.address())
        live.allowed_error = live.allowed_error or "disk_file_lost"
        self._monkeypatch = monkeypatch
        self._devices: FakeDevices | None = None

    async def ask(self, request: str, **arguments: object) -> Json:
        return await asyncio.to_thread(ask, self.directory / "state", request, **arguments)

    async def status(self) -> Json:
        return await self.ask("status")

    async def start_endless_job(self) -> None:
        self._monkeypatch.setattr(process, "_WORKER", "json.tool")  # reads until it is killed
        await self.ask("run_backup_job", name="nightly")

    async def plug_device(self) -> None:
        path = self.directory / "disks/device.img"
        self._devices = self._devices or FakeDevices(self.directory, self._monkeypatch)
        name, wwid = ("sdb", "naa.5b") if path.exists() else ("sda", "naa.5a")
        path.unlink(missing_ok=True)
        self._devices.plug(path, self._devices.add(name, device__wwid=wwid))


class Effect(Enum):
    """What applying a step does."""

    VISIBLE = auto()
    """It changes `Lab.state`."""
    OTHER = auto()
    """It succeeds, but may leave `Lab.state` as it was."""
    REJECTED = auto()
    """It is rejected, even in a preview."""


@dataclass(frozen=True)
class Step:
    """A request. A field may be a function that computes its value from the lab."""

    action: str
    fields: Json
    effect: Effect


def do(action: str, effect: Effect = Effect.VISIBLE, /, **fields: object) -> Step:
    return Step(action, fields, effect)


def at(name: str) -> Callable[[Lab], str]:
    return lambda lab: lab.path(name)


def oldest_backup(lab: Lab) -> str:
    return lab.path(min(lab.directory.glob("backups/2*")))


async def move_backups_away(lab: Lab) -> None:
    (lab.directory / "backups").rename(lab.directory / "elsewhere")


async def delete_image(lab: Lab) -> None:
    (lab.directory / IMAGES["vhdx"]).unlink()


async def write_discs(lab: Lab) -> None:
    for name, size_bytes in (("first", 2 * MIB), ("second", MIB)):
        (lab.directory / f"disks/{name}.iso").write_bytes(bytes(size_bytes))


async def deny_login(lab: Lab) -> None:
    with pytest.raises(LoginRefused):
        await Session.connect(lab.portal, TARGET, Initiator(NODE))


async def edit_config(lab: Lab) -> None:
    config = lab.directory / "config.toml"
    text = config.read_text(encoding="utf-8")
    config.write_text(text.replace("[disks.vhd]", "[disks.vhd]\nread_only = true"), "utf-8")


SNAPSHOT = {"snapshot": "monday", "disk": list(IMAGES)}
BACKUPS = at("backups")
SCENARIOS: dict[str, list[Step | Callable[[Lab], Awaitable[None]]]] = {
    "snapshots": [
        do("snapshot", **SNAPSHOT),
        do("change-snapshot", Effect.OTHER, **SNAPSHOT, description="it is $x", retention="keep"),
        do("grow", disk="vhdx", size="16 MiB"),
        do("restore", **SNAPSHOT, force=True, alone=True),
        do("delete-snapshot", **SNAPSHOT),
    ],
    "disks": [
        do("validate", Effect.OTHER),
        do("grow", disk="raw", size=str(4 * MIB)),
        do("grow", disk="vhd", size="4MiB"),
        do("create-disk", name="new", size="8MB", kind="fixed", format="raw"),
        do("attach", image=at("disks/it's $HOME.img"), size="1 MiB", lun=7),
        do("attach", image=at("disks/other.vhdx"), size="1 GiB", target=TARGET, name="mine"),
        do("clone", disk="raw", name="copy"),
        do("snapshot", disk="vhdx", snapshot="a"),
        do("clone", disk="vhdx", name="old", snapshot="a"),
        do("attach", image=at("disks/a b.vhdx"), size="8 MiB", create=True, no_target=True),
        do("map", disk="a-b", lun=9),
        do("unmap", disk="a-b"),
        do("describe", disk="raw", description="it is $x"),
        do("change-disk", disk="raw", set=["max_throughput=50 MiB/s", "multi_writer=on"]),
        do("change-disk", disk="raw", set=["thin=false"], reset=["max_throughput"]),
        do("accept-device", Effect.REJECTED, disk="raw"),
        do("rename", Effect.REJECTED, disk="raw", name="other"),  # needs a stopped server
        *(do("detach", disk=disk, force=True) for disk in (*IMAGES, "new")),
        do("delete-image", name="new", confirm="new"),
    ],
    "lost files": [delete_image, do("rescue", disk="vhdx")],
    "drives": [
        write_discs,
        do("attach", image=at("disks/first.iso"), cdrom=True),
        do("change-disc", disk="dvd", image=at("disks/second.iso")),
        do("change-disc", disk="dvd", eject=True),
        do("change-disc", Effect.REJECTED, disk="raw", eject=True),
    ],
    "access": [
        edit_config,
        do("reload"),
        deny_login,
        do("dismiss", initiator=NODE),
        do("admit", initiator=NODE.upper(), target=TARGET),
        do("allow", initiators=["node1.lab.example", "192.0.2.0/24"], target="disks"),
        do("deny", initiator=INITIATOR),
        do("free", initiator=INITIATOR),
        do("clear-lost-reservations", Effect.REJECTED, disk="raw"),  # needs a damaged state
        do("clear-lost-writes", Effect.REJECTED, initiator=INITIATOR),  # needs a power loss
        do("dismiss-alert", Effect.REJECTED, alert="crash"),  # needs a crash
        do("password"),
        do("password", Effect.OTHER, old="replaced"),
        do("password", old="kept", target=TARGET),
        do("password", old="dropped"),
    ],
    "targets": [
        do("add-target", name=OTHER, allow=["iqn.*", "192.0.2.0/24"]),
        do("add-target", name="sql", allow=["node1.lab.example"]),
        do("change-target", name="sql", alias="SQL 1", iqn=f"{OTHER}-2", allow=["192.0.2.7"]),
        do("change-target", name="disks", set=["queue_depth=64", "header_digest=required"]),
        do("change-target", name="disks", initiator=INITIATOR, set=["max_iops=500"]),
        do("change-settings", set=["poll_us=0", "advertise=192.0.2.1", "advertise=192.0.2.2"]),
        do("disable-portal", address="127.0.0.2"),
        do("enable-portal", address="127.0.0.2"),
        do("disable-target", name="disks"),
        do("enable-target", name=TARGET),
        do("remove-target", name=TARGET),
    ],
    "backups": [
        do("backup", folder=BACKUPS),
        do("backup", folder=BACKUPS),
        do("backup", Effect.OTHER, folder=BACKUPS, keep=2),
        do("verify-backups", Effect.OTHER, folder=BACKUPS),
        do("delete-backup", folder=oldest_backup),
        do("grow", disk="vhdx", size="4MiB"),
        do("restore-disk", folder=BACKUPS, disk="vhdx", force=True, alone=True),
        do("restore-disk", Effect.OTHER, folder=BACKUPS, disk=[*IMAGES], force=True),
        do("restore-identity", Effect.REJECTED),  # needs a server that has lost its state
        move_backups_away,
        do("backup", folder=BACKUPS),
        do("accept-destination", Effect.OTHER, folder=BACKUPS),
        do("forget-destination", Effect.OTHER, folder=BACKUPS),
    ],
    "recovery": [
        do("backup", folder=BACKUPS),
        do("restore-disk", folder=BACKUPS, disk="vhd", as_copy=True),
        do("detach", disk="raw", force=True),
        do("restore-disk", folder=BACKUPS, disk="raw", alone=True),
        do("restore-server", Effect.REJECTED, folder=BACKUPS),
        *(do("detach", disk=disk, force=True) for disk in (*IMAGES, "vhd-copy")),
        do("remove-target", name=TARGET),
        do("restore-server", folder=BACKUPS),
    ],
    "jobs": [
        do("add-backup-job", name="nightly", folder=BACKUPS),
        do("change-backup-job", name="nightly", keep=3),
        do("run-backup-job", name="nightly"),
        lambda lab: lab.start_endless_job(),
        do("cancel-backup-job", name="nightly"),
        do("remove-backup-job", name="nightly"),
        do("add-snapshot-job", name="regular", disk=["vhdx", "vhd"], every=6, keep=2),
        do("change-backup-job", name="regular", disk=["vhdx"]),
    ],
    "notifications": [
        do("add-notification", name="admins", url=lambda lab: lab.webhook()),
        do("test-notification", Effect.OTHER, name="admins"),
        do("change-notification", name="admins", url=lambda lab: f"{lab.webhook()}/new"),
        do("remove-notification", name="admins"),
    ],
    "devices": [
        lambda lab: lab.plug_device(),
        do("attach", image=at("disks/device.img"), name="device", format="raw"),
        lambda lab: lab.plug_device(),
        do("accept-device", Effect.OTHER, disk="device", force=True),
    ],
}
