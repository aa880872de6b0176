"""The actions of the `schedule` group: add, change, run, cancel and remove backup jobs."""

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

from ....backup.destination import local_directory
from ....config.backup_jobs import (
    DEFAULT_TIME,
    BackupJobConfig,
    VerifyInterval,
    Weekday,
    parse_days,
    parse_time_of_day,
)
from ....config.load import config_error
from ....config.model import Config
from ....config.pipe import base_dir_of
from ....config.toml_layout import remove_table
from ....util.errors import UsageError
from ...control import ControlError, Json, NotRunning, ask
from ...control.command_line import command_line
from ...jobs.backup_report import known_destinations
from ...jobs.destination import check_destination
from ..action import Action, Button, FormField, Text, Value
from ..context import ActionContext, Outcome, change
from .web_backups import is_permitted, outside_config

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


def _time_of_day(text: str) -> str:
    try:
        return parse_time_of_day(text)
    except ValueError as error:
        raise UsageError(f"time: {text!r} {error}") from error


def _days(given: str | tuple[str, ...] | None) -> str | tuple[str, ...] | None:
    """Return the value of a job's `day` key, or None if the job runs every day."""
    days = {given} if isinstance(given, str) else set(given or ())
    if "daily" in days and len(days) > 1:
        raise UsageError('day: "daily" cannot be combined with a day of the week')
    return parse_days([*days - {"daily"}] or None)


def _parse_keep(text: str) -> None:
    if text != "all" and not (text.isdecimal() and int(text) >= 1):
        raise ValueError("is not a positive number or 'all'")


class AddJob(Action):
    """Create the backup job NAME, which backs up all disks to FOLDER every day, or on some days.

    The server runs jobs one at a time and at low priority. It catches up once on a job that it
    missed while it was down, and raises an alert if a job fails. No backup is deleted without
    --keep.

    The server must be able to write to FOLDER. If it cannot, the error explains what to do.
    """

    command = "schedule add"
    summary = "Create a backup job."
    button = Button("backups", "Schedule backups", "Schedule backups", "Create job")

    action: Literal["add-backup-job"] = "add-backup-job"
    name: Annotated[Text, FormField("Name", choices="new job")]
    folder: Annotated[Text, FormField("Destination", choices="job destination")]
    time: Annotated[
        Text,
        Field(description=f"Time of day, in the server's time zone.  [default: {DEFAULT_TIME}]"),
        Value("HH:MM", parse_time_of_day),
        FormField("Time", choices="job time"),
    ] = DEFAULT_TIME
    day: Annotated[
        tuple[Weekday, ...] | Weekday | None,
        Field(description="Run on this day of the week. Can be repeated.  [default: every day]"),
        FormField("Days", choices="job day"),
    ] = None
    keep: Annotated[
        int | None,
        Field(
            ge=1,
            description="Keep this many good copies of each disk, and delete older backups in"
            " FOLDER.  [default: keep all]",
        ),
        FormField("Backups to keep", choices="job keep"),
    ] = None
    format: Annotated[
        Literal["raw", "vhdx"] | None,
        Field(
            description="Image format.  [default: vhdx, unless raw images are incremental there]"
        ),
        FormField("Format", "Automatic"),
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
        if not is_permitted(context.load(), Path(self.folder)):
            raise outside_config(self.folder, self.command)
        return self

    def run(self, context: ActionContext) -> Outcome:
        time, folder = _time_of_day(self.time), local_directory(self.folder)
        checked = self._check(context, folder)  # a slow drive must not keep the config locked
        settings = {
            "destination": _as_in_config(folder, context.file),
            "time": time,
            "day": _days(self.day),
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
            context.explain(f"It will back up to {folder} {job.schedule}, and keep {_kept(job)}.")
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
        checked = _try_destination(context, config, folder)
        if checked["problem"] is not None and not self.force:
            raise ControlError(checked["problem"])
        for warning in filter(None, (checked["problem"], checked["warning"])):
            context.inform(logging.WARNING, warning)
        if self.keep is not None and checked["backups"] >= self.keep:
            text = f"{folder} already has {checked['backups']} backups, and the job will delete the"
            context.inform(logging.WARNING, f"{text} oldest ones.")
        return checked


def _try_destination(context: ActionContext, config: Config, folder: Path) -> Json:
    """Let the server check a new destination, unless it is stopped or is yet to be given access."""
    jobs = {"": BackupJobConfig.model_construct(destination=folder)}
    new = config.model_copy(update={"backup_jobs": jobs})
    quiet = replace(context, inform=lambda level, text: None)
    if not any(folder.resolve() == grant.path for grant in quiet.grants_for(config, new)):
        try:
            return ask(config.server.state_dir, "check_destination", folder=str(folder))
        except NotRunning:
            text = f"No server is running, so {folder} was checked only for the current user."
            if sys.platform != "win32":
                text += " If the server runs as a service, update it with `pyiscsi-target systemd`."
            context.inform(logging.WARNING, text)
    return check_destination(config, str(context.file.absolute()), folder)


def _as_in_config(folder: Path, file: Path) -> str:
    """Return a relative path if possible, so that the config's directory can still be moved."""
    with suppress(ValueError):
        relative = folder.relative_to(base_dir_of(file)).as_posix()
        if relative[0].isalnum():
            return relative
    return str(folder)


class ChangeJob(Action):
    """Change the schedule or the retention of the backup job NAME. Other settings are kept.

    Changing --keep stops a run that is in progress. Backups are deleted only by the next run.
    """

    command = "schedule change"
    summary = "Change the schedule or the retention of a backup job."
    button = Button("backup job", "Edit", 'Edit backup job "{name}"', "Save")

    action: Literal["change-backup-job"] = "change-backup-job"
    name: Text
    time: Annotated[
        Text | None,
        Field(description="Time of day, in the server's time zone."),
        Value("HH:MM", parse_time_of_day),
        FormField("Time", choices="job time"),
    ] = None
    day: Annotated[
        tuple[Literal["daily", Weekday], ...] | Literal["daily", Weekday] | None,
        Field(description="Run daily, or on this day of the week. Can be repeated."),
        FormField("Days", choices="job day"),
    ] = None
    keep: Annotated[
        Annotated[int, Field(ge=1)] | Literal["all"] | None,
        Field(description="Keep this many good copies of each disk, or all backups."),
        Value("N|all", _parse_keep),
        FormField("Backups to keep", choices="job keep"),
    ] = None
    verify: Annotated[
        VerifyInterval | None,
        Field(description="How often to verify all backups in the destination."),
        FormField("Verify", choices="job verify"),
    ] = None

    def run(self, context: ActionContext) -> Outcome:
        given = self.model_dump(exclude={"action", "name"}, exclude_none=True)
        if not given:
            raise UsageError("specify at least one of --time, --day, --keep and --verify")
        if self.time is not None:
            given["time"] = _time_of_day(self.time)
        if self.day is not None:
            given["day"] = _days(self.day) or "daily"
        with context.edit() as edit:
            old = _require_job(edit.config, context.file, self.name)
            table = edit.document[_TABLE][self.name]
            for key, value in given.items():
                if value in ("daily", "all"):  # the defaults, which TOML cannot express
                    table.pop(key, None)
                elif value != getattr(old, key):
                    table[key] = value
            job = edit.draft()[1].backup_jobs[self.name]
            if job.keep is not None and (old.keep is None or job.keep < old.keep):
                text = f"The next run will keep {_kept(job)}, and delete the older backups in"
                context.inform(logging.WARNING, f"{text} {job.destination}.")
            details = f"It backs up {job.schedule}, and keeps {_kept(job)}."
            outcome = context.apply(edit, f'Changed backup job "{self.name}". {details}')
        return outcome.with_result(job=self.name, **job.model_dump(mode="json"))


class RunJob(Action):
    """Make the server run the backup job NAME now, and wait for the result.

    The job runs exactly as it would at its scheduled time, so this tests it. If the command is
    interrupted, the job continues; `schedule list` shows its result.

    Exits with status 1 if the job fails, or if another job is running.
    """

    command = "schedule run"
    summary = "Run a backup job now."
    button = Button("idle backup job", "Run now", 'Run backup job "{name}"', "Run")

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
        if context.from_web_ui:  # the status shows its progress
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


class CancelJob(Action):
    """Stop the backup job NAME if it is running. It runs again at its next scheduled time.

    An unfinished backup is discarded, and earlier backups are not affected. The run counts as
    failed, so it raises an alert.
    """

    command = "schedule cancel"
    summary = "Stop a running backup job."
    button = Button(
        "running backup job",
        "Cancel run",
        'Cancel backup job "{name}"',
        "Stop the job",
        destructive=True,
    )

    action: Literal["cancel-backup-job"] = "cancel-backup-job"
    name: Text

    def run(self, context: ActionContext) -> Outcome:
        state_dir = context.load().server.state_dir
        response = ask(state_dir, "cancel_backup_job", name=self.name, dry_run=context.dry_run)
        if not context.dry_run:
            return Outcome((f'Cancelled backup job "{self.name}".',)).with_result(job=self.name)
        details = ["an unfinished backup will be discarded, and earlier backups will be kept"]
        changes = (change("stopped", f'the current run of backup job "{self.name}"', details),)
        outcome = Outcome(changes=changes, based_on=str(response["began_s"]))
        return outcome.with_result(job=self.name)


class RemoveJob(Action):
    """Remove the backup job NAME, and stop it if it is running. Its backups are not deleted."""

    command = "schedule remove"
    summary = "Remove a backup job."
    button = Button(
        "backup job", "Remove", 'Remove backup job "{name}"', "Remove", destructive=True
    )

    action: Literal["remove-backup-job"] = "remove-backup-job"
    name: Text

    def run(self, context: ActionContext) -> Outcome:
        with context.edit() as edit:
            folder = _require_job(edit.config, context.file, self.name).destination
            remove_table(edit.document[_TABLE], self.name)
            if len(edit.config.backup_jobs) == 1 and not edit.document[_TABLE]:
                del edit.document[_TABLE]  # older versions reject even an empty table
            context.explain(f"Its backups in {folder} will not be deleted.")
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
