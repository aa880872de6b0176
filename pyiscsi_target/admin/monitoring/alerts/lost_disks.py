"""Alerts about a lost image, identity or disk, which are found by searching the backups."""

import asyncio
import os
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

from ....backup.catalog import (
    Absent,
    Catalog,
    EarlierDisk,
    LostIdentity,
    absent_warnings,
    all_backups,
    first_good,
    lost_identities,
    newest_first,
    time_of,
    unconfirmed_disks,
    without_backups,
)
from ....backup.destination import LOCK, Backup, Image
from ....config.model import Config
from ....disks.identity.document import IdentityRecord, load_records
from ....disks.served import ServedDisks
from ....linux.mount_table import missing_mount
from ....state.store import StateError, StateReader
from ....storage.base import StorageError
from ....storage.images.snapshots import Snapshot, list_snapshots, snapshot_sizes
from ....storage.schemes import image_path, is_device_path
from ....util.files import exists, if_visible, is_symlink, may_exist
from ....util.remedy import Remedy
from ....util.similar_names import SimilarNames
from ....util.tasks import periodically
from ....util.threads import run_in_thread
from ....util.times import time_in_message
from ...control import ControlError
from ...control.messages import unknown_disk
from ...last_backups.owners import without_twins
from ...last_backups.results import Results, absent_destinations, destinations_of, load_results
from .alert import TRANSIENT_S, Alert

# The time between searches, which repeat only while a disk is not ready, or while a destination
# that may matter has no backups.
CHECK_S = 60.0
WAIT_S = 2.0  # the longest that `status` waits for a search


@dataclass(frozen=True, slots=True)
class _Loss:
    """A missing image or parent, and the newest good copy of its disk that is available."""

    image: Path
    copy: Image | None
    snapshot: Snapshot | None  # the newest usable snapshot, unless `copy` is newer
    is_parent: bool


class _Basis(NamedTuple):
    """The disks and destinations that a search has covered."""

    unconfirmed: set[str]
    began_empty: list[str]
    destination_ids: dict[Path, str | None]


@dataclass(frozen=True, slots=True)
class _Findings:
    """The result of a search, by disk."""

    basis: _Basis | None = None
    not_ready: Collection[str] = ()
    images: dict[str, _Loss] = field(default_factory=dict)
    identities: dict[str, LostIdentity] = field(default_factory=dict)
    # For each disk that was created empty, the earlier disk that it may have replaced.
    earlier: dict[str, EarlierDisk] = field(default_factory=dict)
    wrong_times: Collection[str] = ()  # the disks whose `began_s` cannot be trusted
    absent: Absent = field(default_factory=dict)
    awaited: Collection[Path] = ()  # the destinations without backups, whose drive may return
    # The backups that an alert had named before their drive was disconnected.
    unplugged: Collection[Backup] = ()

    @property
    def backups(self) -> set[Backup]:
        """The backups that the alerts rely on."""
        copies = [image.copy for image in self.images.values() if image.copy is not None]
        copies += [earlier_disk.copy for earlier_disk in self.earlier.values()]
        of_identities = [identity.backup for identity in self.identities.values()]
        return {*self.unplugged, *of_identities, *(copy.backup for copy in copies)}


class LostDisks:
    """Searches the backups for lost disks, and raises their alerts.

    It reads the destinations only at the start and after changes, so that drives can sleep.
    """

    def __init__(self, config: Callable[[], Config], disks: ServedDisks) -> None:
        self._config = config
        self._disks = disks
        self._not_ready: dict[str, str] = {}  # the reasons, by disk
        self._found = _Findings()
        self._wake = asyncio.Event()
        self._is_current = asyncio.Event()
        self._waits_until_s: float | None = None

    def search_again(self, *, everything: bool = False) -> None:
        """Request a search. Without `everything`, it may skip the backups if nothing changed."""
        if everything or self._found.identities or self._found.earlier:
            self._found = replace(self._found, basis=None)
        self._is_current.clear()
        self._wake.set()

    def _follow_disks(self) -> None:
        not_ready = self._disks.not_ready()
        if not_ready != self._not_ready:
            self._not_ready = not_ready
            self.search_again()

    async def run(self) -> None:
        """Search the backups whenever that is needed, until cancelled."""
        await periodically(
            self._search,
            lambda: CHECK_S if self._not_ready or self._found.awaited else None,
            immediately=True,
            wake=self._wake,
        )

    async def _search(self) -> None:
        last, not_ready = self._found, {*self._not_ready}
        orphaned = {name for name, disk in self._disks.by_name.items() if disk.missing_parent}
        try:
            found = await run_in_thread(partial(_find, self._config(), not_ready, orphaned, last))
        except StateError:  # a damaged state has its own alerts
            found = last
        # If `_found` was replaced meanwhile, this result is outdated and another search follows.
        if self._found is last:
            self._found = replace(found, not_ready=not_ready, wrong_times=())
        # Erase each disk's `began_s` if it cannot be trusted. Otherwise, the disk's alert would
        # change once the clock is corrected.
        for disk in found.wrong_times:
            with suppress(ControlError):
                await self._change_record(disk, IdentityRecord(began_s=None))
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
        """Dismiss the alert that a disk was created empty. Raises ControlError."""
        await self._change_record(disk, IdentityRecord(began_empty=False))
        others = {
            name: earlier_disk for name, earlier_disk in self._found.earlier.items() if name != disk
        }
        self._found = replace(self._found, earlier=others)
        self.search_again()

    async def _change_record(self, disk: str, changes: IdentityRecord) -> None:
        if disk not in self._disks.by_name:
            raise unknown_disk(disk, self._disks.by_name)
        records = self._disks.by_name[disk].backend.records
        try:
            await run_in_thread(partial(records.change, disk, changes))
        except StateError as error:
            raise ControlError(str(error)) from error

    def with_backups(self, alerts: Sequence[Alert], config_file: str) -> list[Alert]:
        """Return all alerts of the disks, with a restore as the first remedy for a lost image."""
        self._follow_disks()
        return [self._amended(alert, config_file) for alert in alerts]

    def _amended(self, alert: Alert, config_file: str) -> Alert:
        disk = alert.disk
        if alert.kind != "disk_not_ready" or alert.is_restore_interrupted:
            return alert
        if disk not in self._found.not_ready:
            return replace(alert, settles_s=TRANSIENT_S)
        if disk is not None and disk in self._found.images:
            return _with_copies(alert, self._found.images[disk], self._found.absent, config_file)
        return alert

    def alerts(self, config_file: str) -> Iterator[Alert]:
        """Yield an alert for each disk that has lost its identity, or has replaced a lost disk."""
        for disk, lost in self._found.identities.items():
            yield _lost_identity(disk, lost, config_file)
        for disk, earlier in self._found.earlier.items():
            yield _recreated(disk, earlier, self._found.absent, config_file)


def _lost_identity(disk: str, lost: LostIdentity, config_file: str) -> Alert:
    keep = Remedy("Keep current identity", "restore-identity", {"keep_current": True}, config_file)
    return Alert(
        "identity_lost",
        f'Disk "{disk}" has a different serial number and WWN than in the backup'
        f" {lost.backup.path}, so initiators no longer recognize it. The state directory was"
        " probably lost.",
        "Restore the former identity, which does not change the data. If this server is a copy, or"
        " the initiators already use the new identity, keep the current one instead.",
        Remedy("Restore identity", "restore-identity", {}, config_file),
        others=[keep],
        disk=disk,
    )


def _recreated(disk: str, earlier: EarlierDisk, absent: Absent, config_file: str) -> Alert:
    copy = earlier.copy
    arguments = {"folder": str(copy.backup.path), "disk": disk}
    dismiss = {"alert": f"disk_recreated:{disk}"}
    if earlier.is_certain:
        which = "an earlier disk"
        # This is not offered as a button, because on a disk that is still empty, restoring the
        # identity would let retention delete the old backups.
        identity = Remedy("Restore identity", "restore-identity", {"disk": [disk]}, config_file)
        advice = (
            "Only if you have since replaced its image with a rescued copy of the old one, run"
            f" `{identity}`. If the disk was lost, restore its data and WWN, which overwrites"
            " whatever is now on the disk:"
        )
        restore = Remedy("Restore", "restore-disk", arguments, config_file)
    else:
        which = "another disk"
        advice = (
            "The recorded times do not show which disk came first. To see what the backup contains,"
            " restore it as a separate disk:"
        )
        as_copy = {**arguments, "as_copy": True}
        restore = Remedy("Restore a copy", "restore-disk", as_copy, config_file)
    text = (
        f'Disk "{disk}" was created empty, but {which} with this name and path has the backup'
        f" {copy.backup.path}, from {time_in_message(copy.manifest.time_s)}."
    )
    sentences = [text, *absent_warnings(absent, copy)]
    if copy.backup.path.parent in absent:
        sentences.append("That backup may be on a drive that is not connected.")
    return Alert(
        "disk_recreated",
        " ".join(sentences),
        "If you have deliberately rebuilt the lab, dismiss this warning. If a drive was not"
        f" mounted, stop the server and mount it. {advice}",
        restore,
        others=[Remedy("Dismiss", "dismiss-alert", dismiss, config_file)],
        disk=disk,
    )


def _with_copies(alert: Alert, loss: _Loss, absent: Absent, config_file: str) -> Alert:
    """Offer the snapshot and the backup that can replace a lost image, the newest first."""
    warnings = [*absent_warnings(absent, loss.copy)]
    copies, restores = [], []
    if loss.snapshot is not None:
        taken = time_in_message(loss.snapshot.taken_s)
        copies.append(f'Its newest usable snapshot is "{loss.snapshot.name}", from {taken}.')
        arguments = {"snapshot": loss.snapshot.name, "disk": alert.disk}
        restores.append(Remedy("Restore the snapshot", "restore", arguments, config_file))
    if loss.copy is not None:
        backup = loss.copy.backup.path
        newest = "newest available" if warnings else "newest"
        taken = time_in_message(loss.copy.manifest.time_s)
        copies.append(f"Its {newest} backup is {backup}, from {taken}.")
        arguments = {"folder": str(backup.parent), "disk": alert.disk}
        label = "Restore the older backup" if restores else "Restore"
        restores.append(Remedy(label, "restore-disk", arguments, config_file))
    if not restores:
        return replace(alert, text=" ".join([alert.text, *warnings]))

    problem = f'Disk "{alert.disk}" is not ready: {loss.image}: no such file.'
    remedy = (
        "If the file was moved or its drive is disconnected, bring it back, or correct `path` and"
        " reload the config, because that file has the newest data."
    )
    if loss.is_parent:
        problem = alert.text
        remedy = f"{alert.remedy} That brings back the newest data."
    source = "backup" if loss.snapshot is None else "snapshot"
    others = [other for other in (alert.command, *alert.others) if isinstance(other, Remedy)]
    return replace(
        alert,
        text=" ".join([problem, *copies, *warnings]),
        remedy=f"{remedy} Otherwise, restore the {source}, which loses all later writes:",
        command=restores[0],
        others=[*restores[1:], *others],
        # A higher extent reports the alert again, in case it was first sent without these remedies.
        extent=alert.extent + 1,
    )


# Searching the backups (blocking)


def _find(
    config: Config, not_ready: Collection[str], orphaned: Collection[str], last: _Findings
) -> _Findings:
    """Search the backups, unless the `last` result still applies. Raises StateError.

    The `orphaned` disks are not ready because a parent is missing.
    """
    state = StateReader(config.server.state_dir)
    records = load_records(state)
    missing = _lost_images(config, not_ready, orphaned)
    unconfirmed = unconfirmed_disks(config, records)
    began_empty = [disk for disk in config.disks if disk in records and records[disk].began_empty]
    results = destinations_of(config, load_results(state))
    ids = {folder: result.id for folder, result in results.items()}
    basis = _Basis(unconfirmed, began_empty, ids)
    if not (missing or unconfirmed or began_empty):
        return _Findings(basis)
    roots = [config.server.backup_folder]
    if not missing and basis == last.basis and not all_backups(last.awaited, roots).backups:
        return replace(last, images={})

    backups = without_twins(config, all_backups(results, roots).backups)
    unplugged = [
        last_backup
        for last_backup in last.backups
        if _is_unplugged(last_backup, backups, results, config)
    ]
    remembered = newest_first([backups, *([last_backup] for last_backup in unplugged)])
    absent = absent_destinations(results, backups)
    for backup in remembered:
        if backup in unplugged:
            absent.setdefault(backup.path.parent, time_of(backup))
    # List the destinations without backups. Check each one again, because it may be a link to a
    # destination that was read under another name.
    awaited = [
        directory
        for directory in without_backups(results, backups)
        if not all_backups([directory], roots).backups
    ]

    available = Catalog(backups, records)
    images = {}
    for disk, image in missing.items():
        copy = first_good(available.restorable(disk))
        snapshot = None
        # The server cannot revert a volatile disk to a snapshot.
        if not config.disks[disk].is_volatile:
            snapshot = _newer_snapshot(image, copy)
        images[disk] = _Loss(image, copy, snapshot, is_parent=disk in orphaned)

    known = Catalog(remembered, records)
    identities = lost_identities(config, known, unconfirmed)
    earlier = {}
    for disk in began_empty:
        if candidates := known.earlier_disks(disk, config.disks[disk].path, records[disk]):
            earlier[disk] = candidates[0]
    uncertain = [disk for disk, earlier_disk in earlier.items() if not earlier_disk.is_certain]
    return _Findings(
        basis,
        images=images,
        identities=identities,
        earlier=earlier,
        wrong_times=[disk for disk in uncertain if records[disk].began_s is not None],
        absent=absent,
        awaited=awaited,
        unplugged=unplugged,
    )


def _is_unplugged(
    backup: Backup, available: Sequence[Backup], results: Mapping[Path, Results], config: Config
) -> bool:
    """Return whether a backup's drive is absent, as opposed to the backup having been deleted."""
    folder = backup.path.parent
    if folder not in results and folder.parent != config.server.backup_folder:
        # The user has made the server forget this destination.
        return False
    ids = {
        available_backup.manifest.destination
        for available_backup in available
        if available_backup.manifest
    }
    if backup.manifest is None or backup.manifest.destination in ids:
        return False
    # An emptied destination keeps its lock file, whereas the mount point of an absent drive has no
    # such file.
    is_emptied = if_visible(exists, folder / LOCK) and without_backups([folder], available)
    return not is_emptied


def _lost_images(
    config: Config, not_ready: Collection[str], orphaned: Collection[str]
) -> dict[str, Path]:
    """Return the images that a restore would create anew, by disk."""
    names = SimilarNames()
    images = {}
    for disk in config.disks.keys() & not_ready:
        settings = config.disks[disk]
        image = image_path(settings.path, Path())
        if image is None or not settings.is_backed_up:
            continue
        is_overwritable = not (settings.read_only or settings.is_volatile)
        if (disk in orphaned and is_overwritable) or _is_lost(image, names):
            images[disk] = image
    return images


def _is_lost(image: Path, names: SimilarNames) -> bool:
    """Return whether an image is really gone, rather than unmounted or misspelled."""
    if may_exist(image) or is_symlink(image) or is_device_path(image):
        return False
    return not missing_mount(image) and not any(names.of(image))


def _newer_snapshot(image: Path, copy: Image | None) -> Snapshot | None:
    """Return the newest snapshot that can be restored, unless `copy` is newer."""
    with suppress(StorageError):  # its directory may be lost too
        # If the image is a link, its snapshots are next to the link's target.
        snapshots = list_snapshots(Path(os.path.realpath(image)))
        restorable = snapshot_sizes(snapshots)  # omits the snapshots that have lost a parent
        for snapshot in reversed(snapshots):
            is_usable = snapshot.is_intact and snapshot.name in restorable
            if is_usable and (copy is None or snapshot.taken_s > copy.manifest.time_s):
                return snapshot
    return None
