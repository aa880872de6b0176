"""Finds the backups and the images that a restore can use, and what they lack."""

import logging
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from ...config.model import Config
from ...util.errors import ErrorKind, ExpectedError, UsageError
from ..destination import Backup, Image, backups_in
from ..verification import Inform, changed_files


@dataclass(frozen=True, eq=False)
class Candidate:
    """A backup, and the images that would be restored from it."""

    backup: Backup
    images: Sequence[Image]
    gaps: Sequence[str]  # what the backup lacks, as far as is known without reading its images


def copies_of(disk: str, seed: str | None, backups: Sequence[Backup]) -> list[Image]:
    """Return the copies of a disk: those with its identity `seed`, then others with its name.

    Each group is in the order of `backups`, and each backup contributes at most one image.
    """
    same, named = [], []
    for backup in backups:
        images, seeds = backup.images, backup.seeds
        if own := [image for name, image in images.items() if seed and seeds.get(name) == seed]:
            same.append(own[0])
        elif disk in images:
            named.append(images[disk])
    return [*same, *named]


def own_copies(backup: Backup, config: Config, backups: Sequence[Backup]) -> dict[str, list[Image]]:
    """Return the copies of each disk in a backup's `config`, excluding those of namesakes."""
    found = {}
    for disk, settings in config.disks.items():
        if settings.is_backed_up:
            seed = backup.seeds.get(disk)
            copies = copies_of(disk, seed, backups)
            found[disk] = [copy for copy in copies if not seed or copy.seed in (None, seed)]
    return found


def candidates_in(source: Path, disks: Sequence[str], inform: Inform) -> list[Candidate]:
    """Return the backups in `source` that have any of `disks`, newest first. Raises ExpectedError.

    Without `disks`, all disks are wanted.
    """
    backups = _readable(source, inform)
    if not disks:
        saved = {key for backup in backups for key in _names_and_seeds(backup)}
        return [
            Candidate(readable, [*readable.images.values()], [*_gaps(readable, saved)])
            for readable in backups
        ]
    copies = {name: _copies_by_backup(name, backups, source) for name in disks}
    candidates = []
    for backup in backups:
        assert backup.manifest is not None
        images = {
            by_backup[backup].disk: by_backup[backup]
            for by_backup in copies.values()
            if backup in by_backup
        }
        gaps = [
            _missing(name, backup.manifest.missing.get(name, "it was not backed up"))
            for name, found in copies.items()
            if backup not in found
        ]
        if images or any(name in backup.manifest.missing for name in disks):
            candidates.append(Candidate(backup, [*images.values()], [*gaps, *_changes(backup)]))
    return candidates


def warn_of_skipped(backups: Sequence[Backup], used: Backup, inform: Inform) -> None:
    """Warn of each of the `backups` that is newer than the one that is `used`, but unreadable."""
    for backup in backups:
        if backup.manifest is None and backup.path.name > used.path.name:
            text = f"A newer backup is skipped, because of an error: {backup.error}"
            inform(logging.WARNING, text)


def _readable(source: Path, inform: Inform) -> list[Backup]:
    backups = backups_in(source)
    if not backups:
        raise UsageError(f"{source}: contains no backup")
    readable = [backup for backup in backups if backup.manifest is not None]
    # If no backup is readable, the oldest one's error is raised below, so do not warn about it.
    warn_of_skipped(backups, readable[0] if readable else backups[-1], inform)
    if not readable:
        raise ExpectedError(str(backups[-1].error))
    return readable


def _copies_by_backup(disk: str, backups: Sequence[Backup], source: Path) -> Mapping[Backup, Image]:
    """Return the copies of the disk that last had this name."""
    newest = next((backup for backup in backups if disk in backup.images), None)
    if newest is None:
        known = dict.fromkeys(name for backup in backups for name in backup.images)
        message = f'{source}: contains no disk "{disk}", only: {", ".join(known)}'
        raise UsageError(message).of_kind(ErrorKind.NOT_FOUND)
    seeds = newest.seeds
    others = {seed for name, seed in seeds.items() if name != disk} - {seeds.get(disk)}
    copies = copies_of(disk, seeds.get(disk), backups)
    return {image.backup: image for image in copies if image.seed not in others}


def _names_and_seeds(backup: Backup) -> set[str]:
    images = backup.images
    return {*images, *(seed for name, seed in backup.seeds.items() if name in images)}


def _gaps(backup: Backup, saved: set[str]) -> Iterator[str]:
    """Yield a message for each disk that a backup lacks, and for each file that has changed.

    A disk that was not selected counts only if `saved`, the names and seeds of the disks in all
    backups, includes it.
    """
    assert backup.manifest is not None
    yield from (_missing(name, why) for name, why in backup.manifest.missing.items())
    seeds = backup.seeds if backup.manifest.excluded else {}
    for name in backup.manifest.excluded:
        if name in saved or seeds.get(name) in saved:
            yield _missing(name, "it was not selected for this partial backup")
    yield from _changes(backup)


def _missing(disk: str, why: str) -> str:
    return f'disk "{disk}" is missing: {why}'


def _changes(backup: Backup) -> Iterator[str]:
    assert backup.manifest is not None
    # Only the first manifest format depends on the plain files. Later ones embed their content.
    if backup.manifest.file_digests:
        yield from (f"{name} has changed since the backup" for name in changed_files(backup))
