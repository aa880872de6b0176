"""The `backup` action: checks the destination, writes a backup, and removes expired ones."""

import logging
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from threading import Thread
from typing import Annotated, Literal, Self

from pydantic import Field

from ...backup.destination import (
    Backup,
    InUse,
    backups_in,
    images_by_disk,
    is_backup,
    local_directory,
    locked,
    missing_mount,
    mount_point,
    require_unused,
)
from ...backup.output_file import FileSystem, require_space
from ...backup.point_in_time import PointInTime
from ...backup.pruning import (
    StillNeeded,
    configured_files,
    expired,
    interrupted_removals,
    plan_removal,
    remove_backup,
)
from ...backup.verification import problems_of, recheck
from ...backup.writing import Job, remembered_format, require_some_disk, small_files, write_backup
from ...config.model import Config
from ...config.pipe import folder_of
from ...config.values import format_size
from ...storage.base import StorageError, StorageFault
from ...storage.file.errors import open_error
from ...storage.schemes import is_volatile
from ...util.errors import ExpectedError, UsageError
from ..backup_client import ServerStarting, point_in_time_of
from ..backup_report import known_destinations
from ..command_line import command_line
from ..control import ControlError
from ..status.last_backups import running_backup, try_report
from .action import Action, Button, FormField, Text
from .context import ActionContext, Outcome, change


@dataclass(frozen=True, slots=True)
class _Plan:
    """A backup that has passed all checks."""

    job: Job
    served: PointInTime  # without content
    unfit: dict[str, str]  # the disks that the destination cannot hold, with the reasons

    @property
    def disks(self) -> list[str]:
        return [disk.name for disk in self.served.disks if disk.name not in self.unfit]

    @property
    def reserve_bytes(self) -> int:
        return self.served.reserves.get(self.job.file_system.device, 0)


class BackUp(Action):
    """Back up the disks of CONFIG to FOLDER, with the config, the state and the CHAP secrets.

    Each backup is a new directory in FOLDER with an image of each disk. All disks are copied as of
    the same point in time, and hosts stay online. Snapshots are not included.

    After the first backup, only the changes are read and stored: with --format vhdx on any file
    system, and with raw images on XFS and btrfs.

    Exits with status 1 if a disk is missing or incomplete. The other disks are still saved.
    """

    command = "backup"
    summary = "Back up the disks, the config and the state."
    button = Button("backups", "Back up now", "Back up all disks", "Back up")

    action: Literal["backup"] = "backup"
    folder: Annotated[Text, FormField("Destination", choices="backup folder")]
    keep: Annotated[
        int | None,
        Field(
            ge=1,
            description="Keep this many good copies of each disk, and remove older backups."
            " Default: keep all.",
        ),
    ] = None
    format: Annotated[
        Literal["raw", "vhdx"] | None,
        Field(description="Image format. Default: that of the last backup in FOLDER, or raw."),
    ] = None
    disk: Annotated[
        tuple[Text, ...], Field(description="Back up only this disk. Can be repeated.")
    ] = ()
    full: Annotated[
        bool, Field(description="Read every disk completely, and share no data with older backups.")
    ] = False

    def run(self, context: ActionContext) -> Outcome:
        config, folder = context.load(), local_directory(self.folder)
        if context.dry_run:
            require_unused(folder)
            file_system = self._check_destination(context, config, folder)
            return self._preview(context, self._plan(context, config, folder, file_system))
        if context.web_state_dir is None:
            return self._run_and_report(context, config, folder)

        def run_quietly() -> None:
            with suppress(ExpectedError):  # the server raises an alert
                self._run_and_report(context, config, folder)

        Thread(target=run_quietly, name="backup", daemon=True).start()  # it may take hours
        return Outcome((f"Started a backup to {folder}. An alert will appear if it fails.",))

    def for_web_ui(self, context: ActionContext) -> Self:
        allowed = context.load().server.backup_folder
        if allowed is None or Path(self.folder) != allowed:
            raise ControlError(
                f"{self.folder}: the web UI backs up only to the config's backup_folder; for other"
                " destinations, run `pyiscsi-target backup` on the server"
            )
        return self

    def _run_and_report(self, context: ActionContext, config: Config, folder: Path) -> Outcome:
        state_dir = config.server.state_dir
        with ExitStack() as stack:
            try:
                file_system = self._check_destination(context, config, folder)
                stack.enter_context(locked(folder))
                stack.enter_context(running_backup(state_dir, folder))
                return self._back_up(context, self._plan(context, config, folder, file_system))
            except InUse:
                raise
            except (ExpectedError, OSError) as error:
                failure = (
                    error if isinstance(error, ExpectedError) else open_error(error, str(folder))
                )
                try_report(state_dir, folder, error=str(failure))
                raise failure from None

    # Checks, for dry runs and real runs alike

    def _check_destination(
        self, context: ActionContext, config: Config, folder: Path
    ) -> FileSystem:
        """Raise ExpectedError unless backups can be written to the directory. Creates nothing."""
        if is_backup(folder):
            raise UsageError(f"{folder}: is a backup itself; specify the directory above it")
        if point := missing_mount(folder):
            message = f"{folder}: nothing is mounted at {point}, which /etc/fstab lists; mount it"
            raise StorageError(StorageFault.MISSING, message)
        known = known_destinations(config).get(folder)
        if known is not None and (known.times_s or known.id):
            backups = backups_in(folder) if folder.is_dir() else []
            ids = {backup.manifest.destination for backup in backups if backup.manifest}
            is_same_mount = known.mount_point in (None, mount_point(folder))  # None: not recorded
            if not is_same_mount and not (backups if known.id is None else known.id in ids):
                forget = command_line("backups", "forget", str(context.file), str(folder))
                raise StorageError(
                    StorageFault.MISSING,
                    f"{folder}: the earlier backups are missing, so its drive is probably not"
                    f" mounted; mount it, or to start over in this directory, run `{forget}`",
                )
            if not backups:
                context.inform(
                    logging.WARNING, f"{folder}: the earlier backups are no longer there"
                )
        file_system = FileSystem.probe(folder)
        if warning := file_system.secrets_warning:
            context.inform(logging.WARNING, warning)
        return file_system

    def _plan(
        self, context: ActionContext, config: Config, folder: Path, file_system: FileSystem
    ) -> _Plan:
        earlier = backups_in(folder) if folder.is_dir() else []
        image_format = self.format or remembered_format(earlier)
        job = Job(folder, context.file, config, file_system, earlier, image_format, self.disk)
        needs_server = context.web_state_dir is not None
        with point_in_time_of(
            config, context.file, self.disk, needs_server=needs_server, dry_run=True
        ) as served:
            pass
        for disk in served.disks:
            if is_volatile(disk.path):
                raise UsageError(f'disk "{disk.name}" is in memory and cannot be backed up')
        job.require_same_server(served)
        try:
            plan = _Plan(job, served, job.unfit_disks(served))
            require_some_disk(plan.disks, {**served.not_ready, **plan.unfit})
            require_space(folder if folder.is_dir() else folder.parent, plan.reserve_bytes, 1)
            small_files(job, served)
        except OSError as error:
            raise open_error(error, str(error.filename or folder)) from error
        if image_format == "raw" and not file_system.has_holes:
            text = "this file system has no sparse files, so every raw image takes the full size"
            context.inform(logging.WARNING, f"{folder}: {text} of its disk; use --format vhdx")
        elif earlier and not job.is_incremental:
            text = "every raw image is a full copy on this file system"
            context.inform(logging.INFO, f"{folder}: {text}; --format vhdx stores only the changes")
        return plan

    def _preview(self, context: ActionContext, plan: _Plan) -> Outcome:
        job = plan.job
        disks = ", ".join(f'"{name}"' for name in plan.disks)
        changes = [change("added", f"a {job.format} backup in {job.destination}", [disks])]
        configured = configured_files(job.config, folder_of(context.file))
        for old in expired(job.earlier, self.keep, plan.disks) if self.keep else ():
            try:
                plan_removal(old.path, job.earlier, configured)
            except StillNeeded as why:
                context.explain(f"{old.path} will be kept: {why}")
            else:
                changes.append(change("removed", f"backup {old.path}"))
        missing = {**plan.served.not_ready, **plan.unfit}
        errors = (f'disk "{name}" will be missing: {why}' for name, why in missing.items())
        return Outcome(errors=tuple(errors), changes=tuple(changes))

    # The real run

    def _back_up(self, context: ActionContext, plan: _Plan) -> Outcome:
        job = plan.job
        errors: list[str] = []
        lines = _remove(context, plan, interrupted_removals(job.destination), errors)
        damage = [*self._recheck(context, plan)]
        for text in damage:
            context.inform(logging.WARNING, text)
        if not self.full:
            job.choose_bases()
        new = self._write(context, plan)
        assert new.manifest is not None
        job.earlier.insert(0, new)
        lines.append(_summary(new))
        errors += [problem for image in new.images.values() for problem in problems_of(image)]
        errors += [f'disk "{name}" is missing: {why}' for name, why in new.manifest.missing.items()]
        if self.keep is not None:
            lines += _remove(
                context, plan, [old.path for old in expired(job.earlier, self.keep)], errors
            )
        try_report(
            job.config.server.state_dir,
            job.destination,
            error="; ".join(errors) or None,
            damage="; ".join(damage) or None,
            mount_point=mount_point(job.destination),
            id=job.destination_id,
        )
        return Outcome(tuple(lines), tuple(errors))

    def _recheck(self, context: ActionContext, plan: _Plan) -> Iterator[str]:
        """Verify doubtful images, and the VHDX chains that will be merged. Yields new damage."""
        earlier = plan.job.earlier
        # If a disk fails tonight, fewer backups expire than planned, but never other ones.
        old = expired(earlier, self.keep, plan.disks) if self.keep else []
        with context.progress("verifying") as progress:
            for disk, images in images_by_disk(earlier).items():
                due = {
                    one.entry.family
                    for one in images
                    if one.backup in old and one.entry.format == "vhdx"
                }
                kept = {one.entry.family for one in images if one.backup not in old}
                due &= kept | {images[0].entry.family}
                try:
                    damaged = recheck(images, due, context.inform, progress)
                except StorageError as error:  # a process has opened an image for writing
                    plan.job.unverified.add(disk)
                    context.inform(logging.WARNING, f"{error}, so it cannot be verified")
                    continue
                for image in damaged:
                    yield from (f"{image.backup.path}: {text}" for text in problems_of(image))

    def _write(self, context: ActionContext, plan: _Plan) -> Backup:
        job = plan.job
        since = {
            disk: (base.manifest.id, base.entry.size_bytes, base.entry.block_size)
            for disk, base in job.bases.items()
        }
        while True:
            try:
                with (
                    context.progress("backing up") as progress,
                    point_in_time_of(
                        job.config,
                        context.file,
                        self.disk,
                        needs_server=context.web_state_dir is not None,
                        skip=[*plan.unfit],
                        destination=job.destination_id if job.is_incremental else None,
                        backup=job.id,
                        since=since,
                    ) as served,
                ):
                    context.inform(logging.INFO, "Captured the point in time; hosts can continue.")
                    for disk in served.disks:
                        if job.base_for(disk) is not None and not disk.only_changes:
                            text = "its changes were not tracked, so all of it is read"
                            context.inform(logging.INFO, f'Disk "{disk.name}": {text}.')
                    return write_backup(job, served, plan.unfit, progress)
            except ServerStarting:
                context.inform(
                    logging.INFO, "A server is starting; the backup restarts through it."
                )


def _remove(context: ActionContext, plan: _Plan, paths: list[Path], errors: list[str]) -> list[str]:
    """Remove backups, newest first. Returns what to report, and adds failures to `errors`."""
    job, lines = plan.job, []
    configured = configured_files(job.config, folder_of(context.file))
    for path in paths:
        try:
            children = plan_removal(path, job.earlier, configured)
            if unverified := job.unverified & {child.disk for child in children.values()}:
                raise StillNeeded(f'disk "{min(unverified)}" could not be verified before merging')
            remove_backup(path, children, plan.reserve_bytes)
        except StillNeeded as why:
            context.inform(logging.WARNING, f"Kept {path}: {why}")
        except (StorageError, OSError) as error:
            errors.append(f"{path} could not be removed: {error}")
        else:
            job.earlier[:] = [backup for backup in job.earlier if backup.path != path]
            lines.append(f"Removed {path}" + (" and merged its images." if children else "."))
    return lines


def _summary(new: Backup) -> str:
    images = new.images.values()
    written = format_size(sum(image.entry.written_bytes for image in images))
    shares = any(image.entry.family != image.manifest.id for image in images)
    return f"{new.path}: {written} written" + (", the rest is shared with earlier backups" * shares)
