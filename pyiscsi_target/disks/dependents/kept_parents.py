"""Keeps a job from deleting a snapshot that has a child in a place where the job does not look."""

import logging
from collections.abc import Callable, Sequence
from pathlib import Path

from ...config.model import Config
from ...storage.directories import nearest_existing
from ...storage.file.errors import mapped_errors
from ...storage.images.snapshot_metadata import read_label, replace_label
from ...storage.snapshot_names import parse_snapshot_path, snapshot_path
from .config_detection import disks_by_file
from .lookup import Dependents


def keep_parent(
    parent: Path, child: Path, configs: Sequence[Config], inform: Callable[[int, str], None]
) -> None:
    """Exempt the parent of a new child from its job if necessary, and `inform` the user.

    `configs` are those that the caller knows. Blocking. Raises StorageError.
    """
    parent = parent.resolve()
    named = parse_snapshot_path(parent)
    if named is None or not (job := read_label(parent).job):
        return
    if child.resolve().parent == parent.parent:
        return
    owners = [config for config in configs if named.image in disks_by_file(config)]
    owners = owners or Dependents(skips_silent=True).other_configs_with(named.image)
    # Any of them may run the job, while the others may be outdated copies, or another user's.
    if owners and all(_always_finds(owner, child.resolve(), parent) for owner in owners):
        return
    # The other disks keep the snapshot too, because they can only be restored together.
    images = {named.image}.union(*(filter(None, disks_by_file(owner)) for owner in owners))
    for snapshot in (snapshot_path(image, named.name) for image in images):
        if (label := read_label(snapshot)).job == job:
            with mapped_errors(snapshot):
                replace_label(snapshot, label._replace(job="", exempt_from=job))
    inform(
        logging.WARNING,
        f'Job "{job}" will now keep snapshot "{named.name}", because it would not notice {child}.'
        " When that child is gone, use `disk change-snapshot --expire`.",
    )


def _always_finds(config: Config, child: Path, parent: Path) -> bool:
    """Return whether a config's job finds a child even if another drive is unplugged."""
    if child in disks_by_file(config):  # the disk's record lists its parents
        return True
    is_searched = child.parent in map(Path.resolve, Dependents([config]).searched_directories())
    return is_searched and nearest_existing(child).stat().st_dev == parent.stat().st_dev
