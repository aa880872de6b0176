"""Lists destinations and their backups, for `backups list`, the API and the web UI."""

from pathlib import Path
from typing import Literal

from typing_extensions import TypedDict

from ...backup.chains import Chains
from ...backup.destination import VERIFY_LOCK, Backup, backups_in, is_backup
from ...backup.offline_lock import is_locked
from ...backup.verification import problems_of
from ...backup.writing import remembered_format
from ...config.model import Config
from ...log import iso_time
from ...state.store import StateReader
from ...storage.base import StorageError
from ..monitoring.last_backups import INTERRUPTED, Results, load_results, running_lock

Status = Literal["ok", "incomplete", "damaged", "unreadable"]


class BackupDiskReport(TypedDict):
    """One disk in a backup."""

    name: str
    size_bytes: int
    written_bytes: int
    format: str
    incremental: bool
    damaged: bool


class OneBackupReport(TypedDict):
    """One backup. `verified` is when all of its disks had last been verified."""

    name: str
    path: str
    time: str
    size_bytes: int
    written_bytes: int
    verified: str | None
    status: Status
    """A backup is unreadable if access to it is denied."""
    problems: list[str]
    disks: list[BackupDiskReport]


class DestinationReport(TypedDict):
    """A directory of backups, newest first. `running` includes verification."""

    folder: str
    format: str | None
    running: bool
    error: str | None
    last_success: str | None
    unavailable: str | None
    backups: list[OneBackupReport]


class BackupReport(TypedDict):
    """The backups of a server."""

    destinations: list[DestinationReport]


def known_destinations(config: Config) -> dict[Path, Results]:
    """Return the destinations that the server has used, or that its config names. Blocking."""
    results = load_results(StateReader(config.server.state_dir))
    known = {Path(folder): one for folder, one in results.items()}
    if config.server.backup_folder is not None:
        known.setdefault(config.server.backup_folder, Results())
    for job in config.backup_jobs.values():
        known.setdefault(job.destination, Results())
    return dict(sorted(known.items()))


def backup_report(config: Config | None, folder: Path | None = None) -> BackupReport:
    """Describe `folder`, or all known destinations. Blocking, and needs no running server."""
    known = {} if config is None else known_destinations(config)
    destinations = []
    for one in known if folder is None else [folder]:
        results = known.get(one, Results())
        running = config is not None and is_locked(running_lock(config.server.state_dir, str(one)))
        destinations.append(_destination(one, results, running))
    return {"destinations": destinations}


def _destination(folder: Path, results: Results, running: bool) -> DestinationReport:
    backups, unavailable = [], None
    try:
        backups = backups_in(folder)
    except StorageError as error:
        unavailable = str(error)
    chains = Chains()
    lock = (folder.parent if is_backup(folder) else folder) / VERIFY_LOCK
    return {
        "folder": str(folder),
        "format": remembered_format(backups) if backups else None,
        "running": running or is_locked(lock),
        "error": INTERRUPTED
        if results.running and not running
        else results.error or results.damage or results.mismatch,
        "last_success": iso_time(results.times_s[-1]) if results.times_s else None,
        "unavailable": unavailable,
        "backups": [_backup(backup, chains) for backup in backups],
    }


def _backup(backup: Backup, chains: Chains) -> OneBackupReport:
    manifest, images = backup.manifest, [*backup.images.values()]
    checks = [image.check for image in images if image.check is not None]
    missing = {} if manifest is None else manifest.missing
    denied = backup.why_denied()
    problems = [denied or str(backup.error)] if denied or manifest is None else []
    broken = {one.disk: text for one in images if one.is_good and (text := chains.problem(one))}
    problems += broken.values()
    problems += [problem for image in images for problem in problems_of(image)]
    problems += [f'disk "{name}" is missing: {why}' for name, why in missing.items()]
    is_damaged = (manifest is None and not denied) or broken or any(it.is_damaged for it in checks)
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
            }
            for image in images
        ],
    }
