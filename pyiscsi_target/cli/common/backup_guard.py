"""Keeps commands from writing to a backup, whose file modes do not protect it from root.

A copy of a backup may be in use as a server, which must keep working. A directory with a manifest
therefore counts as an original only if it has a backup's name, is in a destination, and has no
state files other than those that its manifest lists. A write to any other one gets a warning.

Any new file in its state directory, even a lock, would make an original pass for a copy. Commands
must therefore call these functions first, even for a dry run. All of them block.
"""

import logging
import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from ...admin.control.command_line import command_line
from ...backup.destination import LOCK, Backup, has_backup_name, is_backup
from ...backup.manifest import CONFIG, DISKS, MANIFESTS, STATE
from ...config.load import real_paths
from ...config.model import Config
from ...config.pipe import base_dir_of
from ...disks.identity.images import KnownDisks
from ...state.store import StateError
from ...storage.schemes import image_path
from ...util.errors import ExpectedError
from .output import inform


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


def reject_original(path: Path) -> None:
    """Raise ExpectedError if an image, a config or a state directory is in an original backup."""
    directory = _backup_with(path)
    if directory is not None and is_original(directory):
        raise ExpectedError(
            f"{path}: is part of a backup, and a write would damage it and the backups that depend"
            f" on it; {_remedy(directory)}"
        )


def protect_images(*images: Path) -> None:
    """Reject a write to these files if one is in an original backup, and warn of a copy."""
    for image in images:
        reject_original(image)
    _warn_of_copies(images)


def protect_config(file: Path, config: Config, written_disks: Iterable[str] = ()) -> None:
    """Like `protect_images`, for a config, its state directory, and the images of some disks."""
    state_dir = config.server.state_dir
    reject_original(file)
    reject_original(state_dir)
    paths = {}
    for name in written_disks:
        if (image := image_path(config.disks[name].path, base_dir_of(file))) is not None:
            paths[name] = str(image)
    images = []
    for name, real_path in real_paths(paths).items():
        if Path(real_path).parent.name == DISKS:  # other images are not accessed, as they may hang
            images.append(Path(paths[name]))
    for image in images:
        try:
            reject_original(image)
        except ExpectedError:
            # Earlier releases attached such images, and their servers must still start.
            if not _was_served_writable(image, state_dir):
                raise
    _warn_of_copies([file, state_dir, *images])


def protect_server(file: Path, config: Config) -> None:
    """Like `protect_config`, for everything that a server of this config would write to."""
    writable = [
        name for name, disk in config.disks.items() if not (disk.read_only or disk.is_volatile)
    ]
    protect_config(file, config, writable)


def _backup_with(path: Path) -> Path | None:
    """Return the backup, or the copy of one, that has this image, config or state directory."""
    real_path = Path(os.path.realpath(path))
    for entry in (real_path, real_path.parent):
        if entry.name in (CONFIG, DISKS, STATE):
            has_manifest = any(os.path.lexists(entry.parent / name) for name in MANIFESTS)
            if has_manifest and is_backup(entry.parent):
                return entry.parent
    return None


def _was_served_writable(image: Path, state_dir: Path) -> bool:
    with suppress(StateError):
        return any(not record.read_only for record in KnownDisks(state_dir).records_of(image))
    return False


def _warn_of_copies(paths: Iterable[Path]) -> None:
    for directory in dict.fromkeys(map(_backup_with, paths)):
        if directory is not None:
            inform(
                logging.WARNING,
                f"{directory}: warning: this directory has the manifest of a backup. Unless it is a"
                " copy, a write damages that backup and those that depend on it;"
                f" {_remedy(directory)}",
            )


def _remedy(directory: Path) -> str:
    command = command_line("restore", str(directory), "NEW_DIRECTORY")
    return f"to restore it to a directory outside the backup instead, run: {command}"
