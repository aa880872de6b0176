"""Parameters of the commands that log in to a target: its URL, CHAP credentials and timeout."""

import math
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from ...client import Credentials, TargetUrl, parse_url, read_chap_file
from ...storage.file_names import is_text
from . import completion
from .config_file import ConfigPath, default_config, given_config, names_config

TARGET_NEEDS_CONFIG = "--target can only be used with CONFIG; a URL contains the target"

lun_option = click.option(
    "--lun", type=click.IntRange(0, 16383), help="LUN of the disk.  [default: the first disk]"
)
chap_file_option = click.option(
    "--chap-file",
    type=click.Path(path_type=Path, dir_okay=False),
    help="TOML file with the CHAP name and secret, readable only by its owner.",
)


class Seconds(click.FloatRange):
    """A duration within a range. click's own range accepts "nan", and prints exponents."""

    min: float
    max: float

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        seconds = click.FLOAT.convert(value, param, ctx)
        if math.isnan(seconds):
            self.fail(f"{value!r} is not a number.", param, ctx)
        if not self.min <= seconds <= self.max:
            self.fail(f"{value} is not in the range {self.min}<=x<={self.max}.", param, ctx)
        return seconds


def target_option(verb: str) -> Callable[[Any], Any]:
    return click.option(
        "--target",
        shell_complete=completion.targets,
        help=f"With CONFIG: the target to {verb}, if there are several.",
    )


def timeout_option(default_s: float) -> Callable[[Any], Any]:
    return click.option(
        "--timeout",
        "timeout_s",
        type=Seconds(0.1, 600),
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


def url_or_config(
    context: click.Context, param: click.Parameter, value: str | None
) -> TargetUrl | Path | None:
    """Parse an optional CONFIG or URL argument, as its click callback. Raises UsageError."""
    if context.resilient_parsing:
        return None
    if value is None:
        return given_config(context, None) or default_config(context)
    if "://" not in value and names_config(value):
        return given_config(context, ConfigPath().convert(value, param, context))
    if given_config(context, None) is not None:
        raise click.UsageError("URL and --config cannot be used together", context)
    return target_url(context, param, value)


def with_lun(url: TargetUrl, lun: int | None) -> TargetUrl:
    """Add --lun to a URL. Raises UsageError if they disagree."""
    if lun is None:
        return url
    if url.lun not in (None, lun):
        raise click.UsageError(f"the URL has LUN {url.lun}, but --lun is {lun}")
    return TargetUrl(url.portal, url.target, lun)


def require_text(*names: str | TargetUrl) -> None:
    """Raise UsageError if a name cannot be sent in a login."""
    for text in map(str, names):
        if not is_text(text):
            raise click.UsageError(f"{text!r} is not UTF-8 text; type the name again")


def credentials_of(chap_file: Path | None) -> Credentials | None:
    """Read the --chap-file, if one was given. Raises UsageError."""
    try:
        return None if chap_file is None else read_chap_file(chap_file)
    except ValueError as error:
        raise click.UsageError(str(error)) from None
