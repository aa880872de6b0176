"""Tells an original backup, which nothing may write to, from a copy of one.

A copy of a backup may be in use as a server, which must keep working. A directory with a manifest
therefore counts as an original only if it has a backup's name, is in a destination, and has no
state files other than those that its manifest lists.

Any new file in its state directory, even a lock, would make an original pass for a copy, so check a
state directory before locking it. All functions block.
"""

import os
from contextlib import suppress
from pathlib import Path

from .destination import LOCK, Backup, has_backup_name, is_backup
from .manifest import CONFIG, DISKS, MANIFESTS, STATE


def is_original(directory: Path) -> bool:
    """Return whether a directory is a backup in its destination, and has never been served."""
    if not (has_backup_name(directory) and os.path.lexists(directory.parent / LOCK)):
        return False
    manifest = Backup.load(directory).manifest
    if manifest is None:
        return False
    state_files: set[str] = set()
    with suppress(OSError):
        state_files = {f"{STATE}/{name}" for name in os.listdir(directory / STATE)}
    return state_files <= {*manifest.files, *manifest.file_digests}


def backup_with(path: Path) -> Path | None:
    """Return the backup, or a copy of one, that contains this image, config or state directory."""
    real_path = Path(os.path.realpath(path))
    for entry in (real_path, real_path.parent):
        if entry.name in (CONFIG, DISKS, STATE):
            has_manifest = any(os.path.lexists(entry.parent / name) for name in MANIFESTS)
            if has_manifest and is_backup(entry.parent):
                return entry.parent
    return None


def original_with(path: Path) -> Path | None:
    """Return the original backup that contains this image, config or state directory, if any."""
    directory = backup_with(path)
    return directory if directory is not None and is_original(directory) else None
