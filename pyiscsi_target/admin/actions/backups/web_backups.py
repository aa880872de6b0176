"""Restricts the web UI and the API to the backup directories that the config permits.

These are `backup_folder`, the directories directly inside it, and the destinations of the jobs.
Otherwise, access to the web UI would be enough to copy the disks and the CHAP secrets to any
directory, to read another server's backups into a disk, or to delete them.

The config's own paths may be links, but a requested path may not pass through a link below them.
"""

import os
from contextlib import suppress
from pathlib import Path

from ....backup.destination import Backup, has_destination_name, is_backup
from ....config.model import Config
from ....config.pipe import base_dir_of
from ....storage.schemes import image_path
from ....util.errors import RequiresShell
from ....util.files import is_link


def is_permitted(config: Config, destination: Path) -> bool:
    """Return whether the web UI may write to a destination. Blocking."""
    if not destination.is_absolute():
        return False
    path, root = _normalized(destination), config.server.backup_folder
    configured = [job.destination for job in config.backup_jobs.values()]
    if path in map(_normalized, [*configured, root] if root else configured):
        return True
    return (
        root is not None
        and path.parent == _normalized(root)
        and has_destination_name(path)
        and not is_link(path)
        and not is_backup(path)
    )


def is_permitted_backup(config: Config, backup: Path) -> bool:
    """Return whether a path is a backup that the web UI may restore or delete. Blocking."""
    path = _normalized(backup)
    return (
        backup.is_absolute()
        and is_permitted(config, path.parent)
        and not is_link(path)
        and is_backup(path)
    )


def require_permitted_backup(config: Config, backup: Path, command: str) -> None:
    """Raise RequiresShell unless the web UI may restore from a backup. Blocking."""
    if not is_permitted_backup(config, backup):
        raise outside_config(backup, command)
    for image in Backup.load(_normalized(backup)).images.values():
        if is_link(image.path) or is_link(image.path.parent):
            raise outside_config(image.path, command)


def outside_config(folder: object, command: str) -> RequiresShell:
    """Return the error that tells a web user to run `command` on the server for this directory."""
    return RequiresShell(
        f"{folder}: the web UI and the API can use only the config's backup_folder, the directories"
        " directly inside it (unless they are named like a backup or begin with a dot) and the"
        " destinations of backup jobs, by absolute path and without links; for other directories,"
        f" run `pyiscsi-target {command}` on the server"
    )


def _normalized(path: Path) -> Path:
    """Resolve ".." as `local_directory` does, so that the path that is checked is the one used."""
    return Path(os.path.abspath(path))


def disks_by_device(config: Config, file: Path) -> dict[int | None, list[str]]:
    """Return the names of the disks that are image files, grouped by file system. Blocking."""
    found: dict[int | None, list[str]] = {}
    for name, disk in config.disks.items():
        image = image_path(disk.path, base_dir_of(file))
        if image is not None and disk.is_backed_up and os.path.isfile(image):
            found.setdefault(device_of(image), []).append(name)
    return found


def device_of(path: Path) -> int | None:
    """Identify the file system that has, or would have, a path. Blocking."""
    for location in (path, *path.parents):
        with suppress(OSError):
            return location.stat().st_dev
    return None
