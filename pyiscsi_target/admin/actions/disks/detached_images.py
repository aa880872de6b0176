"""Lists the images of detached disks, and deletes those that nothing else can depend on."""

import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Literal

from pydantic import Field
from typing_extensions import TypedDict

from ....config.load import ConfigError, disk_files
from ....config.model import Config
from ....config.values import format_size
from ....disks.identity.detached import DetachedImage, recorded_images
from ....log import iso_time
from ....server.reload.change import Predicate, Subject
from ....storage.base import StorageError
from ....storage.file.allocation import space_used
from ....storage.file.durability import sync_directory
from ....storage.file.file_mark import file_mark
from ....storage.file.locks import Locks, require_unused
from ....storage.file.new_file import remove_leftovers
from ....storage.formats import format_of
from ....storage.images import orphans
from ....storage.images.neighbors import Neighbors
from ....storage.images.snapshots import list_snapshots, remove_snapshot_leftovers
from ....storage.schemes import image_path
from ....storage.vhdx.journal.file import discard_journal
from ....util.errors import UsageError
from ....util.files import remove
from ....util.os_errors import reason
from ...control import ControlError
from ...control.applied_config import running_config
from ...control.config_detection import server_configs
from ...control.events import report_event
from ..action import Action, Button, FormField, Text
from ..configs import listed
from ..context import ActionContext, Outcome, change
from ..locks import Lock, disk_lock


class DetachedImageInfo(TypedDict):
    """The image file of a disk that is no longer in the config."""

    name: str
    """The name of the disk."""
    path: str
    allocated_bytes: int
    detached: str | None
    """Null if the time was not recorded."""
    why_kept: str | None
    """Why the image cannot be deleted; null if it can."""
    deletable_with_snapshots: bool
    """Whether its snapshots are all that keeps it, so that it can be deleted with them."""


class DetachedImages:
    """The images that a server has served, and that neither it nor its config file uses now.

    All methods block.
    """

    def __init__(self, config: Config, file: Path) -> None:
        """Raises ExpectedError."""
        self._file = file
        self._neighbors = Neighbors()
        # A disk that was removed from the file is served until the next reload. If its target is
        # disabled, it is not even locked.
        configs = (config, running_config(file, config.server.state_dir, config))
        self._disks = [disk for one in configs for disk in one.disks.values()]
        used = {path for disk in self._disks if (path := image_path(disk.path, file.parent))}
        names = {name for one in configs for name in one.disks}
        self._used_ids = used_ids = set(map(orphans.identity, used))
        self.by_name = {
            image.name: image
            for image in recorded_images(config.server.state_dir)
            if image.name not in names and orphans.identity(image.path) not in used_ids
        }
        known = (*used, *(image.path for image in self.by_name.values()))
        self._directories = {path.parent for path in known} | {*config.server.disk_folders}

    def report(self) -> list[DetachedImageInfo]:
        """Describe the images, sorted by name."""
        found: list[DetachedImageInfo] = []
        for name, image in sorted(self.by_name.items()):
            with suppress(OSError):  # it has just been deleted
                why = self.why_kept(image)
                found.append(
                    {
                        "name": name,
                        "path": str(image.path),
                        "allocated_bytes": space_used(image.path, image.path.stat()),
                        "detached": iso_time(image.detached_s) if image.detached_s else None,
                        "why_kept": why or _why_locked(image.path),
                        "deletable_with_snapshots": bool(why) and self._has_only_snapshots(image),
                    }
                )
        return found

    def _has_only_snapshots(self, image: DetachedImage) -> bool:
        with suppress(StorageError):
            if self._neighbors.named_like_snapshots(image.path):
                return not self.why_kept(image, [one.path for one in list_snapshots(image.path)])
        return False

    def why_kept(self, image: DetachedImage, snapshots: Sequence[Path] = ()) -> str | None:
        """Return why the image must not be deleted even if it is not locked, or None.

        `snapshots` will be deleted with it.
        """
        path = image.path
        if not image.is_created or path.is_symlink():
            return "this server has no record of having created it"
        if image.detached_s is None:
            return "this server has no record of having detached it"
        if not snapshots and self._neighbors.named_like_snapshots(path):
            return "it has snapshots; use --snapshots to delete them too"
        files = {orphans.identity(one): one for one in (path, *snapshots)}
        if not self._used_ids.isdisjoint(files):
            return "one of its snapshots is configured as a disk"
        found = (child for one in files.values() for child in self._children(one))
        if children := [child for child in found if orphans.identity(child) not in files]:
            return f"it is the parent of {orphans.listed(children)}"
        if image.is_modified:
            return "it was modified after it was detached"
        for other in server_configs(self._file.parent):
            try:
                if not {*map(os.path.realpath, files.values())}.isdisjoint(disk_files(other)):
                    return f"{other} uses it"
            except ConfigError:
                return f"{other} may use it, but cannot be read"
        return None

    def _children(self, parent: Path) -> list[Path]:
        """Return the children in all known directories, and those that are yet to be created."""
        image_format, parent_id = format_of(parent), orphans.identity(parent)
        found = self._neighbors.children(parent, image_format, self._directories)
        found += [
            Path(disk.path)
            for disk in self._disks
            if disk.differencing_of and orphans.identity(disk.differencing_of) == parent_id
        ]
        return sorted(set(found))


def _why_locked(path: Path) -> str | None:
    try:
        require_unused(path)
    except OSError as error:
        return reason(error)
    except StorageError as error:
        return str(error).removeprefix(f"{path}: ")
    return None


class DeleteImage(Action):
    """Permanently delete the image file of the detached disk NAME. `disk list` shows these disks.

    Only an image that this server has created and detached is deleted, and only if it is not in
    use and is not the parent of another image. Backups of the disk are kept.
    """

    command = "disk delete-image"
    summary = "Delete the image file of a detached disk."
    button = Button(
        "deletable image", "Delete", 'Delete the image of disk "{name}"', "Delete", destructive=True
    )

    action: Literal["delete-image"] = "delete-image"
    name: Text
    confirm: Annotated[
        Text | None,
        Field(description="Repeat NAME to confirm that its data will be lost.  [required]"),
        FormField("Type the name of the disk to confirm", choices="confirmation"),
    ] = None
    snapshots: Annotated[
        bool, Field(description="Delete the disk's snapshots too. This needs no free space.")
    ] = False

    def locks(self, config: Config) -> list[Lock]:
        return [disk_lock(config, self.name)]

    def run(self, context: ActionContext) -> Outcome:
        if self.confirm != self.name:
            how = context.wording(cli=" with --confirm", web="")
            raise UsageError(f'nothing was deleted; to confirm, repeat the name "{self.name}"{how}')
        with context.edit() as edit:  # so that no other action attaches the image meanwhile
            path, *snapshots = files = self._deletable(edit.config, context.file)
            try:
                with Locks() as locks:
                    locks.lock(path)
                    if self._deletable(edit.config, context.file) != files:  # under the lock
                        raise ControlError(f"{path}: not deleted, because it has just been moved")
                    used_bytes = sum(space_used(one, one.stat()) for one in files)
                    facts = {"disk": self.name, "path": str(path), "freed_bytes": used_bytes}
                    if context.dry_run:
                        return self._preview(path, used_bytes).with_result(**facts)
                    for snapshot in reversed(snapshots):  # first, so that this can be repeated
                        remove(snapshot, missing_ok=True)
                    remove_snapshot_leftovers(path)
                    remove(path)
                    discard_journal(path)
                remove_leftovers(path.parent)
                sync_directory(path.parent)
            except OSError as error:
                raise ControlError(f"{path}: {reason(error)}") from error
        report_event(edit.config.server.state_dir, "image_deleted", name=self.name, path=str(path))
        return Outcome((f'Deleted {path}, the image of disk "{self.name}".',), result=facts)

    def _deletable(self, config: Config, file: Path) -> list[Path]:
        """Return the image and its snapshots if every rule except the lock permits this."""
        if self.name in config.disks:
            raise UsageError(f'disk "{self.name}" is in the config; detach it first')
        images = DetachedImages(config, file)
        if (image := images.by_name.get(self.name)) is None:
            raise UsageError(
                f'no detached image belongs to a disk "{self.name}"; the detached disks are:'
                f" {listed(sorted(images.by_name))}"
            )
        snapshots = [one.path for one in list_snapshots(image.path)] if self.snapshots else []
        if (why := images.why_kept(image, snapshots)) is not None:
            raise ControlError(f"{image.path}: not deleted, because {why}")
        return [image.path, *snapshots]

    def _preview(self, path: Path, used_bytes: int) -> Outcome:
        details = [
            Predicate("will be deleted permanently"),
            f"{path}{' with its snapshots' * self.snapshots} uses {format_size(used_bytes)}",
        ]
        row = change("deleted", Subject("image of disk", self.name), details)
        return Outcome(changes=(row,), based_on=f"{file_mark(path)} {path.stat().st_mtime_ns}")
