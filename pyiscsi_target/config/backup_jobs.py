"""The [backup_jobs] tables: which backups the server makes, and when."""

import datetime
import os
import re
from collections.abc import Mapping
from typing import Annotated, Literal

from pydantic import BeforeValidator, Field

from .fields import Destination
from .section import Section

DEFAULT_TIME = "03:00"

Weekday = Literal["monday", "tuesday", "wednesday", "thursday", "friday", "saturday", "sunday"]
VerifyInterval = Literal["always", "weekly", "monthly", "never"]


def parse_time_of_day(value: object) -> str:
    """Return a time of day as HH:MM. Raises ValueError."""
    if isinstance(value, datetime.time):  # TOML's unquoted 03:00:00
        value = value.isoformat()
    found = isinstance(value, str) and re.fullmatch(
        r"([01]?[0-9]|2[0-3]):([0-5][0-9])(:00)?", value
    )
    if not found:
        raise ValueError("is not a time of day; use the 24-hour clock, as in '03:00' or '22:30'")
    return f"{found[1]:0>2}:{found[2]}"


class BackupJobConfig(Section):
    """[backup_jobs.NAME]: a backup that the server makes every day or every week."""

    destination: Destination = Field(
        examples=["/srv/backups"],
        description="The directory for the backups. Each job needs a different one.",
    )
    time: Annotated[str, BeforeValidator(parse_time_of_day)] = Field(
        default=DEFAULT_TIME, description="The time of day, in the server's time zone."
    )
    day: Weekday | None = Field(
        default=None, description="The day of a weekly job. Default: every day."
    )
    format: Literal["raw", "vhdx"] | None = Field(
        default=None,
        description="The image format. Default: `vhdx`, unless raw images are incremental in the"
        " destination (XFS and btrfs) and its newest backup is not a VHDX backup.",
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
    def schedule(self) -> str:
        return describe_schedule(self.day, self.time)


def describe_schedule(day: str | None, time: str) -> str:
    """Return when a job runs, as in "daily at 03:00" or "on Sundays at 03:00"."""
    return f"on {day.capitalize()}s at {time}" if day else f"daily at {time}"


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
