"""`pyiscsi-target backups`: list, verify and delete backups, and recover disks or a server."""

import logging
import os
from functools import partial
from pathlib import Path

import click

from ..admin.actions.backups.backups import VerifyBackups
from ..admin.actions.context import ActionContext
from ..admin.control.command_line import command_line
from ..admin.jobs.backup_report import DestinationReport, backup_report
from ..backup.catalog import RESPONSE_S
from ..backup.destination import local_directory
from ..config.load import load_config
from ..config.values import format_size
from ..privileges.channel import has_root_parent
from ..util.deadlines import run_unless_stalled
from ..util.errors import ExpectedError
from ..util.long_lists import join_abbreviated
from ..windows.errors import is_denial
from .common.actions import dry_run_option, make, print_outcome
from .common.config_file import default_config, optional_config, optional_config_argument
from .common.group import Group
from .common.output import echo, echo_json, inform, local_time, print_table, progress_bar
from .common.results import add_result, json_result

# Without a handler, Python would print log events that repeat the commands' own messages.
logging.getLogger("pyiscsi_target").addHandler(logging.NullHandler())

_ACTIONS = {
    "restore": "admin.actions.restore.command:RestoreDisk",
    "restore-server": "admin.actions.restore.recovery.lost_server:RestoreServer",
    "restore-identity": "admin.actions.restore.identity:RestoreIdentity",
    "delete": "admin.actions.backups.backups:DeleteBackup",
    "accept": "admin.actions.backups.backups:AcceptDestination",
    "forget": "admin.actions.backups.backups:ForgetDestination",
}
_TIME_FORMAT = "%Y-%m-%d %H:%M %Z"


@click.group(cls=Group, on_demand=_ACTIONS)
def backups() -> None:
    """Recover a lost server or a disk, and list, verify and delete backups."""


@backups.command("list", short_help="List backups with their disks and sizes.")
@optional_config_argument
@click.argument("folder", type=click.Path(), required=False)
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def list_backups(config: Path | None, folder: str | None, as_json: bool) -> None:
    """List the backups in FOLDER, or in every destination that the server of CONFIG has used."""
    config = config or (optional_config() if folder else default_config())
    directory = None if folder is None else local_directory(folder)
    report = backup_report(load_config(config) if config else None, directory)
    if directory is not None and (unavailable := report["destinations"][0]["unavailable"]):
        raise ExpectedError(unavailable)
    if as_json:
        echo_json(report)
    elif not report["destinations"]:
        echo("This server has no backups yet.")
    else:
        for destination in report["destinations"]:
            _print_destination(destination, is_named=directory is not None)


def _print_destination(destination: DestinationReport, *, is_named: bool) -> None:
    folder = destination["folder"]
    error = None
    if destination["unavailable"]:
        listing = {Path(folder): partial(_listing_error, folder)}
        error = run_unless_stalled(listing, RESPONSE_S).get(Path(folder), TimeoutError())
    if destination["format"]:
        echo(f"{folder}: {destination['format']} backups")
    elif destination["backups"] or (error and not isinstance(error, FileNotFoundError)):
        echo(f"{folder}: the backups cannot be read")
    elif destination["last_success"]:
        last = local_time(destination["last_success"], _TIME_FORMAT)
        echo(f"{folder}: no backups are available; the last one was made on {last}")
    else:
        echo(f"{folder}: no backups")
    statuses = [backup["status"] for backup in destination["backups"]]
    is_denied = is_denial(error) or "unreadable" in statuses
    if is_denied and has_root_parent() and not is_named:
        command = command_line("backups", "list", folder)
        echo(f"Root reads only a directory that you specify: sudo {command}")
    rows = [
        (
            backup["name"],
            local_time(backup["time"], _TIME_FORMAT) if backup["disks"] else "-",
            [f"{disk['name']} ({format_size(disk['size_bytes'])})" for disk in backup["disks"]],
            format_size(backup["written_bytes"]),
            local_time(backup["verified"], _TIME_FORMAT) if backup["verified"] else "never",
            backup["status"],
        )
        for backup in destination["backups"]
    ]
    if rows:
        print_table(("Backup", "Created", "Disks", "Written", "Verified", "Status"), rows)
    for backup in destination["backups"]:
        for problem in backup["problems"]:
            echo(f"{backup['name']}: {problem}")
    if destination["recovery_advice"]:
        echo(destination["recovery_advice"])
    else:
        for kept in (*destination["kept"], *destination["spared"]):
            names = join_abbreviated(kept["backups"], limit=1)
            echo(f"{names}: {kept['reason']} {kept['remedy']}")
    if destination["unavailable"]:
        echo(destination["unavailable"])
    if destination["running"]:
        echo("A backup or verification is running.")
    elif destination["error"]:
        echo(f"Last result: {destination['error']}")


def _listing_error(folder: str) -> OSError | None:
    try:
        os.listdir(folder)
    except OSError as error:
        return error
    return None


@backups.command("verify", help=VerifyBackups.__doc__, short_help=VerifyBackups.summary)
@optional_config_argument
@click.argument("folder", type=click.Path())
@dry_run_option
@json_result
def verify(config: Path | None, folder: str, dry_run: bool) -> None:
    """Verify the backups in `folder`.

    This command is not generated from its action, because it must also work without a config, as
    after the server was lost.
    """
    config = config or optional_config()
    add_result(config=config)
    context = ActionContext(config or Path(), None, (), dry_run, inform, progress_bar)
    action = make(VerifyBackups, {"folder": folder})
    print_outcome(action.verify(context, context.load() if config else None), dry_run=dry_run)
