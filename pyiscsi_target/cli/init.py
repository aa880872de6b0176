"""`pyiscsi-target init`: write a config file."""

import re
import shlex
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TypeVar

import click

from ..admin.actions.new_disk import new_disk, unused_name
from ..config.create import NewDisk, create_config, require_unused, state_dir_for
from ..disks.images import KnownDisks
from ..util.errors import ExpectedError
from .ceph_iscsi_import import take_over_from
from .options import DISK_SIZE, allow_option, initiators_in, portal_option
from .output import on_terminal, say, tell

TARGET = "iqn.2026-11.lab.example:cluster"
DISKS = ("disks/quorum.vhdx=1GiB", "disks/data.vhdx=100GiB")
NODES = (
    "iqn.1991-05.com.microsoft:node1.lab.example",
    "iqn.1991-05.com.microsoft:node2.lab.example",
)

T = TypeVar("T")


class _Disk(click.ParamType):  # type: ignore[type-arg]  # it has no [T] before click 8.4
    name = "disk"

    def convert(
        self, value: str, param: click.Parameter | None, context: click.Context | None
    ) -> tuple[Path, int | None]:
        path, equals, size = value.rpartition("=")
        return (
            (Path(path), DISK_SIZE.convert(size, param, context)) if equals else (Path(value), None)
        )


DISK = _Disk()


@click.command()
@click.argument("config", type=click.Path(path_type=Path), default="config.toml")
@click.option(
    "--disk",
    "disks",
    type=DISK,
    multiple=True,
    metavar="PATH[=SIZE]",
    help="An image or a device. With a size, the file is created if it is missing. Can be"
    f" repeated.  [default: {' and '.join(DISKS)}]",
)
@allow_option(default="the names of two Windows nodes, to be changed")
@portal_option
@click.option("--chap", is_flag=True, help="Require passwords (CHAP), and create them.")
@click.option(
    "--moves",
    is_flag=True,
    help="Two machines have the folder of the config in turn, as with DRBD.",
)
@click.option(
    "--from",
    "source",
    metavar="FILE",
    help="Take over the disks, targets and passwords of ceph-iscsi. FILE is a copy of its object"
    " gateway.conf, or rbd:POOL.",
)
def init(
    config: Path,
    disks: Sequence[tuple[Path, int | None]],
    allow: Sequence[str],
    portals: Sequence[str],
    chap: bool,
    moves: bool,
    source: str | None,
) -> None:
    """Write a config file, by default config.toml with two disks for two Windows nodes.

    Asks for what is needed if it runs on a terminal without options. Never overwrites a file.
    """
    require_unused(config)
    if source is not None:
        if disks or allow or chap or moves:
            raise click.UsageError("--from can only be used together with --portal")
        take_over_from(source, config, portals)
        return
    default_disks = [str(config.parent / disk) for disk in DISKS]
    if on_terminal() and not (disks or allow or portals or chap or moves):
        entries = _ask(
            "Disks, as PATH=SIZE", default_disks, lambda text: _entries(_disks_in(text), config)
        )
        allow = _ask("Who may connect: names of initiators, or networks", NODES, initiators_in)
        chap = click.confirm("Passwords (CHAP)?")
    else:
        entries = _entries(disks or list(map(_disk, default_disks)), config)
    create_config(
        config,
        TARGET,
        entries,
        initiators=allow or NODES,
        portals=portals,
        chap=chap,
        moves=moves,
    )
    say(f"{config}: written. Check what it says, then run:")
    say(shlex.join(["pyiscsi-target", "serve", str(config)]))


def _ask(question: str, default: Sequence[str], read: Callable[[str], T]) -> T:
    """Ask for several values, with spaces between them, until all can be used."""

    def checked(text: str) -> T:
        try:
            return read(text)
        except ExpectedError as error:  # click asks again after errors of its own only
            raise click.UsageError(str(error)) from error

    answer: T = click.prompt(question, default=" ".join(default), value_proc=checked)
    return answer


def _disks_in(text: str) -> list[tuple[Path, int | None]]:
    """Paths with blanks are in quotes."""
    quoted = re.findall(r"""(?:"[^"]*"|'[^']*'|[^\s"'])+""", text)
    return [_disk(re.sub("[\"']", "", word)) for word in quoted]


def _disk(text: str) -> tuple[Path, int | None]:
    return DISK.convert(text, None, None)


def _entries(disks: Sequence[tuple[Path, int | None]], config: Path) -> dict[str, NewDisk]:
    """The disks for the config, by name."""
    known = KnownDisks(state_dir_for(config).absolute())
    entries: dict[str, NewDisk] = {}
    for image, size_bytes in disks:
        name = unused_name(image, entries, known, f"rename it to {{}} in {config}", tell)
        entries[name] = new_disk(image, size_bytes, config, "--disk PATH=SIZE", tell)
    return entries
