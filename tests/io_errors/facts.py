"""What a lab holds, and the rules for what an operation may leave of it.

A fact is a name, such as "image disks/data.vhdx", and a value. An operation is judged against the
facts *before* it, and those *after* an undisturbed run. No rule depends on a message.
"""

import contextlib
import os
import tomllib
from collections.abc import Collection
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

from crc32c import crc32c

from pyiscsi_target.admin.last_backups.results import load_results
from pyiscsi_target.backup.destination import Image, backups_in
from pyiscsi_target.backup.manifest import Check
from pyiscsi_target.backup.reading import open_backup_image, read_image
from pyiscsi_target.client import CommandFailed, LoginRefused
from pyiscsi_target.disks.identity.document import load_records
from pyiscsi_target.disks.stored.reservations import KnownReservations, read_boot_id
from pyiscsi_target.state.store import StateError, StateReader
from pyiscsi_target.storage.base import BackingStore, StorageError
from pyiscsi_target.storage.images.snapshot_metadata import read_label
from pyiscsi_target.storage.open import open_image
from tests.io_errors.lab import Lab
from tests.lifecycle.content import Content, block_count, content_of, trimmed
from tests.lifecycle.hosts import STRANGER, Unit, is_conflict
from tests.lifecycle.processes import require

Facts = dict[str, object]

UNREADABLE = "unreadable"
UNFINISHED = "unfinished"
"""A disk that stays offline until it is restored again, or a snapshot that is partly deleted."""

_IMAGE_SUFFIXES = (".img", ".vhd", ".vhdx")
CONFIGS = ("system/config.toml", "extra/copy/config.toml")


class Data(NamedTuple):
    size_bytes: int
    checksum: int

    @classmethod
    def of(cls, size_bytes: int, content: Content) -> Data:
        return cls(size_bytes, crc32c(repr(content).encode()))


class Observer:
    """Reads the facts of a lab. Values that differ between runs, like new identities, get names."""

    def __init__(self, lab: Lab) -> None:
        self._lab = lab
        self._old_seeds: dict[str, str] = {}
        self._old_backups: dict[str, str] = {}
        self._old_snapshots: set[str] = set()

    def name_existing(self) -> None:
        """Name the lab's identities and backups. All others will be called "new"."""
        backups = [one for one in reversed(self._backups()) if one.manifest]
        self._old_backups = {one.path.name: str(n) for n, one in enumerate(backups, start=1)}
        self._old_snapshots = {path.name for path in self._lab.paths("disks")}
        for backup in backups:
            self._old_seeds |= {seed: f"{name}'s" for name, seed in backup.seeds.items()}
        for name, record in load_records(StateReader(self._lab.cwd / "state")).items():
            if record.seed not in self._old_seeds:
                self._old_seeds[record.seed] = f"{name}'s latest"

    def _identity(self, seed: str | None) -> str:
        return self._old_seeds.get(seed or "", "new")  # a missing one will be generated

    def _backups(self):
        destination = self._lab.root / "vault/backups"
        return backups_in(destination) if destination.exists() else []

    def backup_paths(self) -> dict[str, Path]:
        return {self._old_backups.get(one.path.name, "new"): one.path for one in self._backups()}

    async def stored(self) -> Facts:
        """Return the facts of all drives but the vault."""
        facts: Facts = {}
        with _ignoring_locks():
            for path in self._lab.paths("system", "disks", "extra"):
                relative = path.relative_to(self._lab.root)
                is_hidden = any(part.startswith(".") for part in relative.parts)
                if path.suffix in _IMAGE_SUFFIXES and not (is_hidden or path.is_symlink()):
                    facts |= await self._image(path)
        for config in CONFIGS:
            if (self._lab.root / config).exists():
                facts |= self._server(self._lab.root / config)
        return facts

    async def _image(self, path: Path) -> Facts:
        name = path.relative_to(self._lab.root)
        disk, is_snapshot, _ = path.name.partition("@")
        if is_snapshot:
            image = path.with_stem(disk)
            if image.exists() and image.samefile(path):  # the next command removes this link
                return {}
            if path.with_name(f"{path.name}.deleting").exists():
                return {f"snapshot {name}": UNFINISHED}
        try:
            data = await _data_of(open_image(path, read_only=True, parent_folders=[self._lab.root]))
        except StorageError:
            data = UNREADABLE
        if not is_snapshot:
            return {f"image {name}": data}
        label = read_label(path)
        has_keys = isinstance(label.reservations, dict) and "registrations" in label.reservations
        if label.job and path.name not in self._old_snapshots:
            name = name.with_stem(f"{disk}@new")
        return {f"snapshot {name}": (data, has_keys, label.description)}

    def _server(self, config: Path) -> Facts:
        facts: Facts = {}
        suffix = "" if config.parent == self._lab.cwd else " of the copy"
        state = StateReader(config.parent / "state")
        records = load_records(state)
        hosts = (state.load("hosts") or {}).get("disks", {})
        for name, table in tomllib.loads(config.read_text()).get("disks", {}).items():
            image = (config.parent / table["path"]).resolve().relative_to(self._lab.root)
            record = records.get(name)
            seed = record and record.seed
            facts[f"disk {name}{suffix}"] = image, self._identity(seed), _reservations(state, name)
            if stale := hosts.get(seed, {}).get("stale"):
                facts[f"stale hosts of {image}"] = frozenset(stale)
            is_recorded = record and record.restore and record.restore.marker is not None
            if is_recorded or (state.directory / f"{name}.restoring").exists():
                facts[f"image {image}"] = UNFINISHED
        if any(result.damaged for result in load_results(state).values()):
            facts[f"alert{suffix}"] = "damaged backup"
        return facts

    async def backed_up(self) -> Facts:
        """Return the facts of the vault. Several new backups have one name, and must agree."""
        facts: Facts = {}
        for backup in self._backups():
            number = self._old_backups.get(backup.path.name, "new")
            if backup.manifest is None:
                facts[f"backup {number}"] = UNREADABLE
            for disk, image in backup.images.items():
                if image.entry.unreadable:  # it is known to be incomplete, so it replaces no other
                    continue
                reservations = _reservations(StateReader(backup.path / "state"), disk)
                copy = await _verified(image), self._identity(image.seed), reservations
                name = f"backup {number} of {disk}"
                require(facts.setdefault(name, copy) == copy, "each backup has its disk", name)
                if image.release_marker.exists():
                    facts[f"release of {name}"] = True
        return facts

    async def served(self) -> Facts:
        """Return what a new host finds at each LUN that is ready."""
        facts: Facts = {}
        if self._lab.server is None:
            return facts
        try:
            session = await self._lab.log_in(STRANGER)
        except LoginRefused:  # the target has not been restored yet
            return facts
        try:
            for lun in await session.report_luns():
                unit = Unit(session, lun, 512)
                with contextlib.suppress(CommandFailed):
                    appearance = await unit.appearance()
                    size_bytes = appearance["size"]
                    content = await unit.read(0, block_count(size_bytes))
                    serial = appearance["identifiers"][0][4:].decode().strip().lower()
                    is_fenced = await _is_fenced(unit, content)
                    data = Data.of(size_bytes, trimmed(content))
                    facts[f"LUN {lun}"] = data, self._identity(serial), is_fenced
        finally:
            await session.logout()
        return facts


def _ignoring_locks():
    """Let images be opened while the server has them."""

    def open_unlocked(image: Path, request: object) -> int:
        return os.open(image, os.O_RDONLY)

    return patch("pyiscsi_target.storage.open._open_locked", open_unlocked)


async def _data_of(store: BackingStore) -> Data:
    return Data.of(store.size_bytes, await content_of(store))


async def _verified(image: Image) -> Data | str:
    check = Check(time_s=0)
    with _ignoring_locks():
        async for _ in read_image(image, check):
            pass
        return UNREADABLE if check.is_damaged else await _data_of(open_backup_image(image))


def _reservations(state: StateReader, disk: str) -> str:
    try:
        found = KnownReservations(state, read_boot_id()).load(disk)
    except StateError:
        return UNREADABLE
    if found.lost:
        return UNREADABLE
    return f"{len(found.registrations)} keys, {'reserved' if found.reservation else 'free'}"


async def _is_fenced(unit: Unit, content: Content) -> bool:
    try:
        await unit.write(0, content[:1], fua=True)
    except CommandFailed as error:
        return is_conflict(error)
    return False


def differences(first: Facts, second: Facts) -> dict[str, tuple[object, object]]:
    names = sorted(first.keys() | second.keys())
    pairs = {name: (first.get(name), second.get(name)) for name in names}
    return {name: pair for name, pair in pairs.items() if pair[0] != pair[1]}


def require_harmless(now: Facts, before: Facts, after: Facts, in_flux: Collection[str]) -> None:
    """Check what a failed operation has left. The facts `in_flux` may have any value."""
    changing = differences(before, after)
    for name, (_, value) in differences(before, now).items():
        is_unfinished = value == UNFINISHED and name in changing
        is_early = name.startswith("stale") and name in changing
        is_allowed = value == after.get(name) or is_unfinished or is_early or name in in_flux
        details = f"{name} is {value}, instead of {before.get(name)} or {after.get(name)}"
        require(is_allowed, "everything is as before or as intended", details)
    for name, value in before.items():
        if value in after.values() and name.startswith(("disk", "image")):
            is_kept = value in now.values() or now.get(name) == UNFINISHED or name in in_flux
            require(is_kept, "what is moved is not lost", name)
    # Only a restore makes hosts stale.
    restored = [name for name in changing if f"stale hosts of {name.split()[-1]}" in after]
    images = [name for name in restored if name.startswith("image")]
    old = [name for name in images if now.get(name) == before.get(name) not in (None, UNREADABLE)]
    new = [name for name in images if now.get(name) == after.get(name)]
    require(not (old and new), "disks are never served from different times", (old, new))
    for name in new:
        stale = f"stale hosts of {name.split()[-1]}"
        require(now.get(stale) == after[stale], "a restore makes absent hosts stale", name)
