"""Finds the files that the disks of a config need, and that no job may therefore delete."""

import logging
import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from threading import Thread
from typing import NamedTuple

from ..config.model import Config
from ..disks.identity.detached import parents_of_absent
from ..disks.identity.document import Detachment, Records, load_records
from ..state.store import StateError, StateReader
from ..storage.images.orphans import parents_of
from ..storage.schemes import image_path
from ..storage.snapshot_names import snapshot_name
from .destination import Backup
from .originals import original_with
from .verification import Inform

_DISK_RESPONSE_S = 10.0  # for finding the files of one disk, whose drive may spin up or hang
UNKNOWN_CHILDREN = "the state cannot be read, so it is unknown whether a detached disk needs it"


class User(NamedTuple):
    """A disk that needs a file."""

    disk: str
    is_detached: bool

    def __str__(self) -> str:
        if self.is_detached:
            return f'the image of the detached disk "{self.disk}"'
        return f'disk "{self.disk}" of the config'


@dataclass(slots=True)
class ConfiguredFiles:
    """The files that disks need, by their real paths."""

    users: dict[Path, User] = field(default_factory=dict)
    absent_users: dict[Path, User] = field(default_factory=dict)
    """The recorded parents of images that cannot be examined, as on an unplugged drive.

    Only jobs respect them, so that the user can delete a parent whose child is gone for good.
    """
    base_images: dict[Path, User] = field(default_factory=dict)
    """The nearest parent of each disk that is not its own snapshot, even if the disk is absent."""
    responsive_disks: set[str] = field(default_factory=set)
    """The disks of the config that have an image file, except those with a file that hangs."""
    is_state_readable: bool = True

    def doubts_about(self, backups: Sequence[Backup]) -> dict[Path, str]:
        """Return the backups that may contain a parent, each with the reason to keep it."""
        doubts = {}
        for backup in backups:
            for image in backup.images.values():
                if user := self.absent_users.get(Path(os.path.realpath(image.path))):
                    doubts[backup.path] = f"{user}, which is unavailable, uses {image.path}"
                elif image.entry.format == "vhdx" and not self.is_state_readable:
                    doubts[backup.path] = UNKNOWN_CHILDREN
        return doubts


def configured_files(config: Config, base_dir: Path, inform: Inform) -> ConfiguredFiles:
    """Return the images and parents of a config's disks, and the parents of its detached images.

    The images in a directory that does not respond are skipped with a warning. Blocking.
    """
    found = ConfiguredFiles()
    records: Records = {}
    try:
        records = load_records(StateReader(config.server.state_dir))
    except StateError:
        found.is_state_readable = False

    def add(image: Path, user: User) -> None:
        if not user.is_detached:
            found.users[Path(os.path.realpath(image))] = user
        elif original_with(image) is not None:  # a backup's own image is merged, not orphaned
            return
        # An attached child has no `differencing_of`, and a stopped server locks no parent.
        parents = parents_of(image)
        for parent in parents:
            found.users[Path(os.path.realpath(parent))] = user
        if user.is_detached:
            detachment = records[user.disk].detached or Detachment()
            add_parents(image, parents, user)
            add_recorded(image, parents_of_absent(image, detachment), user)
        elif image == config.disks[user.disk].differencing_of:
            found.base_images[Path(os.path.realpath(image))] = user

    def add_recorded(image: Path, parents: Sequence[Path], user: User) -> None:
        for parent in parents:
            found.absent_users[Path(os.path.realpath(parent))] = user
        add_parents(image, parents, user)

    def add_parents(image: Path, parents: Sequence[Path], user: User) -> None:
        """Record the first parent that is not one of the image's own snapshots."""
        for parent in parents:
            if not snapshot_name(image, parent.name):
                found.base_images[Path(os.path.realpath(parent))] = user
                return

    images = [*_known_images(config, base_dir, records)]
    hung: set[Path] = set()
    for image, user in images:
        if image.parent not in hung:
            thread = Thread(target=add, args=(image, user), daemon=True)
            thread.start()
            thread.join(_DISK_RESPONSE_S)
            if thread.is_alive():
                hung.add(image.parent)
                text = "is not responding, so it is unknown whether its disks depend on a backup"
                inform(logging.WARNING, f"{image.parent} {text}.")
        if image.parent in hung and user.is_detached:
            detachment = records[user.disk].detached or Detachment()
            add_recorded(image, [*map(Path, detachment.parents)], user)
    disks = {user.disk for _, user in images if not user.is_detached}
    hung_disks = {user.disk for image, user in images if image.parent in hung}
    found.responsive_disks = disks - hung_disks
    # Copy the dicts, because a thread that was stuck may still add to them.
    return replace(
        found,
        users=found.users.copy(),
        absent_users=found.absent_users.copy(),
        base_images=found.base_images.copy(),
    )


def _known_images(config: Config, base_dir: Path, records: Records) -> Iterator[tuple[Path, User]]:
    """Yield the detached images and the images that the config specifies, without opening them."""
    for name, record in records.items():
        if name not in config.disks and record.last_image.path:
            yield Path(record.last_image.path), User(name, is_detached=True)
    for name, disk in config.disks.items():
        for image in (image_path(disk.path, base_dir), disk.differencing_of):
            if image is not None:
                yield image, User(name, is_detached=False)
