"""Finds the identities that disks had before their state directory was lost.

Without its state, the server generates new identities for the same images. A backup of an image
then shows an identity that the state has never heard of. Nothing is restored automatically, because
a cloned server has the same paths, and its disks must not get the WWNs of the originals.
"""

import os
from collections.abc import Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from ..config.model import Config
from ..disks.identities import identity_of
from ..disks.identity_record import load_records
from ..scsi.identifiers import Identity
from ..state.store import StateError, StateReader
from ..storage.base import StorageError
from .destination import Backup, backups_in


@dataclass(frozen=True, slots=True)
class LostIdentity:
    """The identity that a disk has in a backup, and the one that it has now."""

    backup: Path
    entry: dict[str, str]  # the former identity in its stored form
    former: Identity
    current: Identity


def unconfirmed_disks(config: Config, state: StateReader) -> set[str]:
    """Return the disks whose image existed before their identity. Blocking. Raises StateError."""
    stored = load_records(state)
    return config.disks.keys() & {
        name
        for name, entry in stored.items()
        if entry.unconfirmed and entry.format and entry.created is None
    }


def lost_identities(
    config: Config,
    state: StateReader,
    destinations: Iterable[Path],
    disks: Collection[str],
    *,
    by_name: bool = False,
) -> dict[str, LostIdentity]:
    """Return the identities that these disks have lost. Blocking. Raises StateError.

    A copy belongs to a disk if it was made from the same file, or if it has the same name and path.
    With `by_name`, the name is enough.
    """
    stored = load_records(state)
    seeds, wanted = {entry.seed for entry in stored.values()}, stored.keys() & disks
    backups: list[Backup] = []
    for destination in destinations if wanted else ():
        with suppress(StorageError):
            backups += backups_in(destination)
    lost = {}
    by_mark = {
        stored[name].last_image.file: name for name in wanted if stored[name].last_image.file
    }
    for backup in sorted(backups, key=lambda backup: backup.path.name):
        for old, image in backup.images.items():
            if image.seed is None or image.seed in seeds:
                continue
            entry = backup.records[old]
            marks = (*image.entry.origin.file_marks, entry.last_image.file)
            name = next((by_mark[mark] for mark in marks if mark in by_mark), None)
            if name is None and old in wanted:
                is_there = os.path.normcase(image.entry.was) == os.path.normcase(
                    config.disks[old].path
                )
                if by_name or is_there:
                    name = old
            if name is not None:
                with suppress(StateError):
                    both = (
                        identity_of(name, one, config.disks[name]) for one in (entry, stored[name])
                    )
                    lost[name] = LostIdentity(backup.path, entry.identity_keys, *both)
    return {name: one for name, one in lost.items() if one.former != one.current}
