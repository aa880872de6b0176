"""`pyiscsi-target notify`: send a test notification."""

from pathlib import Path

import click

from ..admin.control import ControlError, ask
from ..config.load import load_config
from .config_file import config_argument
from .output import echo
from .results import add_result, json_result


@click.command()
@config_argument
@json_result
def notify(config: Path) -> None:
    """Send a test notification through the `on_problem` program.

    The running server starts the program, so this also tests the permissions of its service.

    Exit status: 0 on success, 1 if the program failed or the server is not running, 2 if CONFIG has
    errors.
    """
    server = load_config(config).server
    program = [*server.on_problem]
    answer = ask(server.state_dir, "test_message", program=program)
    name, output = program[0].partition(" ")[0], f": {answer['output']}" if answer["output"] else ""
    add_result(exit_status=answer["status"], output=answer["output"])
    if answer["status"]:
        raise ControlError(f"{name} failed with exit status {answer['status']}{output}")
    echo(f"Sent a test notification through {name}{output}")
