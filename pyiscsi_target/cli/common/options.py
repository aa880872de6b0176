"""Options, arguments and parameter types that several commands share."""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, cast

import click
from click.shell_completion import CompletionItem

from ...admin.control.names import expand_initiator, initiator_name
from ...config.editing.edit import EnteredSize, size_warning
from ...config.iscsi_names import copied_names
from ...config.model import DEFAULT_PORTALS
from ...config.tables.fields import WEB_PORT
from ...config.values import parse_disk_size, parse_endpoint
from ...iscsi.constants import ISCSI_PORT
from ...storage.base import ImageKind
from ...storage.formats import FORMATS, ImageFormat, format_of
from ...storage.schemes import is_in_ceph
from . import completion
from .output import echo

KINDS = {kind.value: kind for kind in ImageKind}


class ImagePath(click.Path):
    """The path of an image, which need not exist. `in_ceph` also permits `rbd:POOL/IMAGE`."""

    def __init__(self, *, in_ceph: bool = False) -> None:
        super().__init__(dir_okay=False, path_type=Path)
        self._in_ceph = in_ceph

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if not self._in_ceph and is_in_ceph(str(value)):
            self.fail(f"{value} is a Ceph image; use the rbd command", param, ctx)
        return super().convert(value, param, ctx)


class Parsed[T](click.ParamType[T]):
    """A parameter that `parse` converts, or rejects with ValueError.

    `warn` returns a warning for a value that is valid but probably not what the user meant.
    """

    def __init__(
        self, name: str, parse: Callable[[str], T], warn: Callable[[str], str | None] | None = None
    ) -> None:
        self.name = name
        self._parse = parse
        self._warn = warn

    def convert(
        self, value: Any, param: click.Parameter | None, context: click.Context | None
    ) -> T:
        if not isinstance(value, str):  # a default value, which needs no parsing
            return cast(T, value)
        try:
            parsed = self._parse(value)
            warning = None if self._warn is None else self._warn(value)
        except ValueError as error:
            self.fail(f"{value!r} {error}", param, context)
        if warning is not None:
            echo(warning, err=True)
        return parsed


SIZE = Parsed("size", parse_disk_size)
DISK_SIZE = Parsed[int]("size", EnteredSize, size_warning)

ceph_conf_option = click.option(
    "--ceph-conf",
    type=click.Path(path_type=Path, dir_okay=False),
    help="The ceph.conf for Ceph images.  [default: the one that rbd uses]",
)
ceph_user_option = click.option(
    "--ceph-user", default="admin", metavar="NAME", help="Open Ceph images as client.NAME."
)
force_option = click.option(
    "--force", is_flag=True, help="Overwrite an existing file, unless it is in use."
)
format_option = click.option(
    "--format",
    "format_name",
    type=click.Choice(list(FORMATS)),
    help="Image format.  [default: by extension (.vhd, .vhdx), otherwise raw]",
)
block_size_option = click.option(
    "--block-size",
    type=SIZE,
    default=0,
    metavar="SIZE",
    help="Allocation unit of a dynamic or differencing image.",
)
sector_size_option = click.option(
    "--sector-size",
    type=SIZE,
    default=0,
    metavar="SIZE",
    help="Logical sector size of a VHDX: 512 or 4096.",
)
parent_folders_option = click.option(
    "--parent-folder",
    "parent_folders",
    type=click.Path(path_type=Path, file_okay=False),
    multiple=True,
    metavar="DIR",
    help="Also allow parent images in this directory. Can be repeated.",
)


class _InitiatorName(Parsed[str]):
    """An initiator that the config or the server knows, in any form and letter case."""

    def shell_complete(
        self, ctx: click.Context, param: click.Parameter, incomplete: str
    ) -> list[CompletionItem]:
        return completion.initiators(ctx, param, incomplete)


INITIATOR_NAME = _InitiatorName("initiator", initiator_name)
INITIATOR = Parsed("initiator", expand_initiator)
PORTAL = Parsed("portal", lambda value: str(parse_endpoint(value, ISCSI_PORT)))


def _check_web(value: str) -> str:
    return "off" if value.lower() == "off" else str(parse_endpoint(value, WEB_PORT))


WEB = Parsed("address", _check_web)


def initiators_in(
    text: str, param: click.Parameter | None = None, context: click.Context | None = None
) -> list[str]:
    """Parse a list of initiators that are separated by commas or spaces."""
    names = copied_names(text)
    if not names:
        raise click.BadParameter(f"{text!r} contains no initiator", context, param)
    return [INITIATOR.convert(name, param, context) for name in names]


def _all_initiators(
    context: click.Context, param: click.Parameter, texts: Sequence[str]
) -> tuple[str, ...]:
    return tuple(name for text in texts for name in initiators_in(text, param, context))


def allow_option[C: Callable[..., Any]](default: str) -> Callable[[C], C]:
    """Return the --allow option. `default` describes who may connect without it."""
    return click.option(
        "--allow",
        callback=_all_initiators,
        multiple=True,
        metavar="INITIATOR",
        help="Allow an initiator: its iSCSI name, the DNS name of a Windows node, a pattern, an"
        f" address or a network. Can be repeated.  [default: {default}]",
    )


portal_option = click.option(
    "--portal",
    "portals",
    type=PORTAL,
    multiple=True,
    metavar="HOST:PORT",
    help=f"Address to listen on. Can be repeated.  [default: {', '.join(DEFAULT_PORTALS)}]",
)


def warn_of_name(path: Path, image_format: ImageFormat) -> None:
    """Warn if a new image's extension does not match its format."""
    named, actual = format_of(path).name.lower(), image_format.name.lower()
    if named != actual:
        echo(
            f"{path}: warning: the extension indicates {named}, but this is a {actual} image;"
            f' rename it, or set format = "{actual}" in the config',
            err=True,
        )
