"""Snapshots of disks of a config, with or without a running server."""

from abc import abstractmethod
from collections.abc import Mapping, Sequence
from datetime import datetime
from pathlib import Path
from typing import Annotated, ClassVar, Literal

from pydantic import BeforeValidator, Field

from ...config.load import config_error
from ...config.model import Config
from ...config.pipe import folder_of
from ...storage.base import StorageError, StorageFault
from ...storage.create import ImageFormat
from ...storage.images.snapshots import existing_snapshot, list_snapshots, size_then
from ...storage.schemes import image_path, kind_of
from ...util.errors import UsageError
from ..control import Json
from .action import Action, Button, Force, FormField, Text
from .configs import no_such_disk
from .context import ActionContext, Outcome, change
from .resize import sizes_in_config

_NO_FILE = "snapshots need a file; images in Ceph have their own: rbd snap create POOL/IMAGE@NAME"

Disks = Annotated[
    tuple[Text, ...],
    BeforeValidator(lambda value: [value] if isinstance(value, str) else value),
    Field(alias="disk", min_length=1, description="A disk of the config, or a list of disks."),
]


class _SnapshotAction(Action):
    """Its request to the server has the name of the action. `done`: what is said afterwards.

    `advice`: for dry runs.
    """

    takes_files = True
    done: ClassVar[str]
    advice: ClassVar[str] = ""

    action: str
    snapshot: Annotated[Text, FormField("Snapshot", choices="snapshots")]
    disks: Disks

    def run(self, site: ActionContext) -> Outcome:
        config = site.load()
        images = images_with_snapshots(config, site.file, self.disks)
        if not site.dry_run:
            with sizes_in_config(site.file, config, self.sizes_bytes(config, images)):
                self._ask(site, config)
            done = f"snapshot {self.snapshot} {self.done}"
            return Outcome(tuple(f"{disk}: {done}" for disk in images))
        answer = self._ask(site, config, dry_run=True)
        if self.advice:
            site.explain(self.advice)
        taken_s = {disk: self._taken_s(image) for disk, image in images.items()}
        changes = []
        for disk, users in answer["users"].items():
            is_raw = config.disks[disk].image_format is ImageFormat.RAW
            changes.append(self.change(disk, is_raw, _time(taken_s[disk]), users))
        harmful = tuple(answer["harmful"])
        return Outcome(changes=tuple(changes), harmful=harmful, based_on=str(taken_s))

    def sizes_bytes(self, config: Config, images: Mapping[str, Path]) -> Mapping[str, int]:
        """The sizes that disks get. Blocking. Raises StorageError."""
        return {}

    @abstractmethod
    def change(self, disk: str, is_raw: bool, taken: str, users: list[str]) -> Json:
        """The row that says what changes. `users`: the initiators that use the disk."""

    def _taken_s(self, image: Path) -> float | None:
        found = (one.taken_s for one in list_snapshots(image) if one.name == self.snapshot)
        return next(found, None)

    def _ask(self, site: ActionContext, config: Config, **options: bool) -> Json:
        options |= self.model_dump(include={"force"})
        disks = list(self.disks)
        return site.ask(
            config, self.action, opens=disks, snapshot=self.snapshot, disks=disks, **options
        )


class TakeSnapshot(_SnapshotAction):
    """Take a snapshot of every DISK at the same instant, and call it SNAPSHOT.

    VHD and VHDX: this takes an instant, and DISK becomes a child of its snapshot. Raw files are
    copied; some file systems do that without using space.

    Do not use this on an image that is the parent of others (create --parent): they become
    unusable.
    """

    command = "disk snapshot"
    summary = "Take a snapshot of disks."
    button = Button("image", "Take a snapshot", "Take a snapshot of disk {disk}", "Take it")
    done = "taken"

    action: Literal["snapshot"] = "snapshot"
    snapshot: Annotated[Text, FormField("Name of the snapshot", choices="new snapshot")]

    def change(self, disk: str, is_raw: bool, taken: str, users: list[str]) -> Json:
        waits = "waits while the file is copied, unless its file system can share blocks"
        sessions = [f"{user} {waits}" for user in users] if is_raw else []
        return change("added", f"snapshot {self.snapshot} of disk {disk}", sessions=sessions)


class Restore(_SnapshotAction):
    """Give every DISK the content that it had when SNAPSHOT was taken.

    The current content is lost; the snapshot stays. With --force, hosts that use a disk are told
    that it has changed, and must read it again. With --config, the config gets the size that the
    disk had.
    """

    command = "disk restore"
    summary = "Restore disks from a snapshot."
    button = Button("image", "Restore", "Restore disk {disk} from a snapshot", "Restore it")
    done = "restored"
    advice = "To keep the current content, take a snapshot first."

    action: Literal["restore"] = "restore"
    force: Force = False

    def sizes_bytes(self, config: Config, images: Mapping[str, Path]) -> Mapping[str, int]:
        return {
            disk: size_then(image, existing_snapshot(image, self.snapshot))
            for disk, image in images.items()
            if config.disks[disk].size_bytes is not None
        }

    def change(self, disk: str, is_raw: bool, taken: str, users: list[str]) -> Json:
        content = f"gets the content of snapshot {self.snapshot}, {taken}"
        sessions = [f"{user} must read the disk again" for user in users]
        return change("changed", f"disk {disk}", [content, "loses its current content"], sessions)


class DeleteSnapshot(_SnapshotAction):
    """Delete SNAPSHOT of every DISK. The disks and other snapshots do not change.

    For VHD and VHDX this merges the snapshot with what is based on it. If the command is
    interrupted, run it again.
    """

    command = "disk delete-snapshot"
    summary = "Delete a snapshot of disks."
    button = Button("image", "Delete a snapshot", "Delete a snapshot of disk {disk}", "Delete it")
    done = "deleted"

    action: Literal["delete-snapshot"] = "delete-snapshot"

    def change(self, disk: str, is_raw: bool, taken: str, users: list[str]) -> Json:
        details = [taken, "the disk and its other snapshots do not change"]
        return change("removed", f"snapshot {self.snapshot} of disk {disk}", details)


def _time(taken_s: float | None) -> str:
    """When the snapshot was taken, in the time zone of the server."""
    return f"taken {datetime.fromtimestamp(taken_s or 0).astimezone():%Y-%m-%d %H:%M:%S}"


def images_with_snapshots(config: Config, path: Path, disks: Sequence[str]) -> dict[str, Path]:
    """The files of the disks, beside which their snapshots are. Blocking.

    Raises ConfigError, Mistake, and StorageError if a disk is a device.
    """
    images = {}
    for disk in disks:
        if disk not in config.disks:
            raise no_such_disk(config, path, disk)
        image = image_path(config.disks[disk].path, folder_of(path))
        if image is None:
            kind = kind_of(config.disks[disk].path)
            raise config_error(path, ("disks", disk), f"is {kind.name}; {_NO_FILE}")
        if image.exists() and not image.is_file():
            message = f"disk {disk!r} cannot have snapshots: it has no file of its own"
            raise StorageError(StorageFault.INVALID, message)
        images[disk] = image.resolve()  # not beside a link to it
    if len(set(images.values())) < len(disks):
        raise UsageError("a disk is named twice")
    return images
