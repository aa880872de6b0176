"""The alerts that the catalog of backups explains: a lost image, identity or disk."""

import asyncio
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

from ....backup.catalog import (
    Catalog,
    LostIdentity,
    all_backups,
    first_good,
    lost_identities,
    unconfirmed_disks,
)
from ....backup.destination import Image, may_exist
from ....backup.restore.selection import yields_identity
from ....config.model import Config
from ....disks.identity.document import IdentityRecord, load_records
from ....disks.served import ServedDisks
from ....linux.mount_table import missing_mount
from ....state.store import StateError, StateReader
from ....storage.base import StorageError
from ....storage.images.snapshots import Snapshot, list_snapshots
from ....storage.schemes import image_path
from ....util.remedy import Remedy
from ....util.similar_names import SimilarNames
from ....util.tasks import periodically
from ....util.threads import run_in_thread
from ....util.times import time_in_message
from ...control import ControlError
from ...handlers.snapshots import unknown_disk
from .alert import TRANSIENT_S, Alert
from .last_backups import destinations_of, load_results

CHECK_S = 60.0  # only while a disk is not ready, because backups come and go
WAIT_S = 2.0  # for which `status` waits for a search


@dataclass(frozen=True, slots=True)
class _Loss:
    """A missing image, and the newest good copy of its disk."""

    image: Path
    copy: Image
    snapshot: Snapshot | None  # the newest one, if it is newer than the copy


@dataclass(frozen=True, slots=True)
class _Findings:
    """The result of a search, by disk."""

    basis: object = None  # the identities and destinations that it has covered
    not_ready: Collection[str] = ()
    images: dict[str, _Loss] = field(default_factory=dict)
    identities: dict[str, LostIdentity] = field(default_factory=dict)
    earlier: dict[str, Image] = field(default_factory=dict)  # of the disks that began empty


class LostDisks:
    """Reads the destinations only after the start and after changes, so that drives can sleep."""

    def __init__(self, config: Callable[[], Config], disks: ServedDisks) -> None:
        self._config = config
        self._disks = disks
        self._not_ready: dict[str, str] = {}  # the reasons, by disk
        self._found = _Findings()
        self._wake = asyncio.Event()
        self._is_current = asyncio.Event()
        self._waits_until_s: float | None = None

    def search_again(self, *, everything: bool = False) -> None:
        """Notice changed disks and destinations, or with `everything`, also changed backups."""
        if everything:
            self._found = replace(self._found, basis=None)
        self._is_current.clear()
        self._wake.set()

    def _follow_disks(self) -> None:
        not_ready = self._disks.not_ready()
        if not_ready != self._not_ready:
            self._not_ready = not_ready
            self.search_again()

    async def run(self) -> None:
        """Search until cancelled."""
        await periodically(
            self._search,
            lambda: CHECK_S if self._not_ready else None,
            immediately=True,
            wake=self._wake,
        )

    async def _search(self) -> None:
        last, not_ready = self._found, {*self._not_ready}
        try:
            found = await run_in_thread(partial(_find, self._config(), not_ready, last))
        except StateError:  # a damaged state has its own alerts
            found = last
        if self._found is last:  # otherwise it is outdated, and another search follows
            self._found = replace(found, not_ready=not_ready)
        if not self._wake.is_set():
            self._waits_until_s = None
            self._is_current.set()

    async def wait_briefly(self) -> None:
        """Wait for a pending search. A destination that hangs delays only the first callers."""
        self._follow_disks()
        if self._is_current.is_set():
            return
        if self._waits_until_s is None:
            self._waits_until_s = asyncio.get_running_loop().time() + WAIT_S
        with suppress(TimeoutError):
            async with asyncio.timeout_at(self._waits_until_s):
                await self._is_current.wait()

    async def dismiss(self, disk: str) -> None:
        """Accept that a disk began empty. Raises ControlError."""
        if disk not in self._disks.by_name:
            raise unknown_disk(disk, self._disks.by_name)
        records = self._disks.by_name[disk].backend.records
        try:
            await run_in_thread(partial(records.change, disk, IdentityRecord(began_empty=False)))
        except StateError as error:
            raise ControlError(str(error)) from error
        others = {name: copy for name, copy in self._found.earlier.items() if name != disk}
        self._found = replace(self._found, earlier=others)
        self.search_again()

    def with_backups(self, alerts: Sequence[Alert], config_file: str) -> list[Alert]:
        """Return all alerts of the disks, with a restore as the first remedy for a lost image."""
        self._follow_disks()
        return [self._amended(alert, config_file) for alert in alerts]

    def _amended(self, alert: Alert, config_file: str) -> Alert:
        disk = alert.disk
        if alert.kind != "disk_not_ready":
            return alert
        if disk not in self._found.not_ready:
            return replace(alert, settles_s=TRANSIENT_S)
        if disk is not None and disk in self._found.images:
            return _with_backup(alert, self._found.images[disk], config_file)
        return alert

    def alerts(self, config_file: str) -> Iterator[Alert]:
        """Yield an alert for each disk that has lost its identity, or has replaced a lost disk."""
        for disk, lost in self._found.identities.items():
            yield _lost_identity(disk, lost, config_file)
        for disk, copy in self._found.earlier.items():
            yield _recreated(disk, copy, config_file)


def _lost_identity(disk: str, lost: LostIdentity, config_file: str) -> Alert:
    keep = Remedy("Keep current identity", "restore-identity", {"keep_current": True}, config_file)
    return Alert(
        "identity_lost",
        f'Disk "{disk}" has a different serial number and WWN than in the backup {lost.backup}, so'
        " initiators no longer recognize it. The state directory was probably lost.",
        "Restore the former identity, which does not change the data. If this server is a copy, or"
        " the initiators already use the new identity, keep the current one instead.",
        Remedy("Restore identity", "restore-identity", {}, config_file),
        others=[keep],
        disk=disk,
    )


def _recreated(disk: str, copy: Image, config_file: str) -> Alert:
    restore = {"folder": str(copy.backup.path), "disk": disk}
    dismiss = {"alert": f"disk_recreated:{disk}"}
    return Alert(
        "disk_recreated",
        f'Disk "{disk}" was created empty, but an earlier disk with this name and path has the'
        f" backup {copy.backup.path}, from {time_in_message(copy.manifest.time_s)}.",
        "If you have deliberately rebuilt the lab, dismiss this warning. If a drive was not"
        " mounted, stop the server and mount it. If the disk was lost, restore its data and WWN:",
        Remedy("Restore", "restore-disk", restore, config_file),
        others=[Remedy("Dismiss", "dismiss-alert", dismiss, config_file)],
        disk=disk,
    )


def _with_backup(alert: Alert, loss: _Loss, config_file: str) -> Alert:
    backup = loss.copy.backup.path
    arguments = {"folder": str(backup.parent), "disk": alert.disk}
    others = [other for other in (alert.command, *alert.others) if isinstance(other, Remedy)]
    remedy = (
        "If the file was moved or its drive is disconnected, bring it back, because it has the"
        " newest data."
    )
    if loss.snapshot is not None:
        remedy += (
            f' If it is lost, you can revert the disk to snapshot "{loss.snapshot.name}", from'
            f" {time_in_message(loss.snapshot.taken_s)}, which is newer than the backup."
        )
    return replace(
        alert,
        text=f'Disk "{alert.disk}" is not ready: {loss.image}: no such file. Its newest backup is'
        f" {backup}, from {time_in_message(loss.copy.manifest.time_s)}.",
        remedy=f"{remedy} Otherwise, restore the disk:",
        command=Remedy("Restore", "restore-disk", arguments, config_file),
        others=others,
        extent=alert.extent + 1,  # in case a slow search has let the plain alert be reported
    )


# The search, which blocks


def _find(config: Config, not_ready: Collection[str], last: _Findings) -> _Findings:
    """Search the backups, unless the `last` result still applies. Raises StateError."""
    state = StateReader(config.server.state_dir)
    records = load_records(state)
    missing = _lost_images(config, not_ready)
    unconfirmed = unconfirmed_disks(config, records)
    began_empty = [disk for disk in config.disks if disk in records and records[disk].began_empty]
    results = destinations_of(config, load_results(state))
    basis = unconfirmed, began_empty, {folder: result.id for folder, result in results.items()}
    if not (missing or unconfirmed or began_empty):
        return _Findings(basis)
    if not (missing or last.identities or last.earlier) and basis == last.basis:
        return _Findings(basis)

    catalog = Catalog(all_backups(results, [config.server.backup_folder]), records)
    found = _Findings(basis, identities=lost_identities(config, catalog, unconfirmed))
    for disk, image in missing.items():
        if copy := _copy_to_restore(disk, config, catalog):
            found.images[disk] = _Loss(image, copy, _newer_snapshot(image, copy))
    for disk in began_empty:
        if copy := first_good(catalog.copies(disk, config.disks[disk].path).earlier):
            found.earlier[disk] = copy
    return found


def _lost_images(config: Config, disks: Collection[str]) -> dict[str, Path]:
    names = SimilarNames()
    images = {}
    for disk in config.disks.keys() & disks:
        image = image_path(config.disks[disk].path, Path())
        if image is not None and config.disks[disk].is_backed_up and _is_lost(image, names):
            images[disk] = image
    return images


def _is_lost(image: Path, names: SimilarNames) -> bool:
    """Return False for an unmounted drive or a misspelled name, which need no restore."""
    if may_exist(image) or image.is_symlink() or image.is_relative_to("/dev"):
        return False
    return not missing_mount(image) and not any(names.of(image))


def _copy_to_restore(disk: str, config: Config, catalog: Catalog) -> Image | None:
    """Return the newest good copy that a restore accepts, which most namesakes are not."""
    copies = catalog.copies(disk, config.disks[disk].path)
    namesakes = (copy for copy in copies.namesakes if copy.disk == disk)
    accepted = (copy for copy in namesakes if yields_identity(disk, catalog.records, copy))
    return first_good(copies.own) or first_good(accepted)


def _newer_snapshot(image: Path, copy: Image) -> Snapshot | None:
    with suppress(StorageError):  # its directory may be lost too
        for snapshot in reversed(list_snapshots(image)):
            if snapshot.is_intact and snapshot.taken_s > copy.manifest.time_s:
                return snapshot
    return None
