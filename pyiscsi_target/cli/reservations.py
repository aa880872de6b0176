"""`pyiscsi-target reservations`: show and remove persistent reservations.

Asks the running server, or reads the stored reservations if none runs.
"""

import logging
from pathlib import Path

import click
from rich.console import Console

from .. import log
from ..admin.actions.context import ActionContext
from ..admin.actions.reservations import Free, read_reservations
from ..admin.control import ControlError, NotRunning, ask
from ..admin.schema import ReservationReport
from ..config.load import load_config
from ..config.model import Config
from ..state.store import require_state_dir
from ..util.printable import one_line
from .actions import dry_run_option, make, run_action
from .config_file import config_argument
from .output import json_option, plain, print_table, say, say_json, tell

_QUESTION = """\
The reservations of disk {disk} are lost, so nobody knows which host may write to it.
If you continue, every host that may use the disk can write to it until one of them reserves it.
Two hosts that write at the same time destroy its data: first stop all hosts but one.
Continue without reservations?"""


@click.command()
@config_argument
@click.option(
    "--purge",
    "purged",
    metavar="INITIATOR",
    help="Remove the registrations of an initiator (IQN), or of one of its ports (IQN,i,0xISID),"
    " from all disks. Its running commands are aborted.",
)
@click.option(
    "--clear-lost",
    "lost",
    metavar="DISK|INITIATOR",
    help="Serve a disk again whose stored reservations are damaged. It has no reservations then:"
    " every host that may use the disk can write to it. Or do not report an initiator any more that"
    " may have lost writes.",
)
@click.option("--yes", is_flag=True, help="Do not ask for confirmation of --clear-lost.")
@dry_run_option
@json_option
def reservations(
    config: Path, purged: str | None, lost: str | None, yes: bool, dry_run: bool, as_json: bool
) -> None:
    """Show the registrations and the reservation of each disk in CONFIG.

    Works with or without a running server.

    Exit status: 0 on success, 1 if reservations cannot be read or changed, or there is nothing to
    purge or clear, 2 if CONFIG has errors.
    """
    if purged is not None and lost is not None:
        raise click.UsageError("--purge and --clear-lost cannot be used together")
    if dry_run and purged is None:
        raise click.UsageError("--dry-run is for --purge")
    loaded = load_config(config)
    log.configure("kv", logging.WARNING)  # damaged files are reported in the log
    require_state_dir(loaded.server.state_dir, config.absolute().parent)
    site = ActionContext(config, dry_run=dry_run, tell=tell)
    if purged is not None:
        free = make(Free, {"initiator": purged})
        if as_json and not dry_run:
            found = free.ask(site)["purged"]
            say_json({"purged": found})
            if found:
                return
        run_action(free, site)
    elif lost is not None and lost not in loaded.disks and _was_reported(loaded, lost):
        if as_json:
            say_json({"cleared": lost})
        else:
            say(f"{lost}: is not reported any more")
    elif lost is not None:
        running = _check_lost(loaded, lost)
        if not yes:
            click.confirm(_QUESTION.format(disk=one_line(lost)), abort=True, err=True)
        site.ask(loaded, "clear_lost", disk=lost)
        _print_cleared(lost, running, as_json=as_json)
    else:
        disks, running = read_reservations(loaded)
        if as_json:
            say_json({"running": running, "disks": disks})
        else:
            print_reservations(disks, running, Console())


def _was_reported(config: Config, initiator: str) -> bool:
    """Whether the server has reported lost writes of this initiator. Now it does not any more."""
    try:
        answer = ask(config.server.state_dir, "writes_checked", initiator=initiator)
    except NotRunning:
        return False
    return bool(answer["reported"])


# Clear lost reservations


def _check_lost(config: Config, disk: str) -> bool:
    """Whether a server is running. Raises ControlError if nothing is lost."""
    reports, running = read_reservations(config)
    disks = {report["disk"]: report for report in reports}
    if disk not in disks:
        raise ControlError(f"no disk {disk!r}; the disks are: {', '.join(disks) or 'none'}")
    if not disks[disk]["lost"]:
        raise ControlError(f"the reservations of disk {disk!r} are not lost")
    return running


def _print_cleared(disk: str, running: bool, *, as_json: bool) -> None:
    if as_json:
        say_json({"cleared": disk})
    else:
        served = "is served again" if running else "will be served when the server starts"
        say(f"{disk}: has no reservations now and {served}")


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
            "reservations are lost; commands are refused until an initiator sends REPLACE LOST"
            " RESERVATION or you use --clear-lost"
        )
    if disk["reserved_by"]:
        return f"reserved by {disk['reserved_by']} (RESERVE)"
    if not disk["registrations"]:
        return "no registrations"
    survives = "survives a power loss" if disk["aptpl"] else "does not survive a power loss"
    return f"{disk['type'] or 'not reserved'}, generation {disk['generation']}, {survives}"
