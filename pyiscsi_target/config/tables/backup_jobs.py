"""The [backup_jobs] and [snapshot_jobs] tables: what the server saves, and when."""

import datetime
import os
import re
from collections.abc import Mapping, Sequence
from typing import Annotated, Literal, Self, get_args

from pydantic import BeforeValidator, Field, model_validator

from .fields import Destination, TargetName
from .section import Section

DEFAULT_TIME = "03:00"
# The number of snapshots that a job keeps of each disk. An image chain has at most 64 files.
DEFAULT_SNAPSHOTS, MAX_SNAPSHOTS = 7, 48

Weekday = Literal["monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday"]
VerifyInterval = Literal["always", "weekly", "monthly", "never"]
WEEKDAYS: tuple[Weekday, ...] = get_args(Weekday)


def parse_time_of_day(value: object) -> str:
    """Return a time of day, such as `22:30` or `2am`, as HH:MM. Raises ValueError."""
    if isinstance(value, datetime.time):  # TOML parses an unquoted 03:00:00 as a time
        value = value.isoformat()
    text = value.lower() if isinstance(value, str) else ""
    if found := re.fullmatch(r"([01]?[0-9]|2[0-3]):([0-5][0-9])(:00)?", text):
        return f"{found[1]:0>2}:{found[2]}"
    if found := re.fullmatch(r"(0?[1-9]|1[0-2])(?::([0-5][0-9]))? ?([ap])m", text):
        hour = int(found[1]) % 12
        if found[3] == "p":
            hour += 12
        return f"{hour:02}:{found[2] or '00'}"
    raise ValueError("is not a time of day, such as '03:00', '22:30' or '2am'")


def parse_days(value: object) -> tuple[Weekday, ...] | Weekday | None:
    """Return one day, or several days in the order of the week. Raises ValueError."""
    if value is None:
        return None
    words = value if isinstance(value, list | tuple) else [value]
    given = {str(word).lower() for word in words}
    days = tuple(day for day in WEEKDAYS if day in given)
    if not days or len(days) < len(given):
        raise ValueError("must be a day of the week, such as 'monday', or a list of days")
    return days[0] if len(days) == 1 else days


class BackupJobConfig(Section):
    """[backup_jobs.NAME]: a backup that the server makes every day, or on some days."""

    destination: Destination = Field(
        examples=["/srv/backups"],
        description="The directory for the backups. Each job needs a different one.",
    )
    time: Annotated[str, BeforeValidator(parse_time_of_day)] = Field(
        default=DEFAULT_TIME, description="The time of day, in the server's time zone."
    )
    day: Annotated[tuple[Weekday, ...] | Weekday | None, BeforeValidator(parse_days)] = Field(
        default=None,
        description="The day of the week on which the job runs, or a list of days. Default: every"
        " day.",
    )
    format: Literal["raw", "vhdx"] | None = Field(
        default=None,
        description="The image format. Default: `vhdx`, unless raw images are incremental in the"
        " destination (with reflinks) and its newest backup is not a VHDX backup.",
    )
    keep: int | None = Field(
        default=None,
        ge=1,
        description="The number of good copies to keep of each disk. Older backups in the"
        " destination are deleted. Default: nothing is deleted.",
    )
    verify: VerifyInterval = Field(
        default="weekly",
        description="How often the job also verifies all backups in the destination.",
    )

    @property
    def days(self) -> tuple[Weekday, ...]:
        """The days on which the job runs. Empty if it runs every day."""
        return (self.day,) if isinstance(self.day, str) else self.day or ()

    @property
    def schedule(self) -> str:
        return describe_schedule(self.days, self.time)


def parse_interval(value: object) -> int:
    """Parse the hours between a job's runs, which must divide a day evenly. Raises ValueError."""
    if not (str(value).isdecimal() and int(str(value)) in (1, 2, 3, 4, 6, 8, 12, 24)):
        raise ValueError("must be 1, 2, 3, 4, 6, 8, 12 or 24 hours")
    return int(str(value))


class SnapshotJobConfig(Section):
    """[snapshot_jobs.NAME]: a snapshot that the server takes every day, or every few hours."""

    disks: tuple[str, ...] = Field(
        default=(), description="The disks, which are captured at the same point in time."
    )
    target: TargetName | None = Field(
        default=None,
        examples=["iqn.2026-11.lab.example:sql"],
        description="Instead of `disks`: all disks that this target has at the time of a run,"
        " except read-only disks and those that keep no data.",
    )
    time: Annotated[str, BeforeValidator(parse_time_of_day)] = Field(
        default=DEFAULT_TIME,
        description="The time of one of the day's runs, in the server's time zone.",
    )
    every_hours: Annotated[int, BeforeValidator(parse_interval)] = Field(
        default=24, description="The hours between runs: 1, 2, 3, 4, 6, 8, 12 or 24."
    )
    keep: int = Field(
        default=DEFAULT_SNAPSHOTS,
        ge=1,
        le=MAX_SNAPSHOTS,
        description="The number of its snapshots that the job keeps of each disk.",
    )

    @model_validator(mode="after")
    def _disks_or_target(self) -> Self:
        if bool(self.disks) == (self.target is not None):
            raise ValueError("needs either `disks` or `target`, but not both")
        return self

    @property
    def schedule(self) -> str:
        if self.every_hours == 24:
            return describe_schedule((), self.time)
        every = "hour" if self.every_hours == 1 else f"{self.every_hours} hours"
        return f"every {every} from {self.time}"


JobConfig = BackupJobConfig | SnapshotJobConfig


def job_kind(job: JobConfig | None) -> str:
    """Return the job's kind, as messages name it."""
    return "snapshot job" if isinstance(job, SnapshotJobConfig) else "backup job"


def describe_schedule(days: Sequence[str], time: str) -> str:
    """Return when a job runs, as in "daily at 03:00" or "on Sundays at 03:00"."""
    if not days:
        return f"daily at {time}"
    *others, last = (f"{day.capitalize()}s" for day in days)
    return f"on {', '.join(others)}{' and ' if others else ''}{last} at {time}"


def require_distinct_destinations(jobs: Mapping[str, BackupJobConfig]) -> None:
    """Raise ValueError if jobs share a destination, where one would expire the other's backups."""
    owners: dict[str, str] = {}
    for name, job in jobs.items():
        first = owners.setdefault(os.path.normcase(job.destination), name)
        if first != name:
            raise ValueError(
                f'has two jobs, "{first}" and "{name}", with the destination {job.destination};'
                " give each job a different directory"
            )
