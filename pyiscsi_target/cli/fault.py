"""`pyiscsi-target fault`: inject faults into the running server."""

from functools import partial
from pathlib import Path
from typing import get_args

import click

from ..admin.control import ControlError, Json, ask
from ..admin.control.command_line import command_line
from ..admin.handlers.faults import ErrorName, options_to_send
from ..config.load import load_config
from ..util.errors import ErrorKind
from .common import completion
from .common.config_file import config_argument
from .common.group import Group
from .common.options import INITIATOR_NAME
from .common.output import echo, echo_json, json_option, print_table
from .common.results import add_result, json_result
from .status import describe_fault

_for_option = click.option(
    "--for",
    "duration",
    metavar="TIME",
    help="Duration, such as 30s or 5min.  [default: until cleared]",
)
_initiator_option = click.option(
    "--initiator", type=INITIATOR_NAME, metavar="NAME", help="Affect only this initiator."
)


@click.group(cls=Group)
def fault() -> None:
    """Inject latency and errors into a running server, to test how initiators handle them.

    Stored data is never damaged: a command that fails or stalls does not modify the disk.
    Restarting the server clears all faults.
    """


@fault.command()
@config_argument
@click.option("--latency", metavar="TIME", help="Delay commands, for example by 200ms or 1.5s.")
@click.option("--stall", is_flag=True, help="Stall commands until the fault is cleared.")
@click.option(
    "--error", type=click.Choice(get_args(ErrorName)), help="Fail commands with this error."
)
@click.option(
    "--disk", metavar="NAME", shell_complete=completion.disks, help="Affect only this disk."
)
@_initiator_option
@click.option(
    "--command", metavar="NAME", help="Affect only this command, such as read or 'write same'."
)
@click.option(
    "--lba", metavar="FIRST[-LAST]", help="Affect only commands that access these blocks."
)
@click.option("--every", type=click.IntRange(1), metavar="N", help="Affect only every Nth command.")
@click.option("--times", type=click.IntRange(1), metavar="N", help="End after N affected commands.")
@_for_option
@json_result
def add(config: Path, **options: object) -> None:
    """Inject a fault into the server's disks.

    The fault affects commands that access the medium. Initiators can still change reservations,
    unless you specify `--command 'persistent reserve out'`. The error `medium` affects only reads
    and writes, and `full` (out of space) only writes.
    """
    _inject(config, options)


@fault.command()
@config_argument
@click.option(
    "--initiator", type=INITIATOR_NAME, metavar="NAME", required=True, help="The initiator's name."
)
@_for_option
@json_result
def freeze(config: Path, **options: object) -> None:
    """Simulate a node that has lost power or its network link.

    The server ignores all traffic from the initiator, including new logins. Its reservations
    remain.
    """
    _inject(config, {"freeze": True, **options})


def _ask(config: Path, request: str, **arguments: object) -> Json:
    return ask(load_config(config).server.state_dir, request, **arguments)


def _to_send(config: Path, options: Json) -> Json:
    ask_server = partial(_ask, config)
    return options_to_send(options, ask_server, lambda text: echo(f"warning: {text}", err=True))


def _inject(config: Path, options: Json) -> None:
    number = _ask(config, "add_fault", options=_to_send(config, options))["fault"]
    add_result(fault=number)
    command = command_line("fault", "clear", str(config), str(number))
    echo(f"Injected fault {number}. To clear it, run: {command}")


@fault.command("list")
@config_argument
@json_option
def list_faults(config: Path, as_json: bool) -> None:
    """List the active faults, and how many commands each has affected."""
    faults = _ask(config, "status")["faults"]
    if as_json:
        echo_json(faults)
    elif faults:
        rows = [
            (
                str(active_fault["fault"]),
                describe_fault(active_fault),
                str(active_fault["commands"]),
            )
            for active_fault in faults
        ]
        print_table(("Fault", "Options", "Commands affected"), rows)
    else:
        echo("There are no injected faults.")


@fault.command()
@config_argument
@click.argument("number", metavar="[FAULT]", type=int, required=False)
@json_result
def clear(config: Path, number: int | None) -> None:
    """Clear the fault with the number FAULT, or all faults."""
    cleared = _ask(config, "clear_faults", fault=number)["cleared"]
    if number is not None and not cleared:
        raise ControlError(f"there is no fault {number}").of_kind(ErrorKind.NOT_FOUND)
    add_result(cleared=cleared)
    echo(f"Cleared faults: {', '.join(map(str, cleared)) or 'none'}")


@fault.command()
@config_argument
@_initiator_option
@json_result
def drop(config: Path, **options: object) -> None:
    """Drop connections to simulate a network failure. Initiators can reconnect immediately."""
    dropped = _ask(config, "drop", **_to_send(config, options))["dropped"]
    add_result(dropped=dropped)
    echo(f"Sessions dropped: {dropped}")


@fault.command()
@config_argument
@_initiator_option
@json_result
def corrupt(config: Path, **options: object) -> None:
    """Simulate network corruption by sending one bad data digest on each connection.

    The result counts the connections that use data digests. Each gets the bad digest with its next
    data, so an idle one has not received it yet.
    """
    answer = _ask(config, "corrupt", **_to_send(config, options))
    add_result(corrupted=answer["corrupted"])
    echo(f"Connections that will receive a bad data digest: {answer['corrupted']}")
