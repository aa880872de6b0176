"""`pyiscsi-target schedule`: manage backup jobs."""

from pathlib import Path

import click

from ..admin.actions.inventory import current_status
from ..admin.control.command_line import command_line
from ..admin.control.schema import BackupJobReport
from ..admin.jobs.history import stored_reports
from ..config.backup_jobs import describe_schedule
from ..config.load import load_config
from .actions import add_commands
from .config_file import config_argument
from .group import Group
from .output import echo, echo_json, json_option, local_time, print_table

_TIME_FORMAT = "%Y-%m-%d %H:%M"


@click.group(cls=Group)
def schedule() -> None:
    """Manage backup jobs. A running server applies changes immediately."""


@schedule.command("list", short_help="List backup jobs with their last and next runs.")
@config_argument
@json_option
def list_jobs(config: Path, as_json: bool) -> None:
    """List the backup jobs that the server is running, or those in CONFIG if it is stopped."""
    loaded = load_config(config)
    status = current_status(loaded)
    jobs = stored_reports(loaded) if status is None else status.get("backup_jobs", [])
    pending = sorted(loaded.backup_jobs.keys() - {job["name"] for job in jobs})
    if as_json:
        echo_json({"running": status is not None, "jobs": jobs, "not_loaded": pending})
        return
    if jobs:
        print_table(("Job", "Settings", "Last run", "Next run"), [*map(_row, jobs)])
    elif not pending:
        add = command_line("schedule", "add", str(config), "NAME", "FOLDER")
        echo(f"No backup jobs. To create one, run: {add}")
    for job in jobs:
        if job["error"] is not None:
            echo(f"{job['name']}: {job['error']}")
    for name in pending:
        reload = command_line("reload", str(config))
        echo(f'Backup job "{name}" will not run until the server loads it: {reload}')
    if status is None:
        echo("The server is not running, so no job will run.")


def _row(job: BackupJobReport) -> list[str | list[str]]:
    days = job.get("days", [job["day"]] if job["day"] else [])  # an older server has only `day`
    settings = [
        job["destination"],
        describe_schedule(days, job["time"]),
        f"{job['format'] or 'automatic'}, keep {job['keep'] or 'all'}, verify {job['verify']}",
    ]
    last = [local_time(job["last_run"], _TIME_FORMAT)] if job["last_run"] else ["never"]
    if job["last_run"] or job["error"]:
        last.append("ok" if job["error"] is None else "FAILED")
    upcoming = local_time(job["next_run"], _TIME_FORMAT) if job["next_run"] else "-"
    return [job["name"], settings, last, "running" if job["running"] else upcoming]


add_commands(schedule)
