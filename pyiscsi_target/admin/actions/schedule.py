"""The actions of the `schedule` group: add, run and remove backup jobs."""

import logging
import os
import sys
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Annotated, Literal, Self

import tomlkit
from pydantic import Field

from ...backup.destination import is_backup, local_directory
from ...config.backup_jobs import (
    DEFAULT_TIME,
    BackupJobConfig,
    VerifyInterval,
    Weekday,
    parse_time_of_day,
)
from ...config.load import config_error
from ...config.model import Config
from ...config.pipe import folder_of
from ...config.toml_layout import remove_table
from ...util.errors import UsageError
from ..backup_report import known_destinations
from ..command_line import command_line
from ..control import ControlError, Json, NotRunning, ask
from ..schedule.destination import check_destination
from .action import Action, FormField, Text, Value
from .context import ActionContext, Outcome, change

_TABLE = "backup_jobs"


def _require_job(config: Config, file: Path, name: str) -> BackupJobConfig:
    if name not in config.backup_jobs:
        known = ", ".join(config.backup_jobs) or "none"
        raise UsageError(f'{file}: has no backup job "{name}"; its jobs are: {known}')
    return config.backup_jobs[name]


def _kept(job: BackupJobConfig) -> str:
    if job.keep is None:
        return "all backups"
    return f"the last {'copy' if job.keep == 1 else f'{job.keep} copies'} of each disk"


class AddJob(Action):
    """Create the backup job NAME, which backs up all disks to FOLDER every day or every week.

    The server runs jobs one at a time and at low priority. It catches up once on a job that it
    missed while it was down, and raises an alert if a job fails. No backup is deleted without
    --keep.

    The server must be able to write to FOLDER. If it cannot, the error explains what to do.
    """

    command = "schedule add"
    summary = "Create a backup job."

    action: Literal["add-backup-job"] = "add-backup-job"
    name: Annotated[Text, FormField("Name", "nightly")]
    folder: Annotated[Text, FormField("Destination", choices="backup folder")]
    time: Annotated[
        Text,
        Field(description=f"Time of day, in the server's time zone.  [default: {DEFAULT_TIME}]"),
        Value("HH:MM", parse_time_of_day),
        FormField("Time", DEFAULT_TIME),
    ] = DEFAULT_TIME
    day: Annotated[
        Weekday | None,
        Field(description="Run once a week, on this day.  [default: every day]"),
        FormField("Day"),
    ] = None
    keep: Annotated[
        int | None,
        Field(
            ge=1,
            description="Keep this many good copies of each disk, and delete older backups in"
            " FOLDER.  [default: keep all]",
        ),
        FormField("Backups to keep", "7"),
    ] = None
    format: Annotated[
        Literal["raw", "vhdx"] | None,
        Field(
            description="Image format.  [default: vhdx, unless raw images are incremental there]"
        ),
        FormField("Format"),
    ] = None
    verify: Annotated[
        VerifyInterval,
        Field(description="How often to verify all backups in FOLDER.  [default: weekly]"),
        FormField("Verify"),
    ] = "weekly"
    force: Annotated[
        bool, Field(description="Create the job even if the server cannot write to FOLDER yet.")
    ] = False

    def for_web_ui(self, context: ActionContext) -> Self:
        allowed, folder = context.load().server.backup_folder, Path(self.folder)
        if allowed is None or not folder.is_absolute() or not _is_within(folder, allowed):
            raise ControlError(
                f"{self.folder}: the web UI schedules backups only to the config's backup_folder or"
                " a directory in it; for other destinations, run `pyiscsi-target schedule add` on"
                " the server"
            )
        return self

    def run(self, context: ActionContext) -> Outcome:
        try:
            time = parse_time_of_day(self.time)
        except ValueError as error:
            raise UsageError(f"time: {self.time!r} {error}") from error
        folder = local_directory(self.folder)
        checked = self._check(context, folder)  # a slow drive must not keep the config locked
        settings = {
            "destination": _as_in_config(folder, context.file),
            "time": time,
            "day": self.day,
            "format": self.format or checked["format"],
            "keep": self.keep,
            "verify": self.verify,
        }
        with context.edit() as edit:
            if self.name in edit.config.backup_jobs:
                raise config_error(context.file, (_TABLE, self.name), "already exists")
            table = tomlkit.item({key: one for key, one in settings.items() if one is not None})
            table.add(tomlkit.nl())
            edit.document.setdefault(_TABLE, tomlkit.table(is_super_table=True))[self.name] = table
            job = edit.draft()[1].backup_jobs[self.name]
            details = f"It backs up to {folder} {job.schedule}, and keeps {_kept(job)}."
            outcome = context.apply(edit, f'Created backup job "{self.name}". {details}')
        return outcome.with_result(job=self.name, **job.model_dump(mode="json"))

    def _check(self, context: ActionContext, folder: Path) -> Json:
        """Ask the server whether it can write to the destination. Raises ControlError."""
        config = context.load()
        for name, job in config.backup_jobs.items():  # loading the config does not follow links
            if os.path.realpath(job.destination) == os.path.realpath(folder):
                raise UsageError(
                    f'{folder}: is the destination of backup job "{name}"; give each job a'
                    " different directory"
                )
        try:
            checked = ask(config.server.state_dir, "check_destination", folder=str(folder))
        except NotRunning:
            checked = check_destination(config, str(context.file.absolute()), folder)
            setup = "service install" if sys.platform == "win32" else "systemd"
            context.inform(
                logging.WARNING,
                f"No server is running, so {folder} was checked only for the current user. If the"
                f" server runs as a service, update it with `pyiscsi-target {setup}`.",
            )
        if checked["problem"] is not None and not self.force:
            raise ControlError(checked["problem"])
        for warning in filter(None, (checked["problem"], checked["warning"])):
            context.inform(logging.WARNING, warning)
        if self.keep is not None and checked["backups"] >= self.keep:
            text = f"{folder} already has {checked['backups']} backups, and the job will delete the"
            context.inform(logging.WARNING, f"{text} oldest ones.")
        return checked


def _is_within(folder: Path, allowed: Path) -> bool:
    """Return whether `folder` is `allowed`, or a child that is not part of the backups there."""
    real, root = Path(os.path.realpath(folder)), Path(os.path.realpath(allowed))
    if ".." in folder.parts and folder != allowed:  # `local_directory` would ignore links before it
        return False
    return real == root or (real.parent == root and real.name[0].isalpha() and not is_backup(real))


def _as_in_config(folder: Path, file: Path) -> str:
    """Return a relative path if possible, so that the config's directory can still be moved."""
    with suppress(ValueError):
        relative = folder.relative_to(folder_of(file)).as_posix()
        if relative[0].isalnum():
            return relative
    return str(folder)


class RunJob(Action):
    """Make the server run the backup job NAME now, and wait for the result.

    The job runs exactly as it would at its scheduled time, so this tests it. If the command is
    interrupted, the job continues; `schedule list` shows its result.

    Exits with status 1 if the job fails, or if another job is running.
    """

    command = "schedule run"
    summary = "Run a backup job now."

    action: Literal["run-backup-job"] = "run-backup-job"
    name: Text

    def run(self, context: ActionContext) -> Outcome:
        config = context.load()
        job = _require_job(config, context.file, self.name)
        return self._request(context, config, job).with_result(
            job=self.name, destination=str(job.destination)
        )

    def _request(self, context: ActionContext, config: Config, job: BackupJobConfig) -> Outcome:
        request = partial(ask, config.server.state_dir, "run_backup_job", name=self.name)
        if context.dry_run:
            request(dry_run=True)
            details = [f"will keep {_kept(job)}"]
            return Outcome(changes=(change("added", f"a backup in {job.destination}", details),))
        if context.web_state_dir is not None:  # a backup may take hours
            request()
            return Outcome(
                (f'Started backup job "{self.name}". An alert will appear if it fails.',)
            )
        try:
            result = request(wait=True)
        except KeyboardInterrupt:
            text = "If the job has started, it continues; `schedule list` shows its result."
            context.inform(logging.WARNING, text)
            raise
        errors = (f'backup job "{self.name}" failed: {error}' for error in result["errors"])
        return Outcome(tuple(result["output"]), tuple(errors))


class RemoveJob(Action):
    """Remove the backup job NAME, and stop it if it is running. Its backups are not deleted."""

    command = "schedule remove"
    summary = "Remove a backup job."

    action: Literal["remove-backup-job"] = "remove-backup-job"
    name: Text

    def run(self, context: ActionContext) -> Outcome:
        with context.edit() as edit:
            folder = _require_job(edit.config, context.file, self.name).destination
            remove_table(edit.document[_TABLE], self.name)
            if len(edit.config.backup_jobs) == 1 and not edit.document[_TABLE]:
                del edit.document[_TABLE]  # older versions reject even an empty table
            result = f'Removed backup job "{self.name}". Its backups in {folder} were not deleted.'
            outcome = context.apply(edit, result).with_result(
                job=self.name, destination=str(folder)
            )
        results = known_destinations(edit.config).get(folder)
        if context.dry_run or results is None or not (results.times_s or results.error):
            return outcome
        forget = command_line("backups", "forget", str(context.file), str(folder))
        hint = f"If no more backups will go there, turn off the destination's alerts: {forget}"
        return replace(outcome, lines=(*outcome.lines, hint))
