"""Parameters of the commands that log in to a target: its URL, CHAP credentials and timeout."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from ...client import Credentials, TargetUrl, parse_url, read_chap_file

chap_file_option = click.option(
    "--chap-file",
    type=click.Path(path_type=Path, dir_okay=False),
    help="TOML file with the CHAP name and secret, readable only by its owner.",
)


def timeout_option(default_s: float) -> Callable[[Any], Any]:
    return click.option(
        "--timeout",
        "timeout_s",
        type=click.FloatRange(0.1, 600),
        default=default_s,
        show_default=True,
        metavar="SECONDS",
        help="Timeout for each SCSI command.",
    )


def target_url(ctx: click.Context, param: click.Parameter, value: str) -> TargetUrl:
    """Parse a URL argument, as its click callback. Raises BadParameter."""
    try:
        return parse_url(value)
    except ValueError as error:
        raise click.BadParameter(str(error)) from None


def credentials_of(chap_file: Path | None) -> Credentials | None:
    """Read the --chap-file, if one was given. Raises UsageError."""
    try:
        return None if chap_file is None else read_chap_file(chap_file)
    except ValueError as error:
        raise click.UsageError(str(error)) from None
