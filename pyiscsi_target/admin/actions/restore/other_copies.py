"""Warns, during a restore, about other copies that the user may need. All functions block."""

import logging
from collections.abc import Collection, Iterable, Iterator, Sequence
from pathlib import Path

from ....backup.catalog import (
    Absent,
    Catalog,
    Search,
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
from ...jobs.backup_report import known_destinations
from ...last_backups.owners import without_twins
from ...last_backups.results import absent_destinations
from ..context import ActionContext


def backups_everywhere(
    context: ActionContext, config: Config, named: Path | None = None, more: Collection[Path] = ()
) -> Search:
    """Search the `named` destination, the known ones, and `more`, but leave out twins' backups."""
    if named is not None and is_backup(named):
        named = named.parent
    # List the named destination first, so that its backups keep the user's spelling of the path.
    first = [] if named is None else [named]
    folders = [*first, *known_destinations(config), *more]
    search = responsive_backups(folders, [named, config.server.backup_folder], context.inform)
    return Search(without_twins(config, search.backups), search.unread)


def other_copies(config: Config, copy: Image, backups: Sequence[Backup]) -> Iterator[str]:
    """Yield warnings about the copies in `backups` that the user may want instead of this one."""
    current = load_records(StateReader(config.server.state_dir))
    yield from Catalog(backups, copy.backup.records).alternatives(copy, current)
    known = known_destinations(config)
    forgotten = []
    # If the state does not know the copy's disk, it has no record of where that disk was backed up,
    # so also check the destinations of the jobs that the backup has recorded.
    if copy.seed not in seeds_in(current).values():
        forgotten = [folder for folder in job_destinations(copy.backup) if folder in known]
    yield from absent_warnings(absent_from(config, backups, forgotten), copy)


def absent_from(config: Config, backups: Sequence[Backup], used: Iterable[Path] = ()) -> Absent:
    """Return the destinations whose backups are unavailable, such as those on unplugged drives.

    This checks the destinations in which the state has recorded backups, and those in `used`.
    """
    known = known_destinations(config)
    unrecorded = [folder for folder in used if folder not in known or not known[folder].times_s]
    unknown: Absent = dict.fromkeys(without_backups(unrecorded, backups))
    return unknown | absent_destinations(known, backups)


def where_else(context: ActionContext, config: Config, named: Path, disk: str) -> str:
    """Return a clause for an error message that says where a disk's newest copy is, or ""."""
    records = load_records(StateReader(config.server.state_dir))
    backups = backups_everywhere(context, config, named).backups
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
