"""`pyiscsi-target reservations`: show and remove persistent reservations.

Queries the running server, or reads the stored reservations if there is none.
"""

import logging
from pathlib import Path

import click
from rich.console import Console

from .. import log
from ..admin.actions.configs import full_initiator_name, listed
from ..admin.actions.context import ActionContext
from ..admin.actions.disks.reservations import PurgeRegistrations, read_reservations
from ..admin.actions.inventory import current_status
from ..admin.control import ControlError, NotRunning, ask
from ..admin.control.schema import ReservationReport
from ..config.load import load_config
from ..config.model import Config
from ..state.store import require_state_dir
from ..util.printable import one_line
from . import completion
from .actions import dry_run_option, make, run_action
from .config_file import config_argument
from .options import INITIATOR_NAME
from .output import echo, echo_json, inform, json_option, plain, print_table
from .results import result_as_json

_QUESTION = """\
The reservations of disk "{disk}" are lost, so it is not known which initiator owns it.
If you continue, every allowed initiator can write to the disk until one of them reserves it.
Concurrent writes can corrupt its data, so stop all initiators but one first.
Continue without reservations?"""


@click.command()
@config_argument
@click.option(
    "--purge",
    "purged",
    type=INITIATOR_NAME,
    help="Remove the registrations of an initiator (full or short name), or of one of its ports"
    " (IQN,i,0xISID), from all disks, and abort its running commands.",
)
@click.option(
    "--clear-lost",
    "lost",
    metavar="DISK|INITIATOR",
    shell_complete=completion.disks,
    help="For a DISK whose stored reservations are damaged, serve it without reservations, so that"
    " every allowed initiator can write to it. For an INITIATOR, clear its lost-writes alert.",
)
@click.option("--yes", is_flag=True, help="Do not ask for confirmation with --clear-lost.")
@dry_run_option
@json_option
def reservations(
    config: Path, purged: str | None, lost: str | None, yes: bool, dry_run: bool, as_json: bool
) -> None:
    """Show the registrations and the reservation of each disk in CONFIG.

    Works with or without a running server.

    Exit status: 0 on success, 1 if reservations cannot be read or changed, or there is nothing to
    purge or clear, 2 if CONFIG is invalid.
    """
    if purged is not None and lost is not None:
        raise click.UsageError("--purge and --clear-lost cannot be used together")
    if dry_run and purged is None:
        raise click.UsageError("--dry-run can only be used with --purge")
    loaded = load_config(config)
    log.configure("kv", logging.WARNING)  # damaged files are reported in the log
    require_state_dir(loaded.server.state_dir, config.absolute().parent)
    context = ActionContext(config, dry_run=dry_run, inform=inform)
    if purged is not None:
        purge = make(PurgeRegistrations, {"initiator": purged})
        if as_json and not dry_run:
            found = purge.ask(context)["purged"]
            echo_json({"purged": found})
            if found:
                return
        with result_as_json(as_json and dry_run, config, dry_run=dry_run):
            run_action(purge, context)
    elif lost and lost not in loaded.disks and (initiator := _clear_lost_writes(loaded, lost)):
        if as_json:
            echo_json({"cleared": initiator})
        else:
            echo(f"Cleared the lost-writes alert for {initiator}.")
    elif lost is not None:
        running = _check_lost(loaded, lost)
        if not yes:
            click.confirm(_QUESTION.format(disk=one_line(lost)), abort=True, err=True)
        context.ask(loaded, "clear_lost", disk=lost)
        _print_cleared(lost, running, as_json=as_json)
    else:
        disks, running = read_reservations(loaded)
        if as_json:
            echo_json({"running": running, "disks": disks})
        else:
            print_reservations(disks, running, Console())


def _clear_lost_writes(config: Config, text: str) -> str | None:
    """Clear an initiator's lost-writes alert. Return its full name, or None if it had no alert."""
    status = current_status(config)
    problems = status.get("summary", ()) if status else ()
    names = {str(one["initiator"]) for one in problems if one["kind"] == "writes_lost"}
    initiator = full_initiator_name(text, names, config)
    try:
        answer = ask(config.server.state_dir, "writes_checked", initiator=initiator)
    except NotRunning:
        return None
    return initiator if answer["reported"] else None


# Clear lost reservations


def _check_lost(config: Config, disk: str) -> bool:
    """Raise ControlError unless the disk's reservations are lost. Return whether a server runs."""
    reports, running = read_reservations(config)
    disks = {report["disk"]: report for report in reports}
    if disk not in disks:
        raise ControlError(f'there is no disk "{disk}"; the config has: {listed(disks)}')
    if not disks[disk]["lost"]:
        raise ControlError(f'the reservations of disk "{disk}" are not lost')
    return running


def _print_cleared(disk: str, running: bool, *, as_json: bool) -> None:
    if as_json:
        echo_json({"cleared": disk})
    else:
        served = "is available again" if running else "will be available when the server starts"
        echo(f'Cleared the reservations of disk "{disk}". It {served}.')


# Print

_SESSION = {None: "unknown", True: "open", False: "none"}


def print_reservations(disks: list[ReservationReport], running: bool, console: Console) -> None:
    for disk in disks:
        console.print(plain(f"{disk['disk']}: {_summary(disk)}"), soft_wrap=True)
        rows = [
            (
                entry["initiator_port"],
                str(entry["target_port"]),
                entry["key"],
                "yes" if entry["holder"] else "",
                _SESSION[entry["connected"]],
            )
            for entry in disk["registrations"]
        ]
        if rows:
            titles = ("Initiator port", "Target port", "Key", "Holder", "Session")
            print_table(titles, rows, console)
    if not running:
        console.print("The server is not running; these are the stored reservations.")


def _summary(disk: ReservationReport) -> str:
    if disk["lost"]:
        return (
            "reservations are lost; commands are rejected until an initiator sends REPLACE LOST"
            " RESERVATION or you use --clear-lost"
        )
    if disk["reserved_by"]:
        return f"reserved by {disk['reserved_by']} (RESERVE)"
    if not disk["registrations"]:
        return "no registrations"
    survives = "survives a power loss" if disk["aptpl"] else "does not survive a power loss"
    return f"{disk['type'] or 'not reserved'}, generation {disk['generation']}, {survives}"
