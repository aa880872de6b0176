"""Tells a restore about the copies in the destinations that it does not use. Everything blocks."""

import logging
from collections.abc import Collection, Iterator
from pathlib import Path

from ....backup.catalog import Catalog, all_backups, first_good, unresponsive
from ....backup.destination import Backup, Image, is_backup
from ....config.model import Config
from ....disks.identity_record import load_records
from ....state.store import StateReader
from ...jobs.backup_report import known_destinations
from ..context import ActionContext
from .recovery_messages import newer_copy


def backups_everywhere(
    context: ActionContext, config: Config, named: Path | None = None, more: Collection[Path] = ()
) -> list[Backup]:
    """Return the backups in the `named` destination, in the known ones, and in `more`."""
    if named is not None and is_backup(named):
        named = named.parent
    first = [] if named is None else [named]  # so that its backups keep this spelling of its path
    folders = dict.fromkeys([*first, *known_destinations(config), *more])
    for folder in unresponsive(folders):
        del folders[folder]
        context.inform(logging.WARNING, f"{folder} is not responding, and may have newer backups.")
    return all_backups(folders, [named, config.server.backup_folder])


def newest_elsewhere(catalog: Catalog, disk: str, destination: Path) -> Image | None:
    """Return the newest good copy of a disk in any other destination."""
    own = catalog.copies(disk, "").own
    return first_good(copy for copy in own if copy.seed and copy.backup.path.parent != destination)


def other_copies(context: ActionContext, config: Config, copy: Image) -> Iterator[str]:
    """Yield warnings about the copies that the user may want instead of this one."""
    backups = backups_everywhere(context, config, copy.backup.path)
    catalog = Catalog(backups, copy.backup.records)
    newest = newest_elsewhere(catalog, copy.disk, copy.backup.path.parent)
    if newest is not None and newest.manifest.time_s > copy.manifest.time_s:
        yield newer_copy(copy.disk, newest)
    current = load_records(StateReader(config.server.state_dir))
    yield from catalog.earlier_disks(copy, current)


def where_else(context: ActionContext, config: Config, named: Path, disk: str) -> str:
    """Return the clause that names a disk's newest copy, if there is one, for an error message."""
    records = load_records(StateReader(config.server.state_dir))
    copies = Catalog(backups_everywhere(context, config, named), records).copies(disk, "")
    if (copy := first_good([*copies.own, *copies.namesakes])) is None:
        return ""
    return f'; the newest copy of disk "{disk}" is in {copy.backup.path.parent}'
