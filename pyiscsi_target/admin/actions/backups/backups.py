"""The actions of the `backups` group: verify, delete, accept and forget."""

import logging
import os
from collections.abc import Sequence
from contextlib import suppress
from math import inf
from pathlib import Path
from typing import Annotated, Literal, Self

from pydantic import Field

from ....backup.destination import (
    VERIFY_LOCK,
    Backup,
    backups_in,
    directories_in,
    images_by_disk,
    is_backup,
    local_directory,
)
from ....backup.offline_lock import holding
from ....backup.pruning import has_unfinished, remove_unfinished
from ....backup.verification import verify_images
from ....config.model import Config
from ....util.errors import ErrorKind, ExpectedError, UsageError
from ....util.files import exists, is_symlink, lexists, status_of
from ...control import Json, NotRunning, ask
from ...control.events import report_event
from ...control.requests import describe_disks
from ...jobs.backup_report import known_destinations
from ...last_backups.client import report, try_report
from ...last_backups.results import describe_damage
from ..action import ONE_OR_MORE, Action, Button, FormField, Text
from ..context import ActionContext, Outcome, change
from .backup_removal import delete_backup, release_disk, require_deletable
from .damage import damaged_names, problems_in, report_damage, with_relatives
from .twins import disputed_backups, forget_twins
from .web_backups import is_permitted, is_permitted_backup, outside_config

Folder = Annotated[Text, FormField("Destination or backup")]


def existing_backups(folder: Path) -> list[Backup]:
    if not (backups := backups_in(folder)):
        raise UsageError(f"{folder}: contains no backup")
    return backups


class VerifyBackups(Action):
    """Read the backups in FOLDER and compare them with their checksums.

    FOLDER is a destination or a single backup. Damaged ranges are listed and recorded, so the next
    backup does not build on them and --keep does not count them as good copies. With CONFIG, damage
    also raises an alert.

    Exits with status 1 if anything is damaged, or cannot be read.
    """

    command = "backups verify"
    summary = "Check backups for damage."
    button = Button("backup", "Verify", "Verify {folder}", "Verify")
    cancellable = True

    action: Literal["verify-backups"] = "verify-backups"
    folder: Folder

    def run(self, context: ActionContext) -> Outcome:
        return self.verify(context, context.load())

    def for_web_ui(self, context: ActionContext) -> Self:
        # Verifying changes no backup, so it is also allowed in every known destination.
        config, folder = context.load(), Path(self.folder)
        known = known_destinations(config)
        destination = folder.parent if is_backup(folder) and not is_symlink(folder) else folder
        if destination not in known and not is_permitted(config, destination):
            raise outside_config(self.folder, self.command)
        return self

    def verify(
        self, context: ActionContext, config: Config | None, since_s: float = inf
    ) -> Outcome:
        """Verify the backups. `config` may be None, as on a machine that is being recovered.

        Images that have been verified since `since_s` are not read again.
        """
        folder = local_directory(self.folder)
        backups = existing_backups(folder)
        if context.dry_run:
            changes = tuple(change("verified", f"backup {backup.path}") for backup in backups)
            return Outcome(changes=changes).with_result(folder=str(folder), damaged=[])
        return _verify(context, config, folder, backups, since_s)


def _verify(
    context: ActionContext,
    config: Config | None,
    folder: Path,
    backups: list[Backup],
    since_s: float,
) -> Outcome:
    destination = folder.parent if is_backup(folder) else folder
    device = destination.stat().st_dev
    denied = {backup: why for backup in backups if (why := backup.why_denied())}
    errors = [f"{backup.path.name} cannot be verified: {why}" for backup, why in denied.items()]
    backups = [backup for backup in backups if backup not in denied]
    images = [image for backup in backups for image in backup.images.values()]
    with holding(destination / VERIFY_LOCK), context.progress("verifying") as progress:
        verify_images(images, context.inform, progress, since_s)
        everything = with_relatives(context, backups, progress) if backups else []
    # A backup with --keep may have removed some meanwhile.
    everything = [backup for backup in everything if exists(backup.path)]
    problems = {backup: problems_in(backup) for backup in reversed(everything)}
    if (status := status_of(destination)) is None or status.st_dev != device:
        raise ExpectedError(f"{destination}: has disappeared meanwhile; check its drive")
    is_damaged = any(problems.get(backup) for backup in backups)
    lines, damaged = [], []
    for backup, texts in problems.items():
        if texts and is_damaged:
            lines += [f"{backup.path}: {text}" for text in texts]
            damaged.append(backup.path.name)
        elif backup in backups:
            lines.append(f"{backup.path} is intact.")
    if any(copy.entry.format == "vhdx" and copy.check and copy.check.is_damaged for copy in images):
        text = "A restore may salvage damaged VHDX images, and its dry run shows what is lost."
        context.inform(logging.INFO, text)
    summary = describe_damage(damaged)
    # A result without damage may clear the alert only if all backups in the destination were read.
    is_conclusive = damaged or (folder == destination and not denied)
    if config is not None and is_conclusive:
        report_damage(config, destination, damaged)
    outcome = Outcome(tuple(lines), (summary, *errors) if summary else tuple(errors))
    paths = [str(destination / name) for name in damaged]
    return outcome.with_result(folder=str(folder), damaged=paths)


class AcceptDestination(Action):
    """Accept the drive that received the last backup to FOLDER, and clear the alert about it.

    The server raises that alert if a backup does not find the earlier ones, because the usual drive
    may not be mounted. Drives that you use in turn each need to be accepted only once.
    """

    command = "backups accept"
    summary = "Accept a new drive for a destination."
    button = Button("remedy", "Accept", "Accept the new drive at {folder}", "Accept")

    action: Literal["accept-destination"] = "accept-destination"
    folder: Folder

    def run(self, context: ActionContext) -> Outcome:
        config, folder = context.load(), local_directory(self.folder)
        known = known_destinations(config).get(folder)
        if known is None or not known.is_changed:
            raise UsageError(f"{folder}: is not a destination whose drive has changed")
        if context.dry_run:
            details = ["The earlier drives will remain accepted"]
            changes = (change("accepted", f"the drive at {folder}", details),)
            return Outcome(changes=changes, based_on=str(known.id)).with_result(folder=str(folder))
        report(config.server.state_dir, folder, id=known.id, accept=True)
        return Outcome((f"Accepted the drive at {folder}.",)).with_result(folder=str(folder))


class ForgetDestination(Action):
    """Forget the destination FOLDER: clear its alerts and stop tracking changes for it.

    No backup is deleted, except an unfinished one. A later backup to FOLDER reads the disks
    completely. If a copy of this server has also backed up there, this server may use FOLDER
    again, and the backups that were marked when it was refused can expire.

    With --disk, only a removed disk is forgotten. The next backup with --keep then begins by
    deleting the backups that were kept for that disk alone, unless they may be another server's.
    """

    command = "backups forget"
    summary = "Stop expecting backups in a destination."
    button = Button("destination", "Forget", "Forget destination {folder}", "Forget")

    action: Literal["forget-destination"] = "forget-destination"
    folder: Folder
    disk: Annotated[
        Text | None,
        Field(description="Only release the last backups of the removed disk that had this name."),
    ] = None

    def for_web_ui(self, context: ActionContext) -> Self:
        if self.disk is not None and not is_permitted(context.load(), Path(self.folder)):
            raise outside_config(self.folder, self.command)
        return self

    def run(self, context: ActionContext) -> Outcome:
        config = context.load()
        if self.disk is not None:
            return release_disk(context, config, local_directory(self.folder), self.disk)
        known, folder = known_destinations(config), Path(os.path.abspath(self.folder))
        # Look up the path before validating it: older versions accepted paths that are now
        # rejected.
        if folder not in known:
            folder = local_directory(self.folder)
        is_allowed = not context.from_web_ui or is_permitted(config, folder)
        if folder not in known and not (
            is_allowed and (has_unfinished(folder) or disputed_backups(config, folder))
        ):
            others = ", ".join(map(str, known)) or "none"
            message = f"{folder}: is not a known destination; the server knows: {others}"
            raise UsageError(message).of_kind(ErrorKind.NOT_FOUND)
        if context.dry_run:
            details = ["Its alerts will be cleared, and its backups will not be deleted"]
            changes = (change("removed", f"destination {folder}", details),)
            return Outcome(changes=changes).with_result(folder=str(folder))
        # This comes first, because only the time of the last backup may reveal a clone's backups.
        forget_twins(context, config, disputed_backups(config, folder))
        report(config.server.state_dir, folder, forget=True)
        # The destination can be unknown here, because a recovered server may forget one just to
        # remove an unfinished backup from it.
        if folder in known:
            with suppress(NotRunning):
                ask(config.server.state_dir, "forget_changes", destination=known[folder].id)
        if is_allowed:
            remove_unfinished(folder)
        line = f"Forgot the destination {folder}. Its backups were not deleted."
        return Outcome((line,)).with_result(folder=str(folder))


class DeleteBackup(Action):
    """Delete each backup FOLDER, beginning with the newest.

    Use this instead of deleting a VHDX backup by hand, because later backups may depend on its
    images. They are merged first, and an interrupted deletion is finished.
    """

    command = "backups delete"
    summary = "Delete backups."
    button = Button(
        "permitted backup", "Delete", "Delete backup {folder}", "Delete", destructive=True
    )
    cancellable = True  # but only until the merge of its images begins

    action: Literal["delete-backup"] = "delete-backup"
    folder: Annotated[tuple[Text, ...], Field(min_length=1), ONE_OR_MORE, FormField("Backup")]

    def run(self, context: ActionContext) -> Outcome:
        # Delete the newest first, so that no image is merged into one that is deleted next.
        paths = sorted({*map(local_directory, self.folder)}, reverse=True)
        for path in paths:
            require_deletable(path)
        changes: list[Json] = []
        lines: list[str] = []
        try:
            for index, backup in enumerate([*map(Backup.load, paths)]):
                if lexists(backup.path):  # an interrupted removal is finished earlier
                    outcome = delete_backup(context, backup.path, gone=paths[:index])
                    changes += outcome.changes
                    lines += outcome.lines
                if not context.dry_run:
                    _report_deletion(context.load(), backup)
        except BaseException:
            for line in lines:
                context.inform(logging.INFO, line)
            raise
        if context.dry_run:
            _explain_only_copies(context, paths)
        backups = [*map(str, paths)]
        outcome = Outcome(tuple(lines), changes=tuple(changes))
        return outcome.with_result(backup=backups[0], backups=backups)

    def for_web_ui(self, context: ActionContext) -> Self:
        for folder in self.folder:
            if not is_permitted_backup(context.load(), Path(folder)):
                raise outside_config(folder, self.command)
        return self


def _explain_only_copies(context: ActionContext, paths: Sequence[Path]) -> None:
    """Explain which disks have no good copy in a destination once these backups are deleted."""
    for destination in dict.fromkeys(path.parent for path in paths):
        disks = []
        for disk, images in images_by_disk(backups_in(destination)).items():
            good = {image.backup.path for image in images if image.is_good}
            if good and good.issubset(paths):
                disks.append(disk)
        if disks:
            context.explain(f"The destination will have no good copy of {describe_disks(disks)}.")


def _report_deletion(config: Config, deleted: Backup) -> None:
    """Log a deletion, and keep the alerts and the last success from referring to that backup."""
    report_event(config.server.state_dir, "backup_deleted", path=str(deleted.path))
    destination = deleted.path.parent
    if (known := known_destinations(config).get(destination)) is None:
        return
    remaining = backups_in(destination)
    if known.damage:
        readable = [left for left in remaining if not left.why_denied()]
        report_damage(config, destination, damaged_names(readable))
    changes: Json = {}
    if deleted.manifest is not None:
        began_s = deleted.manifest.time_s
        others_s = [left.manifest.time_s for left in remaining if left.manifest is not None]
        next_s = min((time_s for time_s in others_s if time_s > began_s), default=inf)
        if ends_s := [end_s for end_s in known.times_s if began_s <= end_s < next_s]:
            changes["deleted_s"] = ends_s[0]
    if known.id and not known.is_changed and not directories_in(destination):
        changes["id"] = None  # the destination is empty, so its next backup may have any ID
    if changes:
        try_report(config.server.state_dir, destination, **changes)
