"""The actions of the `backups` group: verify, delete, forget, and restore a single disk."""

import logging
import os
from contextlib import suppress
from pathlib import Path
from threading import Thread
from typing import Annotated, Literal, Self

from pydantic import Field

from ...backup.destination import (
    VERIFY_LOCK,
    Backup,
    Image,
    backups_in,
    hand_over,
    is_backup,
    local_directory,
    locked,
    require_unused,
)
from ...backup.offline_lock import holding
from ...backup.pruning import configured_files, plan_removal, remove_backup
from ...backup.restoring import extract
from ...backup.verification import changed_files, problems_of, verify_images
from ...backup.writing import seeds_in
from ...config.model import Config
from ...config.pipe import folder_of
from ...config.values import format_size
from ...disks.images import DOCUMENT
from ...state.store import StateReader
from ...storage.base import ImageKind
from ...storage.create import NewImage, require_possible
from ...storage.file.new_file import new_file
from ...storage.open import require_place
from ...storage.schemes import image_path
from ...util.errors import ExpectedError, UsageError
from ..backup_client import send_image
from ..backup_report import known_destinations
from ..compatibility import ask_if_supported
from ..control import ControlError, Json, NotRunning
from ..offline import ask_for_data
from ..status.last_backups import report, try_report
from .action import Action, Button, Disk, Force, FormField, Text
from .context import ActionContext, Outcome, change
from .resize import sizes_in_config

Folder = Annotated[Text, FormField("Destination or backup")]


def _existing_backups(folder: Path) -> list[Backup]:
    if not (backups := backups_in(folder)):
        raise UsageError(f"{folder}: contains no backup")
    return backups


def _require_known(context: ActionContext, text: str) -> None:
    """Raise ControlError unless the web UI may use this destination or backup."""
    folder, known = Path(text), known_destinations(context.load())
    if folder not in known and not (folder.parent in known and is_backup(folder)):
        raise ControlError(f"{text}: is not a destination of this server, nor a backup in one")


class VerifyBackups(Action):
    """Read the backups in FOLDER and compare them with their checksums.

    FOLDER is a destination or a single backup. Damaged ranges are listed and recorded, so the next
    backup does not build on them and --keep does not count them as good copies. With CONFIG, damage
    also raises an alert.

    Exits with status 1 if anything is damaged.
    """

    command = "backups verify"
    summary = "Check backups for damage."
    button = Button("backup", "Verify", "Verify {folder}", "Verify")

    action: Literal["verify-backups"] = "verify-backups"
    folder: Folder

    def run(self, context: ActionContext) -> Outcome:
        return self.verify(context, context.load())

    def for_web_ui(self, context: ActionContext) -> Self:
        _require_known(context, self.folder)
        return self

    def verify(self, context: ActionContext, config: Config | None) -> Outcome:
        """Like `run`, but also without a config, as on a machine that is being recovered."""
        folder = local_directory(self.folder)
        backups = _existing_backups(folder)
        if context.dry_run:
            return Outcome(
                changes=tuple(change("verified", f"backup {one.path}") for one in backups)
            )
        if context.web_state_dir is None:
            return _verify(context, config, folder, backups)

        def run_quietly() -> None:
            with suppress(ExpectedError):  # the list of backups shows the results
                _verify(context, config, folder, backups)

        Thread(target=run_quietly, name="backup", daemon=True).start()  # it may take hours
        return Outcome((f"Started verifying {folder}.",))


def _verify(
    context: ActionContext, config: Config | None, folder: Path, backups: list[Backup]
) -> Outcome:
    destination = folder.parent if is_backup(folder) else folder
    images = [image for backup in backups for image in backup.images.values()]
    with holding(destination / VERIFY_LOCK), context.progress("verifying") as progress:
        verify_images(images, context.inform, progress)
    lines, damaged = [], []
    for backup in reversed(backups):
        if not backup.path.exists():  # a backup with --keep has removed it meanwhile
            continue
        problems = [text for image in backup.images.values() for text in problems_of(image, None)]
        if backup.manifest is None:
            problems.append(str(backup.error))
        else:
            harmless = "; restoring does not need it" if backup.manifest.files else ""
            problems += [f"{name} has changed{harmless}" for name in changed_files(backup)]
        lines += [f"{backup.path}: {text}" for text in problems or ["intact"]]
        damaged += [backup.path.name] if problems else []
    summary = f"verification found damage in {', '.join(damaged)}" if damaged else None
    is_conclusive = damaged or folder == destination  # one intact backup clears no alert
    if config is not None and is_conclusive and destination in known_destinations(config):
        try_report(config.server.state_dir, destination, damage=summary)
    return Outcome(tuple(lines), (summary,) if summary else ())


class ForgetDestination(Action):
    """Forget the destination FOLDER: clear its alerts and stop tracking changes for it.

    No backup is deleted. A later backup to FOLDER reads the disks completely.
    """

    command = "backups forget"
    summary = "Stop expecting backups in a destination."
    button = Button("destination", "Forget", "Forget destination {folder}", "Forget")

    action: Literal["forget-destination"] = "forget-destination"
    folder: Folder

    def run(self, context: ActionContext) -> Outcome:
        config = context.load()
        known, folder = known_destinations(config), Path(os.path.abspath(self.folder))
        if folder not in known:  # older versions accepted paths that are now rejected
            folder = local_directory(self.folder)
        if folder not in known:
            others = ", ".join(map(str, known)) or "none"
            raise UsageError(f"{folder}: is not a known destination; the server knows: {others}")
        if context.dry_run:
            details = ["its alerts will be cleared, and its backups will not be deleted"]
            return Outcome(changes=(change("removed", f"destination {folder}", details),))
        report(config.server.state_dir, folder, forget=True)
        with suppress(NotRunning):
            ask_if_supported(
                config.server.state_dir, "forget_changes", destination=known[folder].id
            )
        return Outcome((f"Forgot the destination {folder}. Its backups were not deleted.",))


class DeleteBackup(Action):
    """Delete the backup FOLDER.

    Use this instead of deleting a VHDX backup by hand, because later backups may depend on its
    images. They are verified and merged first.
    """

    command = "backups delete"
    summary = "Delete one backup."

    action: Literal["delete-backup"] = "delete-backup"
    folder: Folder

    def run(self, context: ActionContext) -> Outcome:
        path = local_directory(self.folder)
        if not is_backup(path) or path not in (one.path for one in backups_in(path.parent)):
            raise UsageError(f"{path}: is not a backup in a destination; see `backups list`")
        configured = configured_files(context.load(), folder_of(context.file))

        def plan() -> dict[Path, Image]:
            backups = backups_in(path.parent)
            with context.progress("verifying") as progress:
                verify_images(
                    plan_removal(path, backups, configured).values(), context.inform, progress
                )
            return plan_removal(path, backups, configured)

        if context.dry_run:
            require_unused(path.parent)
            merges = [f"will be merged into {child.path}" for child in plan().values()]
            return Outcome(changes=(change("removed", f"backup {path}", merges),))
        with locked(path.parent):
            remove_backup(path, plan())
        return Outcome((f"Deleted {path}.",))

    def for_web_ui(self, context: ActionContext) -> Self:
        raise ControlError("backups can be deleted only with `pyiscsi-target backups delete`")


class RestoreDisk(Action):
    """Replace the content of DISK with its newest intact copy in FOLDER.

    FOLDER is a destination or a single backup. The server may be running: DISK is not ready while
    it is restored, and its hosts then receive a unit attention. The disk keeps its serial number,
    WWN, reservations, image format and snapshots. If its image file is missing, it is recreated.
    """

    command = "backups restore"
    summary = "Restore one disk in place."

    action: Literal["restore-disk"] = "restore-disk"
    folder: Folder
    disk: Disk
    force: Force = False
    damaged: Annotated[
        bool, Field(description="If there is no intact copy, restore the newest damaged one.")
    ] = False

    def for_web_ui(self, context: ActionContext) -> Self:
        raise ControlError("disks can be restored only with `pyiscsi-target backups restore`")

    def run(self, context: ActionContext) -> Outcome:
        config, folder = context.load(), local_directory(self.folder)
        if self.disk not in config.disks:
            known = ", ".join(config.disks)
            raise UsageError(f'{context.file}: has no disk "{self.disk}", only: {known}')
        images = [
            one.images[self.disk] for one in _existing_backups(folder) if self.disk in one.images
        ]
        if not images:
            raise UsageError(f'{folder}: contains no copy of disk "{self.disk}"')
        file = image_path(config.disks[self.disk].path, folder_of(context.file))
        if file is None or os.path.lexists(file) or file.is_relative_to("/dev"):
            file = None  # the disk is overwritten in place
        answer = self._check(context, config, images[0], file)  # fail before reading for hours
        if answer["harmful"] and not context.dry_run:
            raise ControlError(answer["harmful"])
        image = self._choose(context, images)
        answer = self._check(context, config, image, file)
        errors = tuple(f"{image.backup.path}: {problem}" for problem in problems_of(image))
        size_bytes = image.entry.size_bytes
        if context.dry_run:
            details = [f"will be restored from {image.backup.path}"]
            if answer["size_bytes"] not in (0, size_bytes):
                details += [
                    f"size: {format_size(answer['size_bytes'])} -> {format_size(size_bytes)}"
                ]
            sessions = [f"{one} will receive a unit attention" for one in answer["users"]]
            changes = (change("changed", f'disk "{self.disk}"', details, sessions),)
            harmful = (answer["harmful"],) if answer["harmful"] else ()
            return Outcome(errors=errors, changes=changes, harmful=harmful)
        largest = max(size_bytes, answer["size_bytes"], config.disks[self.disk].size_bytes or 0)
        with sizes_in_config(context.file, config, {self.disk: largest}):
            if file is None:
                self._overwrite(context, config, image)
            else:
                self._recreate(context, config, image, file, largest, is_open=answer["is_open"])
        if largest > size_bytes:
            self._shrink(context, size_bytes)
        return Outcome((f'Restored disk "{self.disk}" from {image.backup.path}.',), errors)

    def _check(
        self, context: ActionContext, config: Config, image: Image, new_file: Path | None
    ) -> Json:
        """Raise ExpectedError if the image cannot be restored. Returns the server's response."""
        disk, entry = config.disks[self.disk], image.entry
        if entry.block_size not in (None, disk.block_size) or entry.size_bytes % disk.block_size:
            message = f'disk "{self.disk}" had another block_size in {image.backup.path}'
            raise UsageError(f"{message}; change the config first")
        identities = (StateReader(config.server.state_dir).load(DOCUMENT) or {}).get("disks", {})
        record = identities.get(self.disk, {})
        seeds = {seeds_in(image.backup).get(self.disk), record.get("seed")} - {None}
        if len(seeds) > 1 and not self.force:
            raise ExpectedError(
                f'{image.backup.path}: its disk "{self.disk}" has another WWN, so it may be from'
                " another server; use --force to restore it anyway"
            )
        request = {
            "disk": self.disk,
            "size_bytes": entry.size_bytes,
            "force": self.force,
            "dry_run": True,
        }
        if new_file is None:
            return context.ask(config, "restore_disk", opens=[self.disk], **request)
        if disk.differencing_of is not None:
            raise UsageError(f"{new_file}: is missing; create it with `disk create`, then restore")
        require_place(new_file, folder_of(context.file))
        require_possible(new_file, self._new_image(config, image, entry.size_bytes))
        answer: Json = {"users": [], "harmful": None, "size_bytes": 0, "is_open": False}
        with suppress(NotRunning):
            answer = ask_if_supported(
                config.server.state_dir, "restore_disk", file_is_missing=True, **request
            )
        return {**answer, "size_bytes": max(answer["size_bytes"], record.get("size_bytes") or 0)}

    def _choose(self, context: ActionContext, images: list[Image]) -> Image:
        with context.progress("verifying") as progress:
            for image in images:
                verify_images([image], context.inform, progress)
                if image.is_good:
                    return image
                for problem in problems_of(image):
                    context.inform(logging.WARNING, f"{image.backup.path}: {problem}")
        if not self.damaged:
            raise ExpectedError(
                f'no copy of disk "{self.disk}" is intact; use --damaged to restore one anyway'
            )
        for image in images:
            if image.check and image.check.damaged != [(0, image.entry.size_bytes)]:
                return image
        raise ExpectedError(f'no copy of disk "{self.disk}" has any intact data')

    def _overwrite(self, context: ActionContext, config: Config, image: Image) -> None:
        with (
            ask_for_data(
                config,
                context.file,
                "restore_disk",
                opens=[self.disk],
                disk=self.disk,
                size_bytes=image.entry.size_bytes,
                force=self.force,
            ) as (_, incoming),
            context.progress("restoring") as progress,
        ):
            try:
                send_image(incoming, image, progress)
            except ExpectedError as error:
                message = f'disk "{self.disk}" stays offline until it is restored again: {error}'
                raise ControlError(message) from error

    def _new_image(self, config: Config, image: Image, size_bytes: int) -> NewImage:
        disk = config.disks[self.disk]
        kind = ImageKind.FIXED if image.entry.fixed else ImageKind.DYNAMIC
        return NewImage(disk.image_format, kind, size_bytes, sector_bytes=disk.block_size)

    def _recreate(
        self,
        context: ActionContext,
        config: Config,
        image: Image,
        file: Path,
        size_bytes: int,
        *,
        is_open: bool,
    ) -> None:
        """Create the missing file of the disk, and make a running server serve it."""
        was_good, wanted = image.is_good, self._new_image(config, image, size_bytes)
        file.parent.mkdir(parents=True, exist_ok=True)
        with new_file(file) as temporary, context.progress("restoring") as progress:
            temporary.unlink()
            extract(image, temporary, wanted, context.inform, progress)
            if was_good and not image.is_good:
                raise ExpectedError(f"{image.path}: was damaged while it was being read")
            hand_over(temporary, file.parent)
        if is_open:  # the server still has the deleted file open
            context.reload(config, force=True)
        else:  # this opens the disk without waiting for the server's next attempt
            with suppress(ControlError):
                ask_if_supported(
                    config.server.state_dir, "resize", disk=self.disk, size_bytes=size_bytes
                )

    def _shrink(self, context: ActionContext, size_bytes: int) -> None:
        config = context.load()
        try:
            with sizes_in_config(context.file, config, {self.disk: size_bytes}):
                context.ask(
                    config, "resize", opens=[self.disk], disk=self.disk, size_bytes=size_bytes
                )
        except ExpectedError as error:
            text = f"The disk stays larger than its backup, with zeroes at the end: {error}"
            context.inform(logging.WARNING, text)
