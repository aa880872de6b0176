"""The CONFIG argument and the --config option, which default to config.toml."""

import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import click

from ..admin.config_detection import CONFIG_SUFFIXES, configs_with, is_config
from ..config.iscsi_names import PREFIXES
from ..config.load import ConfigError, load_config
from .output import echo

DEFAULT_CONFIG = Path("config.toml")
_NO_DEFAULT = f"There is no {DEFAULT_CONFIG} in the current directory."


class ConfigPath(click.Path):
    """The path of a config. If it is a disk image instead, the error names that disk's config."""

    def __init__(self) -> None:
        super().__init__(path_type=Path)

    def convert(
        self, value: Any, param: click.Parameter | None, context: click.Context | None
    ) -> Path:
        path = Path(os.fsdecode(super().convert(value, param, context)))
        if path.name[:4].lower() in PREFIXES and not path.exists():
            self.fail(f"{path} is an iSCSI name; specify the config before it", param, context)
        if context and _may_mean_target(context.command, str(path)):
            self.fail(f"{path} does not exist; to select a target, use --target", param, context)
        if path.is_file() and path.stat().st_size and not is_config(path):
            names = " or ".join(str(config) for config, _ in configs_with([path]))
            hint = f"; its config is {names}" if names else ""
            self.fail(f"{path} is a disk, not a config{hint}", param, context)
        return path


def names_config(word: str) -> bool:
    """Return whether a command's first argument is meant as CONFIG."""
    is_file = os.path.lexists(word) and not os.path.isdir(word)  # including pipes
    return is_file or word.lower().endswith(CONFIG_SUFFIXES)


def _may_mean_target(command: click.Command, word: str) -> bool:
    """Return whether the only argument of a command with --target is probably a target's name."""
    return (
        any("--target" in one.opts for one in command.params)
        and sum(isinstance(one, click.Argument) for one in command.params) == 1
        and not names_config(word)
        and DEFAULT_CONFIG.is_file()
    )


def default_config(context: click.Context | None = None) -> Path:
    """Return config.toml, and report that it is being used. Raises UsageError if it is missing."""
    if not DEFAULT_CONFIG.is_file():
        raise click.UsageError(f"Missing argument 'CONFIG'. {_NO_DEFAULT}", context)
    echo(f"Using {DEFAULT_CONFIG} in the current directory.", err=True)
    return DEFAULT_CONFIG


class _ConfigArgument(click.Argument):
    """An optional first argument. click itself can only omit arguments from the end."""

    def add_to_parser(self, parser: Any, ctx: click.Context) -> None:
        super().add_to_parser(parser, ctx)
        parse = parser.parse_args

        def parse_optional(args: list[str]) -> Any:
            as_given = values, _, _ = parse(list(args))
            first = values.get(self.name)
            if not isinstance(first, str) or names_config(first):
                return as_given
            shifted = shifted_values, surplus, _ = parse([str(DEFAULT_CONFIG), *args])
            if surplus or (not DEFAULT_CONFIG.is_file() and _is_complete(ctx, values)):
                return as_given  # the first argument is probably a misspelled CONFIG
            del shifted_values[self.name]
            return shifted

        parser.parse_args = parse_optional


def _is_complete(context: click.Context, values: dict[str, object]) -> bool:
    """Return whether the parser found a value for every required argument."""
    required = (one for one in context.command.params if isinstance(one, click.Argument))
    given = {name for name, value in values.items() if value and isinstance(value, str | tuple)}
    return all(one.name in given for one in required if one.required)


def _or_default(context: click.Context, param: click.Parameter, config: Path | None) -> Path | None:
    return default_config(context) if config is None and not context.resilient_parsing else config


config_argument = click.argument(
    "config", cls=_ConfigArgument, type=ConfigPath(), required=False, callback=_or_default
)
"""CONFIG as a command's first argument. Further arguments may follow it."""


def config_for_disks(disks: Sequence[str]) -> Path | None:
    """Return config.toml if `disks` are disk names rather than image files, otherwise None.

    A missing file is still a file if it looks like a path and the config has no such disk.
    """
    if not DEFAULT_CONFIG.is_file() or any(map(os.path.lexists, disks)):
        return None
    if paths := [disk for disk in disks if Path(disk).suffix or Path(disk).name != disk]:
        try:
            names = load_config(DEFAULT_CONFIG).disks
        except ConfigError:
            return None
        if any(path not in names for path in paths):
            return None
    return default_config()


def _require_config(
    context: click.Context, param: click.Parameter, config: Path | None
) -> Path | None:
    if config is not None or context.resilient_parsing:
        return config
    if not DEFAULT_CONFIG.is_file():
        raise click.MissingParameter(_NO_DEFAULT, context, param)
    return default_config()


def config_option(help_text: str, *, required: bool) -> Callable[[Any], Any]:
    """Return the --config option. Unless it is `required`, fall back to `config_for_disks`."""
    return click.option(
        "--config",
        type=click.Path(path_type=Path, dir_okay=False),
        callback=_require_config if required else None,
        help=f"{help_text}  [default: ./{DEFAULT_CONFIG}]",
    )
