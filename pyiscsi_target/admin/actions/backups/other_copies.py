"""Tells a restore about the copies in the destinations that it does not use. Everything blocks."""

from collections.abc import Collection, Iterator
from pathlib import Path

from ....backup.catalog import Catalog, first_good, responsive_backups
from ....backup.destination import Backup, Image, is_backup
from ....config.model import Config
from ....disks.identity.document import load_records
from ....state.store import StateReader
from ...jobs.backup_report import known_destinations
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
    """Return warnings about the copies that the user may want instead of this one."""
    backups = backups_everywhere(context, config, copy.backup.path)
    current = load_records(StateReader(config.server.state_dir))
    return Catalog(backups, copy.backup.records).alternatives(copy, current)


def where_else(context: ActionContext, config: Config, named: Path, disk: str) -> str:
    """Return the clause that names a disk's newest copy, if there is one, for an error message."""
    records = load_records(StateReader(config.server.state_dir))
    copies = Catalog(backups_everywhere(context, config, named), records).copies(disk, "")
    if (copy := first_good([*copies.own, *copies.namesakes])) is None:
        return ""
    return f'; the newest copy of disk "{disk}" is in {copy.backup.path.parent}'
