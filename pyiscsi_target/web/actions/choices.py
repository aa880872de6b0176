"""The values that the forms of the web UI offer."""

from typing import TypedDict

from ...admin.actions.context import ActionContext
from ...admin.actions.disks.snapshot_selection import images_with_snapshots
from ...admin.actions.disks.web_images import DirectoryInfo, free_images, list_directories
from ...admin.control import Json
from ...config.editing.notification_settings import FIELDS, stored_settings
from ...log import iso_time
from ...storage.images.snapshots import list_snapshots


class SnapshotReport(TypedDict):
    """A snapshot of a disk."""

    name: str
    taken: str
    file_bytes: int


class Choices(TypedDict):
    """The values that forms offer.

    `targets` has the number of CHAP secrets of each target. `images` lists image files that are not
    attached. `snapshots` lists those of the requested disk, newest first. `backup_folder` is the
    directory to which the web UI may write backups, and `directories` are those for new images.
    `notifications` has the settings of each, except its secrets. `notification_fields` has the
    fields of each service, and whether they are required.
    """

    targets: dict[str, int]
    images: list[str]
    directories: list[DirectoryInfo]
    snapshots: list[SnapshotReport]
    backup_folder: str | None
    notifications: dict[str, Json]
    notification_fields: dict[str, dict[str, bool]]


def choices_of(context: ActionContext, disk: str | None) -> Choices:
    """Return the snapshots of `disk`, or else all other choices. Blocking. Raises ExpectedError."""
    config = context.load()
    if disk is None:
        folder = config.server.backup_folder
        return {
            "targets": {name: len(target.chap) for name, target in config.targets.items()},
            "images": free_images(config, context.file),
            "directories": list_directories(config, context.file),
            "snapshots": [],
            "backup_folder": None if folder is None else str(folder),
            "notifications": {
                name: stored_settings(notification)
                for name, notification in config.notifications.items()
            },
            "notification_fields": {service: {**fields} for service, fields in FIELDS.items()},
        }
    (image,) = images_with_snapshots(config, context.file, [disk]).values()
    found = reversed(list_snapshots(image))
    snapshots: list[SnapshotReport] = [
        {
            "name": snapshot.name,
            "taken": iso_time(snapshot.taken_s),
            "file_bytes": snapshot.file_bytes,
        }
        for snapshot in found
    ]
    return {
        "targets": {},
        "images": [],
        "directories": [],
        "snapshots": snapshots,
        "backup_folder": None,
        "notifications": {},
        "notification_fields": {},
    }
