"""The action that restores a single disk from a backup."""

import logging
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Literal, Self

from pydantic import Field

from ....backup.catalog import first_good
from ....backup.destination import (
    Backup,
    Image,
    backups_in,
    is_backup,
    local_directory,
)
from ....backup.restore.selection import copies_of, warn_of_skipped
from ....config.model import Config
from ....disks.identity.document import IdentityRecord, load_records
from ....state.store import StateReader
from ....storage.base import StorageError
from ....util.errors import UsageError
from ...control import Json
from ...jobs.backup_report import current_seeds, is_removed
from ..action import Action, Button, Disk, FormField, Text
from ..backups.backups import Folder, existing_backups
from ..backups.web_backups import is_permitted, require_permitted_backup
from ..configs import listed, require_disk
from ..context import ActionContext, Outcome
from ..disks.new_disk import fresh_name
from ..locks import Lock, disk_lock
from .identity_match import IdentityMatch
from .other_copies import where_else
from .recovery import source_lock
from .restore_existing import restore_existing
from .restore_new_disk import restore_copy, restore_deleted
from .restore_writing import RestoredDisk


class RestoreDisk(Action):
    """Replace the content of DISK with its newest intact copy in FOLDER.

    FOLDER is a destination or a single backup. Copies are found by the disk's WWN, so it may have
    been renamed. The server may be running: DISK is not ready while it is restored, and its hosts
    then receive a unit attention. The disk keeps its serial number, WWN, reservations, image format
    and snapshots. If its image or a parent is missing, a standalone image is written. If the state
    directory was lost too, the disk also gets back the serial number and WWN of the backup. A
    warning reports another destination that has a newer copy, or that is absent and may have one.

    If DISK has been deleted, it is added again with its format, settings, serial number and WWN,
    but without reservations. It is mapped to its old target if that still exists.
    """

    command = "backups restore"
    summary = "Restore one disk, a deleted disk or a copy from a backup."
    button = Button(
        "permitted backup",
        "Restore",
        'Restore disk "{disk}" from a backup',
        "Restore",
        destructive=True,
    )
    cancellable = True

    action: Literal["restore-disk"] = "restore-disk"
    folder: Folder
    disk: Annotated[Disk, FormField("Disk", choices="disks of backup")]
    as_copy: Annotated[
        bool,
        Field(
            description="Restore a new disk with a new WWN, and do not map it. DISK is not changed."
        ),
        FormField("Restore as", choices="original or copy"),
    ] = False
    name: Annotated[
        Text | None,
        Field(description="Name of the copy or of the deleted disk.  [default: DISK-copy or DISK]"),
        FormField("New name", choices="restored name"),
    ] = None
    connected: Annotated[
        bool,
        Field(
            description="Proceed although initiators are connected. Take the disk offline there."
        ),
    ] = False
    force: Annotated[
        bool,
        Field(
            description="Like --connected, but also accept a copy with another WWN, and let a"
            " running backup of the disk fail."
        ),
    ] = False
    damaged: Annotated[
        bool,
        Field(description="If there is no intact copy, restore the newest damaged one."),
        FormField("If the copy is damaged", choices="if damaged"),
    ] = False

    def for_web_ui(self, context: ActionContext) -> Self:
        """Check that the web UI may use the folder, and replace a destination with one backup.

        That keeps the restore from falling back on an older copy than the one that was previewed.
        """
        config, folder = context.load(), Path(self.folder)
        if is_permitted(config, folder):
            images = self._copies(config, existing_backups(local_directory(self.folder)))
            image = first_good(images) or images[0]
            if self._overwrites_with_earlier_disk(config, image):
                match = self._existing(context, config).match(image)
                match.require_accepted(current_seeds(config)[self.disk])
            folder = image.backup.path
        require_permitted_backup(config, folder, self.command)
        changes: Json = {"folder": str(folder)}
        if self.force and folder == Path(self.folder):
            chosen = Backup.load(folder).images.get(self.disk)
            if chosen is not None and self._overwrites_with_earlier_disk(config, chosen):
                # The web UI's "Continue anyway" sets `force`, but only means that connected hosts
                # are acceptable. `force` would also keep the disk from regaining its former WWN.
                changes |= {"force": False, "connected": True}
        return self.model_copy(update=changes)

    def _overwrites_with_earlier_disk(self, config: Config, image: Image) -> bool:
        if self.as_copy or self.name or self.disk not in config.disks:
            return False
        return IdentityMatch(config, self.disk, image).is_of_earlier_disk

    def _copies(self, config: Config, backups: list[Backup]) -> list[Image]:
        # --name restores a deleted disk, so prefer its copies to those of a disk that took its
        # name.
        if self.name and not self.as_copy:
            current = current_seeds(config)
            if deleted := [
                copy for copy in copies_of(self.disk, None, backups) if is_removed(copy, current)
            ]:
                return deleted
        record = load_records(StateReader(config.server.state_dir)).get(self.disk, IdentityRecord())
        if not (images := copies_of(self.disk, record.seed or None, backups)):
            message = f'{local_directory(self.folder)}: contains no copy of disk "{self.disk}"'
            if known := sorted({name for backup in backups for name in backup.images}):
                raise UsageError(f"{message}, only of: {listed(known)}")
            if why := next(filter(None, (backup.error for backup in backups)), None):
                raise UsageError(f"{message} that can be read: {why}")
            raise UsageError(f"{message}, or of any other disk")
        if images[0].seed != record.seed:
            return images
        # The disk has its own copies. Never fall back on a namesake, even if they are all damaged.
        return [
            image
            for image in images
            if image.seed is None or record.had_seed(image.seed, image.manifest.time_s)
        ]

    def _changed_disk(self, config: Config) -> str:
        default = fresh_name(f"{self.disk}-copy", config.disks) if self.as_copy else self.disk
        return self.name or default

    def locks(self, config: Config) -> list[Lock]:
        return [disk_lock(config, self._changed_disk(config)), source_lock(self.folder)]

    def written_disks(self) -> Sequence[str]:
        if self.as_copy or self.name:
            return ()
        return [self.disk]

    def run(self, context: ActionContext) -> Outcome:
        config, folder = context.load(), local_directory(self.folder)
        try:
            backups = existing_backups(folder)
            images = self._copies(config, backups)
        except UsageError as error:
            raise UsageError(f"{error}{where_else(context, config, folder, self.disk)}") from error
        if context.from_web_ui:
            # `for_web_ui` has replaced the destination with one of its backups.
            with suppress(StorageError):
                backups = backups_in(folder.parent)
        warn_of_skipped(backups, images[0].backup, context.inform)
        if context.dry_run:
            for image in images:
                image.backup.verification.stores = "nothing"
        if self.as_copy:
            return restore_copy(context, images, self._changed_disk(config), damaged=self.damaged)
        if self.name is None and self.disk in config.disks:
            return restore_existing(self._existing(context, config), images, damaged=self.damaged)
        if self.name is None and (name := _name_now(images[0], current_seeds(config))):
            return self._restore_renamed(context, config, images, name)
        return restore_deleted(context, images, self._changed_disk(config), damaged=self.damaged)

    def _restore_renamed(
        self, context: ActionContext, config: Config, images: list[Image], name: str
    ) -> Outcome:
        context.inform(logging.INFO, f'Disk "{self.disk}" is now named "{name}".')
        is_locked = name.casefold() == self.disk.casefold()
        with context.holding(config, [] if is_locked else [disk_lock(config, name)]):
            config, renamed = context.load(), self.model_copy(update={"disk": name})
            # The disk may have been renamed or removed while we waited for its lock.
            require_disk(config, context.file, name)
            copies = renamed._copies(config, [image.backup for image in images])
            return restore_existing(
                renamed._existing(context, config), copies, damaged=self.damaged
            )

    def _existing(self, context: ActionContext, config: Config) -> RestoredDisk:
        is_specified = is_backup(local_directory(self.folder))
        return RestoredDisk(context, config, self.disk, self.force, self.connected, is_specified)


def _name_now(image: Image, seeds: Mapping[str, str | None]) -> str | None:
    """Return the current name of the disk that a backup image was made of, if it is configured."""
    return next((name for name, seed in seeds.items() if seed and seed == image.seed), None)
