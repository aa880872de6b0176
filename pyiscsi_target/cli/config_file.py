"""What commands share that have a config as an argument."""

import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import click

from ..admin.config_detection import configs_with, is_config
from ..config.iscsi_names import PREFIXES
from .output import say

HERE = Path("config.toml")


class ConfigPath(click.Path):
    """The path of a config. If it is a disk, the error names the config of that disk."""

    def __init__(self) -> None:
        super().__init__(path_type=Path)

    def convert(
        self, value: Any, param: click.Parameter | None, context: click.Context | None
    ) -> Path:
        path = Path(os.fsdecode(super().convert(value, param, context)))
        if path.name[:4].lower() in PREFIXES and not path.exists():
            self.fail(f"{path} is a name; the config comes before it", param, context)
        if path.is_file() and path.stat().st_size and not is_config(path):
            names = " or ".join(str(config) for config, _ in configs_with([path]))
            hint = f"; its config is {names}" if names else ""
            self.fail(f"{path} is a disk, not a config{hint}", param, context)
        return path


def config_here(disks: Sequence[str] = ()) -> Path | None:
    """`config.toml` in this folder, for a command without --config. Says so.

    None: there is none, or one of the `disks` is an image file, which the command means then.
    """
    if not HERE.is_file() or any(map(os.path.lexists, disks)):
        return None
    say(f"uses {HERE} in this folder", err=True)
    return HERE


def _require_config(
    context: click.Context, param: click.Parameter, config: Path | None
) -> Path | None:
    if config is None and not context.resilient_parsing:
        config = config_here()
        if config is None:
            hint = f"there is no {HERE} in this folder"
            raise click.MissingParameter(hint, context, param)
    return config


def config_option(help_text: str, *, required: bool) -> Callable[[Any], Any]:
    """`--config` of a command for disks. If it is not `required`, see `config_here`."""
    return click.option(
        "--config",
        type=click.Path(path_type=Path, dir_okay=False),
        callback=_require_config if required else None,
        help=f"{help_text}  [default: {HERE} in this folder]",
    )


config_argument = click.argument("config", type=ConfigPath())
