"""`pyiscsi-target fault`: let the running server misbehave on purpose."""

import shlex
from collections.abc import Mapping
from pathlib import Path
from typing import get_args

import click

from ..admin.control import ControlError, Json, ask
from ..admin.handlers.faults import ErrorName
from ..config.load import load_config
from .config_file import config_argument
from .output import json_option, print_table, say, say_json

_for_option = click.option(
    "--for", "duration", metavar="TIME", help="How long: 30s, 5min. Default: until clear."
)


@click.group()
def fault() -> None:
    """Make disks of a running server slow or failing on purpose, to see how hosts live with it.

    Data that hosts have written stays as it is: a command that fails or waits has changed nothing.
    A restart of the server ends all faults.
    """


@fault.command()
@config_argument
@click.option("--latency", metavar="TIME", help="Commands take this much longer: 200ms, 1.5s.")
@click.option("--stall", is_flag=True, help="Commands wait until the fault ends.")
@click.option("--error", type=click.Choice(get_args(ErrorName)), help="Commands fail like this.")
@click.option("--disk", metavar="NAME", help="Only on this disk.")
@click.option("--initiator", metavar="IQN", help="Only commands of this initiator.")
@click.option("--command", metavar="NAME", help="Only this command: read, write, 'write same'.")
@click.option("--lba", metavar="FIRST[-LAST]", help="Only commands that use one of these blocks.")
@click.option("--every", type=click.IntRange(1), metavar="N", help="Only every Nth command.")
@_for_option
def add(config: Path, **options: object) -> None:
    """Begin a fault on the disks of the server of CONFIG.

    It concerns the commands that need the medium. Nodes can still change reservations, unless you
    give `--command 'persistent reserve out'`. `medium` and `full` (no space is left) only concern
    commands that read or write blocks.
    """
    _begin(config, options)


@fault.command()
@config_argument
@click.option("--initiator", metavar="IQN", required=True, help="The node's name.")
@_for_option
def freeze(config: Path, **options: object) -> None:
    """Let a node be as if it had lost its power, or as if its cable were cut.

    The server does not hear it and does not answer it, also when it logs in again. Reservations
    stay.
    """
    _begin(config, {"freeze": True, **options})


def _ask(config: Path, request: str, **arguments: object) -> Json:
    return ask(load_config(config).server.state_dir, request, **arguments)


def _begin(config: Path, options: Mapping[str, object]) -> None:
    given = {name: value for name, value in options.items() if value}
    number = _ask(config, "add_fault", options=given)["fault"]
    command = shlex.join(["pyiscsi-target", "fault", "clear", str(config), str(number)])
    say(f"fault {number} has begun; to end it: {command}")


@fault.command("list")
@config_argument
@json_option
def list_faults(config: Path, as_json: bool) -> None:
    """List the faults, and how many commands they have hit."""
    faults = _ask(config, "status")["faults"]
    if as_json:
        say_json(faults)
    elif faults:
        rows = [(str(one["fault"]), describe(one), str(one["commands"])) for one in faults]
        print_table(("Fault", "What", "Commands hit"), rows)
    else:
        say("there are no faults on purpose")


@fault.command()
@config_argument
@click.argument("number", metavar="[FAULT]", type=int, required=False)
def clear(config: Path, number: int | None) -> None:
    """End the fault with this number, or all."""
    cleared = _ask(config, "clear_faults", fault=number)["cleared"]
    if number is not None and not cleared:
        raise ControlError(f"there is no fault {number}")
    say(f"ended: {', '.join(map(str, cleared)) or 'none'}")


@fault.command()
@config_argument
@click.option("--initiator", metavar="IQN", help="Only those of this initiator.")
def drop(config: Path, initiator: str | None) -> None:
    """Close connections, as if the network had failed. Initiators can come back at once."""
    dropped = _ask(config, "drop", initiator=initiator)["dropped"]
    say(f"sessions dropped: {dropped}")


@fault.command()
@config_argument
@click.option("--initiator", metavar="IQN", help="Only those of this initiator.")
def corrupt(config: Path, initiator: str | None) -> None:
    """Send a wrong digest with the next data on each connection, as if the network had changed it.

    This needs initiators that use data digests.
    """
    answer = _ask(config, "corrupt", initiator=initiator)
    say(f"connections with a wrong data digest: {answer['corrupted']}")


def describe(fault: Json) -> str:
    """The options of a fault, as they were given."""
    options = {key: value for key, value in fault.items() if key not in ("fault", "commands")}
    return " ".join(
        f"{'for' if key == 'duration' else key}{'' if value is True else f'={value}'}"
        for key, value in options.items()
    )
