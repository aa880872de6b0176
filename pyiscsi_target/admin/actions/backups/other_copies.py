"""Tells a restore about the copies that it does not use. Everything blocks."""

import logging
from collections.abc import Collection, Iterable, Iterator, Sequence
from pathlib import Path

from ....backup.catalog import (
    Absent,
    Catalog,
    absent_warnings,
    first_good,
    job_destinations,
    responsive_backups,
    without_backups,
)
from ....backup.destination import Backup, Image, is_backup
from ....config.model import Config
from ....disks.identity.document import load_records, seeds_in
from ....state.store import StateReader
from ...jobs.backup_report import current_seeds, known_destinations
from ...monitoring.alerts.last_backups import absent_destinations
from ..configs import listed
from ..context import ActionContext


def backups_everywhere(
    context: ActionContext, config: Config, named: Path | None = None, more: Collection[Path] = ()
) -> list[Backup]:
    """Return the backups in the `named` destination, in the known ones, and in `more`."""
    if named is not None and is_backup(named):
        named = named.parent
    first = [] if named is None else [named]  # so that its backups keep this spelling of its path
    folders = [*first, *known_destinations(config), *more]
    return responsive_backups(folders, [named, config.server.backup_folder], context.inform)


def other_copies(context: ActionContext, config: Config, copy: Image) -> Iterator[str]:
    """Yield warnings about the copies that the user may want instead of this one."""
    backups = backups_everywhere(context, config, copy.backup.path)
    current = load_records(StateReader(config.server.state_dir))
    yield from Catalog(backups, copy.backup.records).alternatives(copy, current)
    known = known_destinations(config)
    forgotten = []
    if copy.seed not in seeds_in(current).values():  # the state does not know that disk's backups
        forgotten = [folder for folder in job_destinations(copy.backup) if folder in known]
    yield from absent_warnings(absent_from(config, backups, forgotten), copy)


def warn_of_related_disks(
    context: ActionContext, config: Config, disk: str, targets: Iterable[str], copy: Image
) -> None:
    """Warn if the restore of a `disk` leaves out other disks of its `targets` in that backup."""
    names_by_seed = {seed: name for name, seed in current_seeds(config).items() if seed}
    images = copy.backup.images.values()
    # A disk may have been renamed since, or have lost its identity with the state directory.
    backed_up = {names_by_seed.get(image.seed or "", image.disk) for image in images}
    mapped = {name for target in targets for name in config.targets[target].disks}
    if others := sorted((backed_up & mapped) - {disk}):
        names = listed([f'"{other}"' for other in others])
        context.inform(
            logging.WARNING,
            f"This restore leaves out other disks of the same target: {names}. A database needs all"
            f" of its disks from the same backup, {copy.backup.path}. Before you reconnect the"
            ' initiators, read "Restoring all disks of a database" under Emergencies in the'
            " manual.",
        )


def absent_from(config: Config, backups: Sequence[Backup], used: Iterable[Path] = ()) -> Absent:
    """Return the absent destinations: those that the state has recorded, and other `used` ones."""
    known = known_destinations(config)
    unrecorded = [folder for folder in used if folder not in known or not known[folder].times_s]
    unknown: Absent = dict.fromkeys(without_backups(unrecorded, backups))
    return unknown | absent_destinations(known, backups)


def where_else(context: ActionContext, config: Config, named: Path, disk: str) -> str:
    """Return the clause that names a disk's newest copy, if there is one, for an error message."""
    records = load_records(StateReader(config.server.state_dir))
    backups = backups_everywhere(context, config, named)
    copies = Catalog(backups, records).copies(disk, "")
    copy = first_good([*copies.own, *copies.namesakes])
    for text in absent_warnings(absent_from(config, backups), copy):
        context.inform(logging.WARNING, text)
    if copy is None:
        return ""
    return (
        f'; the newest available copy of disk "{disk}" is in {copy.backup.path.parent}, so specify'
        " that directory instead"
    )
