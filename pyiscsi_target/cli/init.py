"""`pyiscsi-target init`: create a config file."""

import re
import tomllib
from collections.abc import Callable, Sequence
from pathlib import Path

import click

from ..admin.actions.disks.deleted_images import renew_deleted
from ..admin.actions.disks.previous_settings import new_disks
from ..config.editing.create import NewDisk, create_config, create_empty_config, require_unused
from ..config.load import load_config
from ..disks.dependents.config_detection import DEFAULT_CONFIG
from ..util import shell
from ..util.errors import ExpectedError
from .ceph_iscsi_import import import_from
from .common.config_file import config_option, environment_config, given_config
from .common.options import DISK_SIZE, allow_option, initiators_in, portal_option
from .common.output import echo, inform, on_terminal
from .common.results import add_result, json_result, wants_json

TARGET = "iqn.2026-11.lab.example:cluster"
DISKS = ("disks/quorum.vhdx=1GiB", "disks/data.vhdx=100GiB")


class _Disk(click.ParamType[tuple[Path, int | None]]):
    name = "disk"

    def convert(
        self, value: str, param: click.Parameter | None, context: click.Context | None
    ) -> tuple[Path, int | None]:
        path, equals, size = value.rpartition("=")
        return (
            (Path(path), DISK_SIZE.convert(size, param, context)) if equals else (Path(value), None)
        )


DISK = _Disk()


def _new_config(context: click.Context, param: click.Parameter, value: Path | None) -> Path | None:
    if context.resilient_parsing:
        return value
    return given_config(context, value) or environment_config() or DEFAULT_CONFIG


@click.command()
@click.argument("config", type=click.Path(path_type=Path), required=False, callback=_new_config)
@config_option
@click.option(
    "--disk",
    "disks",
    type=DISK,
    multiple=True,
    metavar="PATH[=SIZE]",
    help="An image file or a device. With SIZE, a missing image is created. Can be"
    f" repeated.  [default: {' and '.join(DISKS)}]",
)
@allow_option(default="nobody")
@portal_option
@click.option("--chap", is_flag=True, help="Require CHAP, and generate the secrets.")
@click.option(
    "--moves",
    is_flag=True,
    help="The config's directory fails over between two servers, as with DRBD.",
)
@click.option(
    "--from",
    "source",
    metavar="FILE",
    help="Import the disks, targets and CHAP secrets of ceph-iscsi. FILE is a copy of its"
    " gateway.conf object, or rbd:POOL.",
)
@click.option("--empty", is_flag=True, help="Create no target or disks; add them in the web UI.")
@json_result
def init(
    config: Path,
    disks: Sequence[tuple[Path, int | None]],
    allow: Sequence[str],
    portals: Sequence[str],
    chap: bool,
    moves: bool,
    source: str | None,
    empty: bool,
) -> None:
    """Create the file CONFIG (default: config.toml) with a target and two disks for a cluster.

    On a terminal without options, it prompts for the settings. It never overwrites a file.
    """
    require_unused(config)
    if source is not None:
        if disks or allow or chap or moves or empty:
            raise click.UsageError("--from can only be used together with --portal")
        import_from(source, config, portals)
        _add_names(config)
        return
    if empty:
        if disks or allow or chap:
            raise click.UsageError("--empty cannot be used with --disk, --allow or --chap")
        create_empty_config(config, portals=portals, moves=moves)
        _print_next_step(config)
        return
    default_disks = [str(config.parent / disk) for disk in DISKS]
    if on_terminal() and not (wants_json() or disks or allow or portals or chap or moves):
        entries = _ask(
            "Disks, as PATH=SIZE", default_disks, lambda text: _entries(_disks_in(text), config)
        )
        allow = _ask("Allowed initiators (IQNs, DNS names or networks)", (), initiators_in)
        chap = click.confirm("Require CHAP?")
    else:
        entries = _entries(disks or list(map(_disk, default_disks)), config)
    create_config(
        config,
        TARGET,
        entries,
        initiators=allow,
        portals=portals,
        chap=chap,
        moves=moves,
    )
    renew_deleted(load_config(config), entries, inform)
    _print_next_step(config)
    if not allow:
        echo("No initiator can connect yet. To allow one, by its name, address or network, run:")
        echo(shell.join(["pyiscsi-target", "allow", str(config), "INITIATOR"]))


def _add_names(config: Path) -> None:
    if wants_json():
        # An imported config does not load until its missing secrets have been added.
        tables = tomllib.loads(config.read_text(encoding="utf-8"))
        add_result(targets=[*tables.get("targets", ())], disks=[*tables.get("disks", ())])


def _print_next_step(config: Path) -> None:
    _add_names(config)
    echo(f"Created {config}. Review it, then run:")
    echo(shell.join(["pyiscsi-target", "serve", str(config)]))


def _ask[T](question: str, default: Sequence[str], read: Callable[[str], T]) -> T:
    """Prompt for space-separated values until all of them are valid."""

    def checked(text: str) -> T:
        try:
            return read(text)
        except ExpectedError as error:  # click prompts again only after its own errors
            raise click.UsageError(str(error)) from error

    answer: T = click.prompt(question, default=" ".join(default) or None, value_proc=checked)
    return answer


def _disks_in(text: str) -> list[tuple[Path, int | None]]:
    """Parse a list of disks, in which paths that contain spaces are quoted."""
    quoted = re.findall(r"""(?:"[^"]*"|'[^']*'|[^\s"'])+""", text)
    return [_disk(re.sub("[\"']", "", word)) for word in quoted]


def _disk(text: str) -> tuple[Path, int | None]:
    return DISK.convert(text, None, None)


def _entries(disks: Sequence[tuple[Path, int | None]], config: Path) -> dict[str, NewDisk]:
    """Return the config entries of the disks, by name."""
    return new_disks(disks, config, "--disk PATH=SIZE", inform)
