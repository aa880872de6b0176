"""A step in which hosts are absent while their disks change, and the model of which become stale.

The step has its own target, disks and hosts, because the other hosts of the lab start afresh in
every session. It consists of rounds. In each one, the hosts write, and then stay, log out or
disappear. Something happens to the disks, and the hosts reconnect without reading anything.
"""

import asyncio
import shutil
import time
from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import product
from pathlib import Path
from random import Random

from pyiscsi_target.client import Initiator, Session
from pyiscsi_target.disks.host_record import DOCUMENT, PERIOD_S
from pyiscsi_target.state.store import StateReader
from tests.lifecycle import events, power
from tests.lifecycle.commands import Command
from tests.lifecycle.hosts import Unit
from tests.lifecycle.lab import DESTINATIONS
from tests.lifecycle.processes import TIMEOUT_S, require, until
from tests.lifecycle.simulation import Simulation
from tests.lifecycle.workload import Disk

_HOSTS = tuple(f"iqn.2026-11.example.test:saved{number}" for number in (1, 2, 3))
_WINDOWS_ISID = bytes.fromhex("400001370000")  # only a read of block 0 is a fresh start
_SNAPSHOT = "before"
_PING_S = 3.0  # a host that takes longer to respond counts as absent

Pair = tuple[str, str]
"""A host and a disk."""


class _Prediction:
    """Which hosts are stale on which disks."""

    def __init__(self) -> None:
        self.luns: dict[str, tuple[str, ...]] = {}  # the disks that each remembered host last had
        self.stale: set[Pair] = set()
        self.uncertain: set[Pair] = set()  # these may be stale, depending on timing
        self.writers: set[Pair] = set()  # these may still count as writers

    def log_in(self, host: str, disks: tuple[str, ...]) -> None:
        known = self.luns.get(host, disks)
        self.stale |= {(host, new) for old, new in zip(known, disks, strict=True) if old != new}
        self.luns[host] = disks

    def log_out(self, host: str) -> None:
        pairs = {(host, disk) for disk in self.luns.pop(host)}
        self.stale -= pairs
        self.writers -= pairs

    def lose_power(self, recent_writers: set[Pair]) -> None:
        self.stale |= recent_writers
        self.uncertain |= self.writers
        self.writers = set()

    def replace(self, disk: str, present: Iterable[str], *, was_slow: bool) -> None:
        self.stale |= {(host, disk) for host in self.luns.keys() - present}
        if was_slow:
            self.uncertain |= {(host, disk) for host in present}

    def check(self, found: set[Pair]) -> None:
        missing, unexpected = self.stale - found, found - self.stale - self.uncertain
        require(not missing, "a host whose cache is no longer true is stale", missing)
        require(not unexpected, "no other host is stale", unexpected)
        self.stale, self.uncertain = found, set()


class _Story:
    def __init__(self, life: Simulation, seed: int) -> None:
        self._life, self._random = life, Random(seed)
        self._target = f"saved-{seed}"
        self._vhdx, self._raw = self._disks = (f"saved-{seed}-vhdx", f"saved-{seed}-raw")  # by LUN
        self._prediction = _Prediction()
        self._sessions: dict[str, Session] = {}
        self._cached: dict[Pair, float] = {}  # the times of this round's writes without FUA

    async def run(self, changes: Sequence[str]) -> None:
        try:
            if await self._set_up():
                await self._reconnect()
                for change in changes:
                    await self._write_and_leave()
                    await _CHANGES[change](self)
                    await events.start(self._life)
                    await self._reconnect()
                    await self._check_writes()
                    await self._cure()
        finally:
            for session in self._sessions.values():
                session.drop()
        await self._tear_down()

    async def _try(self, action: str, **fields: object) -> bool:
        """Run a command that the lab's file systems may not have the room or the features for."""
        return (await self._life.run(Command(action, fields))).succeeded

    async def _set_up(self) -> bool:
        await self._life.succeed("add-target", name=self._target, allow=["*"])
        for name, image_format in zip(self._disks, ("vhdx", "raw"), strict=True):
            fields = {"size": "4MiB", "format": image_format, "target": self._target}
            if not await self._try("create-disk", name=name, **fields):
                return False
            await events.write(self._life, name, 0.5, 8)
        await self._try("snapshot", snapshot=_SNAPSHOT, disks=[self._vhdx])
        return True

    async def _tear_down(self) -> None:
        await self._life.succeed("remove-target", name=self._target, force=True)
        for name in self._disks:
            await self._try("delete-image", name=name, confirm=name, snapshots=True)

    # The hosts

    def _disk(self, host: str, name: str) -> Disk:
        life, listed = self._life, self._life.view.disks[name]
        unit = Unit(self._sessions[host], self._disks.index(name), listed["block_size"])
        image = life.model.image_of(life.view, name)
        return Disk(unit, image, life.lab.drive_of(listed["path"]), is_read_only=False)

    async def _log_in(self, host: str) -> None:
        life = self._life
        (target,) = (name for name in life.view.targets if name.endswith(f":{self._target}"))
        initiator = Initiator(host, isid=_WINDOWS_ISID)
        session = await Session.connect(life.lab.portal, target, initiator, timeout_s=TIMEOUT_S)
        self._sessions[host] = session
        self._prediction.log_in(host, self._disks)

    async def _disappear(self, hosts: Iterable[str]) -> None:
        """Close the connections of these hosts without a logout, and let the server notice."""
        for host in [*hosts]:
            self._life.log(f"# {host} disappears")
            self._sessions.pop(host).drop()

        def has_noticed() -> bool:
            connected = {session["initiator"] for session in self._life.lab.status()["sessions"]}
            return connected.intersection(_HOSTS) <= self._sessions.keys()

        await until(has_noticed, "the end of a session")

    async def _write_and_leave(self) -> None:
        self._cached = {}
        for host, name in product(_HOSTS, self._disks):
            if (host, name) not in self._prediction.stale and self._random.random() < 0.5:
                self._life.log(f'# {host} writes to disk "{name}" without FUA')
                self._cached[host, name] = time.monotonic()
                self._prediction.writers.add((host, name))
                await self._write(host, name, fua=False)
        fates = {host: self._random.choice(("stay", "log out", "go", "go")) for host in _HOSTS}
        for host in (host for host in _HOSTS if fates[host] == "log out"):
            self._life.log(f"# {host} logs out")
            await self._sessions.pop(host).logout()
            self._prediction.log_out(host)
        await self._disappear(host for host in _HOSTS if fates[host] == "go")
        await until(self._is_recorded, "the record of the hosts")
        self._life.lab.settle()

    async def _write(self, host: str, name: str, *, fua: bool) -> None:
        disk, blocks = self._disk(host, name), self._life.model.new_blocks(1)
        start = self._random.randrange(1, 16)
        await disk.unit.write(start, blocks, fua=fua)
        disk.image.write(start, blocks)
        disk.image.history = set(disk.image.possible)

    def _recent_writers(self) -> set[Pair]:
        """Return the writers that the server cannot have dropped for being idle."""
        since_s = time.monotonic() - PERIOD_S
        recent = {pair for pair, time_s in self._cached.items() if time_s > since_s}
        return recent & self._prediction.writers

    def _is_recorded(self) -> bool:
        """Return whether the server has saved what the hosts did. It responds to them first."""
        record = StateReader(self._life.lab.state_dir).load(DOCUMENT) or {}

        def stored(key: str) -> Counter[str]:
            disks = record.get("disks", {}).values()
            return Counter(host for disk in disks for host in disk[key] if host in _HOSTS)

        remembered = {
            host
            for host, targets in record.get("given", ())
            if host in _HOSTS and any(name.endswith(f":{self._target}") for name in targets)
        }
        return (
            remembered == self._prediction.luns.keys()
            and stored("stale") == Counter(host for host, _ in self._prediction.stale)
            and stored("writers") >= Counter(host for host, _ in self._recent_writers())
        )

    async def _reconnect(self) -> None:
        for host in _HOSTS:
            if host not in self._sessions:
                await self._log_in(host)
        self._check_status()

    def _check_status(self) -> None:
        disks = self._life.lab.status()["disks"]
        found = {(host, disk["name"]) for disk in disks for host in disk["stale_hosts"]}
        self._prediction.check({(host, name) for host, name in found if host in _HOSTS})

    async def _check_writes(self) -> None:
        """Check that exactly the stale hosts are refused, and that they change nothing."""
        for host, name in product(_HOSTS, self._disks):
            disk = self._disk(host, name)
            await disk.unit.appearance()  # Windows reads the capacity when it reconnects
            if (host, name) in self._prediction.stale:
                self._life.log(f'# {host} is stale on disk "{name}"')
                await disk.unit.require_stale()
                await disk.unit.read(0, 1)  # too late to be a fresh start
                disk.image.checked = None
            else:
                await self._write(host, name, fua=True)
        await self._life.check()
        self._check_status()

    async def _cure(self) -> None:
        """Let each stale host reboot, be cleared by the operator, or stay stale."""
        for host in sorted({host for host, _ in self._prediction.stale}):
            cure = self._random.choice(("reboot", "reboot", "clear", "none"))
            if not self._life.successes["clear-lost-writes"]:  # a tour must run every action
                cure = "clear"
            if cure == "none":
                continue
            if cure == "clear":
                await self._life.succeed("clear-lost-writes", initiator=host)
            else:
                await self._disappear([host])
                self._life.log(f"# {host} boots")
                await self._log_in(host)
                for name in self._disks:
                    await self._disk(host, name).unit.read(0, 1)
            self._prediction.stale -= {(host, name) for name in self._disks}
            self._check_status()
            for name in self._disks:
                await self._write(host, name, fua=True)

    # What happens to the disks

    def _forget_sessions(self) -> None:
        while self._sessions:
            self._sessions.popitem()[1].drop()

    async def lose_power(self) -> None:
        await power.cut_power(self._life)
        self._prediction.lose_power(self._recent_writers())
        self._forget_sessions()

    async def kill_server(self) -> None:
        await self._life.stop_server("SIGKILL")
        self._forget_sessions()

    async def _replace(self, name: str, action: str, **fields: object) -> bool:
        """Run a restore, half of the time without a server. Returns whether it has succeeded."""
        if self._random.random() < 0.5:
            await self._disappear(self._sessions)
            await events.stop(self._life)
        started_s = time.monotonic()
        has_succeeded = await self._try(action, **fields, alone=True)
        if has_succeeded and not fields.get("with_reservations"):
            was_slow = time.monotonic() - started_s > _PING_S
            self._prediction.replace(name, self._sessions, was_slow=was_slow)
        return has_succeeded

    async def restore_snapshot(self) -> None:
        fields = {"snapshot": _SNAPSHOT, "disks": [self._vhdx], "force": True}
        await self._replace(self._vhdx, "restore", **fields)

    async def reset_to_checkpoints(self) -> None:
        fields = {"snapshot": _SNAPSHOT, "disks": [self._vhdx], "force": True}
        if await self._replace(self._vhdx, "restore", **fields, with_reservations=True):
            self._prediction.stale -= {(host, self._vhdx) for host in _HOSTS}

    async def restore_backup(self) -> None:
        name = self._random.choice(self._disks)
        if await self._try("backup", folder=DESTINATIONS[0], disk=[name]):
            fields = {"folder": DESTINATIONS[0], "disk": name, "connected": True}
            await self._replace(name, "restore-disk", **fields)

    async def reload_other_file(self) -> None:
        life, lab = self._life, self._life.lab
        old = Path(life.view.disks[self._raw]["path"])
        new = old.with_stem(f"{old.stem}x")
        life.log(f"# the config gets {new}, which is a copy of {old.name}")
        shutil.copy(old, new)
        shutil.chown(new, lab.layout.user, lab.layout.user)
        lab.config.write_text(life.view.config_text.replace(old.name, new.name))
        started_s = time.monotonic()
        run = await life.finish(await life.start(Command("reload", {"force": True})))
        require(run.succeeded, "a disk can get another file", run.process.stderr)
        was_slow = time.monotonic() - started_s > _PING_S
        self._prediction.replace(self._raw, self._sessions, was_slow=was_slow)
        self._forget_sessions()  # the server closes the connections to an exchanged disk
        await life.hosts.disconnect(log_out=False)
        await asyncio.to_thread(old.unlink)
        life.model.images[new] = image = life.model.images.pop(old)
        image.is_foreign = True
        life.view = await lab.view()
        await life.check()

    async def exchange_luns(self) -> None:
        await self._disappear(self._sessions)
        self._disks = self._disks[::-1]
        for name in self._disks:
            await self._life.succeed("unmap", disk=name, target=self._target, force=True)
        await events.log_out(self._life)  # a LUN that an open session has used cannot be reused
        for lun, name in enumerate(self._disks):
            await self._life.succeed("map", disk=name, target=self._target, lun=lun)


_CHANGES = {
    "power failure": _Story.lose_power,
    "kill": _Story.kill_server,
    "snapshot": _Story.restore_snapshot,
    "checkpoints": _Story.reset_to_checkpoints,
    "backup": _Story.restore_backup,
    "other file": _Story.reload_other_file,
    "other LUN": _Story.exchange_luns,
}
CHANGES = tuple(_CHANGES)


async def change_disks_of_absent_hosts(life: Simulation, seed: int, changes: Sequence[str]) -> None:
    """Run one round for each of these `CHANGES`."""
    life.make_room()
    await events.start(life)
    await _Story(life, seed).run(changes)
