"""`pyiscsi-target move`: fail over to the standby gateway."""

import time
from pathlib import Path

import click

from ..admin.control import ControlError, Json, ask
from ..config.load import load_config
from .common.config_file import config_argument
from .common.output import echo
from .common.results import add_result, json_result

INTERVAL_S = 0.2
TIMEOUT_S = 60.0


@click.command()
@config_argument
@click.option(
    "--force",
    is_flag=True,
    help="Move the disks even if the two configs differ so that a LUN could map to a different"
    " disk. This also lets such a standby take over from a gateway that is not responding.",
)
@json_result
def move(config: Path, force: bool) -> None:
    """Move the disks of CONFIG to the standby gateway.

    Run this on either gateway. Initiators reconnect to the other gateway within seconds, and no
    writes are lost.

    Exit status: 0 if the disks were moved, 1 if they could not be moved, 2 if CONFIG is invalid.
    """
    directory = load_config(config).server.state_dir
    to = ask(directory, "move", force=force)["to"]
    ends_s = time.monotonic() + TIMEOUT_S
    while not _is_active(to, directory):
        if time.monotonic() > ends_s:
            raise ControlError(f'gateway "{to}" is not active yet; check the logs of both gateways')
        time.sleep(INTERVAL_S)
    add_result(gateway=to)
    echo(f'{config}: gateway "{to}" is active')


def _is_active(name: str, directory: Path) -> bool:
    try:
        report: Json = ask(directory, "status")
    except ControlError:  # this gateway is restarting
        return False
    return any(
        gateway["name"] == name and gateway["state"] == "active" for gateway in report["gateways"]
    )
