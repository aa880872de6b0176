"""A folder with backups. Each is a folder of its own, which is named by its time (UTC).

A backup is written under another name. It gets its own when all of it is on the medium and was
compared. So what looks like a backup is one. All its files belong to one user alone, because they
contain passwords.
"""

import os
import re
import shutil
import time
from calendar import timegm
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from ..state.state_file import Document, StateError, decode, give_to_owner_of
from ..storage.file.durability import sync_directory
from ..storage.file.faults import open_error
from ..storage.file.lock import try_lock
from ..util.errors import ExpectedError
from ..util.os_errors import reason
from .images import private

CONTENTS = "backup.json"  # what a backup is, and the digests of its files
_NAME, _FORM = re.compile(r"\d{4}-\d\d-\d\dT\d\d-\d\d-\d\dZ"), "%Y-%m-%dT%H-%M-%SZ"
UNFINISHED, _LOCK, _REMOVED = ".unfinished", ".lock", ".removed"


class InUse(ExpectedError):
    """Another command writes to the folder."""


def backups_in(folder: Path) -> list[Path]:
    """The backups in a folder, newest first. Raises StorageError."""
    try:
        found = [one for one in folder.iterdir() if _NAME.fullmatch(one.name)]
    except OSError as error:
        raise open_error(error, str(folder)) from error
    return sorted(found, reverse=True)


def contents_of(backup: Path) -> Document:
    """What a backup says about itself. Raises StateError."""
    try:
        return decode((backup / CONTENTS).read_bytes(), str(backup / CONTENTS)).document
    except OSError as error:
        raise StateError(f"{backup / CONTENTS}: {reason(error)}") from error


@contextmanager
def one_at_a_time(folder: Path) -> Iterator[None]:
    """Keep other commands out of the folder, which is created if only itself is missing.

    Removes what a killed one has left. Raises InUse, and StorageError.
    """
    try:
        with suppress(FileExistsError):
            folder.mkdir(mode=0o700)
        with open(folder / _LOCK, "ab", opener=private) as file:
            give_to_owner_of(folder, file.fileno())
            is_alone = True
            with suppress(OSError):  # some file systems have no locks
                is_alone = try_lock(file.fileno(), shared=False)
            if not is_alone:
                raise InUse(f"{folder}: another command writes there; wait for its end")
            for left in (UNFINISHED, _REMOVED):
                if (folder / left).exists():
                    shutil.rmtree(folder / left)
            yield
    except OSError as error:
        raise open_error(error, str(error.filename or folder)) from error


@contextmanager
def new_backup(folder: Path, time_s: float) -> Iterator[tuple[Path, Path]]:
    """Fill a new backup in a block: in the first folder, which is the second one afterwards.

    If the block fails, nothing is left. Only within `one_at_a_time`.
    """
    before = backups_in(folder)
    if before:  # the clock may have been wrong
        time_s = max(time_s, timegm(time.strptime(before[0].name, _FORM)) + 1)
    unfinished, backup = folder / UNFINISHED, folder / time.strftime(_FORM, time.gmtime(time_s))
    unfinished.mkdir(mode=0o700)
    try:
        yield unfinished, backup
        settle(unfinished, folder)
        unfinished.rename(backup)
        sync_directory(folder)
    finally:
        shutil.rmtree(unfinished, ignore_errors=True)


def settle(new: Path, folder: Path) -> None:
    """Let all belong to the owner of `folder`, also if root writes it. Its files are synced."""
    for path in (new, *new.rglob("*")):
        if os.name == "posix":
            descriptor = os.open(path, os.O_RDONLY)
            try:
                give_to_owner_of(folder, descriptor)
            finally:
                os.close(descriptor)
        if path.is_dir():
            sync_directory(path)


def remove_old(folder: Path, kept: int) -> list[Path]:
    """Remove all but the newest backups. Returns those that are gone. Raises OSError."""
    old = backups_in(folder)[kept:]
    for backup in old:
        backup.rename(folder / _REMOVED)  # half a backup must not look like one
        shutil.rmtree(folder / _REMOVED)
    return old
