"""Lists destinations and their backups, for `backups list`, the API and the web UI."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Literal, TypedDict

from ...backup.catalog import Catalog, Order, lost_identities, unconfirmed_disks, unresponsive
from ...backup.chains import Chains
from ...backup.checksums import ZERO, read_records
from ...backup.destination import (
    VERIFY_LOCK,
    Backup,
    Image,
    backups_in,
    is_backup,
    is_named_after_its_time,
)
from ...backup.offline_lock import is_locked
from ...backup.retention import best_copies, copies_by_identity
from ...backup.verification import problems_of
from ...backup.writing import remembered_format
from ...config.disk_groups import companions, disk_groups
from ...config.model import Config
from ...config.values import format_size
from ...disks.identity.document import load_records, seeds_of
from ...log import iso_time
from ...state.store import StateError, StateReader
from ...storage.base import StorageError, StorageFault
from ...storage.dirty_bitmap import BLOCK_BYTES, CHUNK_BYTES
from ...util.times import time_in_message
from ..control.command_line import command_line
from ..last_backups.owners import Owner, backups_of, owners_of
from ..last_backups.results import (
    INTERRUPTED,
    Results,
    destinations_of,
    load_job_errors,
    load_results,
)
from ..last_backups.watcher import running_lock

Status = Literal["ok", "incomplete", "damaged", "unreadable"]
# By the path of a backup's image: the current name of its disk, or None if that was deleted.
_Names = dict[Path, str | None]

RESTORE_FIRST = "If this server replaces a lost one, restore that server first."

_WHY_SPARED = {
    Owner.TWIN: "were made by a copy of the server, or before it was reverted to a checkpoint",
    Owner.OTHER_DIRECTORY: "were made with another state directory, as before a move or a recovery",
    Owner.OTHER_HOST: "were made under another host name",
    Owner.REFUSED_SERVER: "a server has marked as its last, because its copy also backs up here",
}

# The report of a new backup mentions its space usage only if that is notably larger than the data
# written. The difference must exceed both of these limits.
_NOTABLE_RATIO = 1.2
_NOTABLE_BYTES = 4 << 20  # for each image, because even an empty one has headers


class BackupDiskReport(TypedDict):
    """One disk in a backup."""

    name: str
    size_bytes: int
    written_bytes: int
    format: str
    incremental: bool
    damaged: bool
    deleted: bool
    """Whether the server no longer has this disk, although another one may have its name."""


class OneBackupReport(TypedDict):
    """One backup. `verified` is when all of its disks had last been verified."""

    name: str
    path: str
    time: str
    size_bytes: int
    written_bytes: int
    verified: str | None
    status: Status
    """The backup's condition. `unreadable` means that access to it is denied."""
    problems: list[str]
    disks: list[BackupDiskReport]
    group: list[str]
    """The disks that are restored together, if the backup has only one such group."""


class KeptReport(TypedDict):
    """Backups that do not expire, because they have the last copies of a disk."""

    disk: str
    removed: bool
    """Whether the disk has been removed, and `backups forget --disk` lets its copies expire."""
    backups: list[str]
    reason: str
    remedy: str


class SparedReport(TypedDict):
    """Backups that do not expire, because they may be those of another server."""

    backups: list[str]
    reason: str
    remedy: str


class DestinationReport(TypedDict):
    """A directory of backups, which are listed newest first.

    `running` is true while a backup is being written or verified there.
    `recovery_advice` takes precedence over the remedies in `kept` and `spared`.
    """

    folder: str
    format: str | None
    running: bool
    error: str | None
    last_success: str | None
    unavailable: str | None
    backups: list[OneBackupReport]
    kept: list[KeptReport]
    spared: list[SparedReport]
    recovery_advice: str | None


class BackupReport(TypedDict):
    """The backups of a server."""

    destinations: list[DestinationReport]


def known_destinations(config: Config) -> dict[Path, Results]:
    """Return the destinations that the server has used, or that its config names. Blocking."""
    return destinations_of(config, load_results(StateReader(config.server.state_dir)))


def current_seeds(config: Config) -> dict[str, str | None]:
    """Return the identity of each disk of a config, if it has one yet. Raises StateError."""
    seeds = seeds_of(StateReader(config.server.state_dir))
    return {name: seeds.get(name) for name in config.disks}


def is_removed(image: Image, current: Mapping[str, str | None]) -> bool:
    """Return whether a backup's image belongs to none of the disks in `current`.

    `current` is the result of `current_seeds`.
    """
    return image.seed not in current.values() if image.seed else image.disk not in current


def may_await_recovery(config: Config, folder: Path, backups: Sequence[Backup]) -> bool:
    """Return whether the `backups` in `folder` may be those of a lost server that this replaces.

    An empty config may itself be what was lost. Blocking. Raises StateError.
    """
    current = current_seeds(config)
    if not current:
        return True
    if known_destinations(config).get(folder, Results()).times_s:
        return False
    return all(is_removed(image, current) for backup in backups for image in backup.images.values())


def _recovery_advice(config: Config | None, backups: Sequence[Backup]) -> str | None:
    """Return what to do before deleting a destination's `backups`, which may be the only copies."""
    with suppress(StateError):
        if config and backups and may_await_recovery(config, backups[0].path.parent, backups):
            lost = disks_with_lost_identity(config, backups)
            return None if any(lost & backup.images.keys() for backup in backups) else RESTORE_FIRST
    return None


def last_data_warning(config: Config, copy: Image, backups: Sequence[Backup]) -> str:
    """Return a warning if the disk of `copy` was replaced with an empty one, or else "".

    There is no warning once the `disk_recreated` alert has been dismissed. Raises StateError.
    """
    disk, records = copy.disk, load_records(StateReader(config.server.state_dir))
    if disk not in config.disks or disk not in records or not records[disk].began_empty:
        return ""
    orders = Catalog(backups, records).orders(disk, config.disks[disk].path, records[disk])
    # Do not warn if the backed-up disk is newer than the current one. It was then only a stand-in
    # while a drive was not mounted.
    if orders.get(copy.seed) is Order.LATER:
        return ""
    return (
        f'The current disk "{disk}" was created empty, so these may be its last backups with data.'
    )


def disks_with_lost_identity(config: Config, backups: Sequence[Backup]) -> set[str]:
    """Return the names, as in `backups`, of the disks that may have lost their identity.

    This includes disks that have no identity yet, because the `identity_lost` alert is raised only
    after a start. Raises StateError.
    """
    records = load_records(StateReader(config.server.state_dir))
    catalog = Catalog(backups, records)
    names = config.disks.keys() - records.keys()
    for disk in lost_identities(config, catalog, unconfirmed_disks(config, records)):
        names.update(copy.disk for copy in catalog.copies(disk, config.disks[disk].path).lookalikes)
    return names


def kept_backups(
    config: Config | None, folder: Path, backups: Sequence[Backup]
) -> list[KeptReport]:
    """Explain which backups are kept because the newest one lacks a good copy of a disk.

    Blocking.
    """
    newest = next((backup for backup in backups if backup.manifest), None)
    if newest is None or (manifest := newest.manifest) is None:
        return []
    names = (*manifest.disks, *manifest.missing, *manifest.excluded)
    current, keep = {name: newest.seeds.get(name) for name in names}, None
    lost: set[str] = set()
    awaits_recovery = False
    if config is not None:
        jobs = config.backup_jobs.values()
        keep = next((job.keep for job in jobs if job.destination == folder), None)
        with suppress(StateError):
            current = current_seeds(config)
            lost = disks_with_lost_identity(config, backups)
            awaits_recovery = may_await_recovery(config, folder, backups)
    owners = owners_of(config, backups)
    file = (config or Config()).source.argument
    reports: list[KeptReport] = []
    for images in copies_by_identity(backups):
        last, removed = images[0], is_removed(images[0], current)
        can_release = True
        is_spared = all(owners[copy.backup] is not Owner.THIS_SERVER for copy in images)
        if not removed and (
            last.disk in manifest.excluded or (last.backup is newest and last.is_good)
        ):
            continue
        if removed and last.disk in lost:
            removed = False
            about = f'disk "{last.disk}" with an identity that it may have lost'
            status = command_line("status", file)
            remedy = f"While the server is running, `{status}` shows whether to restore it."
        elif removed and awaits_recovery:
            removed = False
            about = f'disk "{last.disk}", which this server does not have'
            if last.disk in current:
                about = f'another disk named "{last.disk}"'
            remedy = RESTORE_FIRST
        elif removed:
            about = f'{"an earlier" if last.disk in current else "the removed"} disk "{last.disk}"'
            words = ("backups", "forget", file, str(folder), "--disk", last.disk)
            remedy = f"If you no longer need them, run `{command_line(*words)}`."
            if is_spared:
                can_release = False
                remedy = "If you no longer need them, delete these backups."
        elif last.seed is None:
            about = f'a disk "{last.disk}" of unknown identity'
            remedy = "If you no longer need them, delete these backups."
        else:
            about = f'disk "{last.disk}", of which the newest backup has no good copy'
            remedy = "They expire when the disk is backed up again."
            if is_spared:
                remedy = "Back the disk up again before you delete them."
        if kept := [
            copy.backup.path.name for copy in best_copies(images, keep) if copy.backup is not newest
        ]:
            reason = f"Retention keeps the last copies of {about}."
            with suppress(StateError):
                if removed and config and (warning := last_data_warning(config, last, backups)):
                    reason += f" {warning}"
            reports.append(
                {
                    "disk": last.disk,
                    "removed": removed and can_release,
                    "backups": kept,
                    "reason": reason,
                    "remedy": remedy,
                }
            )
    return reports


def spared_backups(config: Config | None, backups: Sequence[Backup]) -> list[SparedReport]:
    """Explain which backups never expire because of their owner, and how to end that."""
    owners = owners_of(config, backups)
    file = (config or Config()).source.argument
    reports: list[SparedReport] = []
    for owner, why in _WHY_SPARED.items():
        if not (spared := backups_of(owner, owners)):
            continue
        oldest = spared[-1].path
        if owner is Owner.REFUSED_SERVER:
            forget = command_line("backups", "forget", file, str(oldest.parent))
            remedy = f"If the other server no longer needs its backups here, run `{forget}`."
        else:
            delete = command_line("backups", "delete", file, str(oldest))
            remedy = f"If no server needs them, delete each, beginning with `{delete}`."
        names = [backup.path.name for backup in spared]
        reason = f"Retention spares the backups that {why}."
        reports.append({"backups": names, "reason": reason, "remedy": remedy})
    return reports


def spared_space_advice(config: Config, backups: Sequence[Backup]) -> str:
    """Return the advice for a full destination that has spared backups, or "" if it has none."""
    reports = spared_backups(config, backups)
    if not reports:
        return ""
    count = sum(len(report["backups"]) for report in reports)
    which = "1 backup that never expires" if count == 1 else f"{count} backups that never expire"
    texts = [f"{report['reason']} {report['remedy']}" for report in reports]
    advice = _recovery_advice(config, backups)
    return " ".join(filter(None, [f"Space there is taken by {which}.", advice, *texts]))


def describe_new_backup(new: Backup, *, is_sparse: bool) -> Iterator[str]:
    """Yield the sentences that report a backup that has just been written. Blocking."""
    assert new.manifest is not None
    images = new.images.values()
    written_bytes = sum(image.entry.written_bytes for image in images)
    result = f"Created backup {new.path}: {format_size(written_bytes)} written"
    with_data = [image for image in images if image.entry.records]
    if with_data and all(map(_shares_data, with_data)):
        result += "; the rest is shared with earlier backups"
    yield f"{result}."
    used_bytes = 0
    for image in images:
        with suppress(OSError):
            used_bytes += image.used_bytes(has_base=image.entry.family != new.manifest.id)
    extra_bytes = used_bytes - written_bytes
    if used_bytes > written_bytes * _NOTABLE_RATIO and extra_bytes > len(images) * _NOTABLE_BYTES:
        space = f"It takes {format_size(used_bytes)} of space"
        if not is_sparse:
            space += ", because images on this file system are not sparse"
        yield f"{space}."
    if not is_named_after_its_time(new):
        when = time_in_message(new.manifest.time_s)
        yield f"It was made at {when}, and named so that it sorts after the previous backup."


def _shares_data(image: Image) -> bool:
    """Return whether a new image shares at least one chunk of data with an earlier backup."""
    if image.entry.family == image.manifest.id:
        return False
    data_bytes = 0
    for _, digests in read_records(image.path, image.entry.size_bytes):
        data_bytes += BLOCK_BYTES - digests.count(ZERO) * CHUNK_BYTES
        if data_bytes >= image.entry.written_bytes + CHUNK_BYTES:
            return True
    return False


def backup_report(config: Config | None, folder: Path | None = None) -> BackupReport:
    """Describe `folder`, or all known destinations. Blocking, and needs no running server."""
    known = {} if config is None else known_destinations(config)
    folders = list(known) if folder is None else [folder]
    job_errors = {} if config is None else _job_errors(config)
    hung = unresponsive(folders) if folder is None else []
    destinations = []
    for destination in folders:
        results = known.get(destination, Results())
        # A job can also fail before or after its backup.
        results = replace(results, error=results.error or job_errors.get(destination))
        running = config is not None and is_locked(
            running_lock(config.server.state_dir, str(destination))
        )
        destinations.append(
            _destination(config, destination, results, running, destination in hung)
        )
    return {"destinations": destinations}


def _job_errors(config: Config) -> dict[Path, str | None]:
    errors = load_job_errors(StateReader(config.server.state_dir))
    return {
        job.destination: errors.get(str(job.destination)) for job in config.backup_jobs.values()
    }


def _destination(
    config: Config | None, folder: Path, results: Results, running: bool, is_hung: bool
) -> DestinationReport:
    backups, unavailable = [], None
    try:
        if is_hung:
            raise StorageError(StorageFault.GONE, f"{folder}: is not responding")
        backups = backups_in(folder)
    except StorageError as error:
        unavailable = str(error)
    chains = Chains()
    groups = [] if config is None else disk_groups(config)
    names = {} if config is None else _current_names(config, backups)
    if not (running or is_hung):
        running = is_locked((folder.parent if is_backup(folder) else folder) / VERIFY_LOCK)
    has_manifest = any(backup.manifest for backup in backups)
    failure = INTERRUPTED if results.running and not running else results.error
    errors = filter(None, (failure, results.damage, results.mismatch))
    return {
        "folder": str(folder),
        "format": remembered_format(backups) if has_manifest else None,
        "running": running,
        "error": "; ".join(errors) or None,
        "last_success": iso_time(results.times_s[-1]) if results.times_s else None,
        "unavailable": unavailable,
        "backups": [_backup(backup, chains, groups, names) for backup in backups],
        "kept": kept_backups(config, folder, backups),
        "spared": spared_backups(config, backups),
        "recovery_advice": _recovery_advice(config, backups),
    }


def _current_names(config: Config, backups: Sequence[Backup]) -> _Names:
    """Return the current name of each image's disk. The result is empty if the state is damaged."""
    names: _Names = {}
    with suppress(StateError):
        current = current_seeds(config)
        by_seed: dict[str | None, str] = {seed: name for name, seed in current.items() if seed}
        lost = disks_with_lost_identity(config, backups)
        for backup in backups:
            for image in backup.images.values():
                is_deleted = is_removed(image, current) and image.disk not in lost
                names[image.path] = None if is_deleted else by_seed.get(image.seed, image.disk)
    return names


def _only_group(backup: Backup, groups: Sequence[set[str]], names: _Names) -> list[str]:
    """Return a backup's disks that are in `groups`, unless they belong to separate ones."""
    mapped = set[str]().union(*groups)
    now = {disk: names.get(image.path, disk) for disk, image in backup.images.items()}
    found = {disk: name for disk, name in now.items() if name and name in mapped}
    current = [*found.values()]
    return [*found] if {*current[1:]} <= {*companions(groups, current[:1])} else []


def _backup(
    backup: Backup, chains: Chains, groups: Sequence[set[str]], names: _Names
) -> OneBackupReport:
    manifest, images = backup.manifest, [*backup.images.values()]
    checks = [image.check for image in images if image.check is not None]
    missing = {} if manifest is None else manifest.missing
    denied = backup.why_denied()
    problems = [denied or str(backup.error)] if denied or manifest is None else []
    broken = {copy.disk: text for copy in images if copy.is_good and (text := chains.problem(copy))}
    problems += broken.values()
    problems += [problem for image in images for problem in problems_of(image)]
    problems += [f'disk "{name}" is missing: {why}' for name, why in missing.items()]
    is_damaged = (
        (manifest is None and not denied)
        or broken
        or any(verification.is_damaged for verification in checks)
    )
    status: Status = "unreadable" if denied else "incomplete" if problems else "ok"
    day, _, clock = backup.path.name.partition("T")
    return {
        "name": backup.path.name,
        "path": str(backup.path),
        "time": iso_time(manifest.time_s) if manifest else f"{day}T{clock.replace('-', ':')}",
        "size_bytes": sum(image.entry.size_bytes for image in images),
        "written_bytes": sum(image.entry.written_bytes for image in images),
        "verified": iso_time(min(check.time_s for check in checks))
        if checks and len(checks) == len(images)
        else None,
        "status": "damaged" if is_damaged else status,
        "problems": problems,
        "disks": [
            {
                "name": image.disk,
                "size_bytes": image.entry.size_bytes,
                "written_bytes": image.entry.written_bytes,
                "format": image.entry.format,
                "incremental": image.entry.family != image.manifest.id,
                "damaged": not image.is_good or image.disk in broken,
                "deleted": names.get(image.path, image.disk) is None,
            }
            for image in images
        ],
        "group": _only_group(backup, groups, names),
    }
