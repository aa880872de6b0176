"""`pyiscsi-target backups`: list, verify and delete backups, and restore single disks."""

import logging
from collections.abc import Sequence
from datetime import datetime
from pathlib import Path

import click

from ..admin.actions.backups import VerifyBackups
from ..admin.actions.context import ActionContext
from ..admin.backup_report import DestinationReport, backup_report
from ..backup.destination import local_directory
from ..config.load import load_config
from ..config.values import format_size
from ..util.errors import ExpectedError
from .actions import add_commands, dry_run_option, make, print_changes
from .config_file import DEFAULT_CONFIG, default_config, names_config
from .group import Group
from .output import echo, echo_json, inform, print_table, progress_bar

# Without a handler, Python would print log events that repeat the commands' own messages.
logging.getLogger("pyiscsi_target").addHandler(logging.NullHandler())


@click.group(cls=Group)
def backups() -> None:
    """List, verify and delete backups, or restore one disk."""


def _config_and_folder(words: Sequence[str]) -> tuple[Path | None, str | None]:
    """Split the arguments. A FOLDER needs no CONFIG, because the server may be lost."""
    if len(words) > 2:
        raise click.UsageError(f"Got unexpected extra argument ({words[2]})")
    if len(words) == 2 or (words and names_config(words[0])):
        return Path(words[0]), next(iter(words[1:]), None)
    return default_config() if DEFAULT_CONFIG.is_file() or not words else None, next(
        iter(words), None
    )


@backups.command("list", short_help="List backups with their disks and sizes.")
@click.argument("words", nargs=-1, metavar="[CONFIG] [FOLDER]", type=click.Path())
@click.option("--json", "as_json", is_flag=True, help="Print JSON.")
def list_backups(words: Sequence[str], as_json: bool) -> None:
    """List the backups in FOLDER, or in every destination that the server of CONFIG has used."""
    config, folder = _config_and_folder(words)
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
            _print_destination(destination)


def _print_destination(destination: DestinationReport) -> None:
    echo(f"{destination['folder']}: {destination['format'] or 'no'} backups")
    rows = [
        (
            backup["name"],
            [f"{disk['name']} ({format_size(disk['size_bytes'])})" for disk in backup["disks"]],
            format_size(backup["written_bytes"]),
            _local_time(backup["verified"]) if backup["verified"] else "never",
            backup["status"],
        )
        for backup in destination["backups"]
    ]
    if rows:
        print_table(("Backup", "Disks", "Written", "Verified", "Status"), rows)
    for backup in destination["backups"]:
        for problem in backup["problems"]:
            echo(f"{backup['name']}: {problem}")
    if destination["unavailable"]:
        echo(destination["unavailable"])
    if destination["running"]:
        echo("A backup or verification is running.")
    elif destination["error"]:
        echo(f"Last result: {destination['error']}")


def _local_time(iso: str) -> str:
    return f"{datetime.fromisoformat(iso).astimezone():%Y-%m-%d %H:%M}"


add_commands(backups)


@backups.command("verify", help=VerifyBackups.__doc__, short_help=VerifyBackups.summary)
@click.argument("words", nargs=-1, metavar="[CONFIG] FOLDER", type=click.Path())
@dry_run_option
def verify(words: Sequence[str], dry_run: bool) -> None:
    """Replaces the generated command, which would require a config."""
    config, folder = _config_and_folder(words)
    if folder is None:
        raise click.UsageError("Missing argument 'FOLDER'.")
    context = ActionContext(config or Path(), None, (), dry_run, inform, progress_bar)
    outcome = make(VerifyBackups, {"folder": folder}).verify(
        context, context.load() if config else None
    )
    print_changes(outcome.changes)
    for line in outcome.lines:
        echo(line)
    if outcome.errors:
        raise ExpectedError("; ".join(outcome.errors))
