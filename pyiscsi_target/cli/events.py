"""`pyiscsi-target events`: show the running server's recent log events."""

import contextlib
import time
from pathlib import Path

import click

from ..admin.control import ask
from ..config.load import load_config
from ..log import JsonFormatter, KeyValueFormatter
from .common.config_file import config_argument
from .common.output import echo

FOLLOW_INTERVAL_S = 0.5


@click.command()
@config_argument
@click.option("--follow", is_flag=True, help="Keep printing new events until Ctrl-C.")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object per line.")
def events(config: Path, follow: bool, as_json: bool) -> None:
    """Show the running server's recent log events.

    Exit status: 0 on success, 1 if the server is not running or stops, 2 if CONFIG has errors.
    """
    directory = load_config(config).server.state_dir
    spell = (JsonFormatter() if as_json else KeyValueFormatter()).spell
    last = 0
    with contextlib.suppress(KeyboardInterrupt):
        while True:
            # Poll, because a connection that stays open could delay the server's shutdown.
            for event in ask(directory, "events", after=last)["events"]:
                last = event.pop("number")
                echo(spell(event))
            if not follow:
                return
            time.sleep(FOLLOW_INTERVAL_S)
