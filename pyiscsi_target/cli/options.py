"""Options and arguments that several commands have, and the types of their values."""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Generic, TypeVar, cast

import click

from ..admin.validation import check_initiator
from ..config.create import DEFAULT_PORTALS
from ..config.fields import WEB_PORT
from ..config.iscsi_names import copied_names
from ..config.values import doubt_disk_size, parse_disk_size, parse_endpoint
from ..iscsi.constants import ISCSI_PORT
from ..storage.base import ImageKind
from ..storage.create import ImageFormat, format_of
from ..storage.images.source import FORMATS
from ..storage.schemes import is_in_ceph
from .output import say

KINDS = {kind.value: kind for kind in ImageKind}
T = TypeVar("T")
_Command = TypeVar("_Command", bound=Callable[..., Any])


class ImagePath(click.Path):
    """The path of an image. It need not exist. `in_ceph`: it may be `rbd:POOL/IMAGE`."""

    def __init__(self, *, in_ceph: bool = False) -> None:
        super().__init__(dir_okay=False, path_type=Path)
        self._in_ceph = in_ceph

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if not self._in_ceph and is_in_ceph(str(value)):
            self.fail(f"{value} is in Ceph; use the command rbd", param, ctx)
        return super().convert(value, param, ctx)


# `click.ParamType[T]` would need click 8.4.
class Parsed(click.ParamType, Generic[T]):  # type: ignore[type-arg]
    """A value that `parse` makes of text, or refuses with ValueError.

    `doubt`: why a value that works was probably not meant.
    """

    def __init__(
        self, name: str, parse: Callable[[str], T], doubt: Callable[[str], str | None] | None = None
    ) -> None:
        self.name = name
        self._parse = parse
        self._doubt = doubt

    def convert(
        self, value: Any, param: click.Parameter | None, context: click.Context | None
    ) -> T:
        if not isinstance(value, str):  # a default
            return cast(T, value)
        try:
            parsed = self._parse(value)
            doubt = None if self._doubt is None else self._doubt(value)
        except ValueError as error:
            self.fail(f"{value!r} {error}", param, context)
        if doubt is not None:
            say(f"{value!r} {doubt} [warning]", err=True)
        return parsed


SIZE = Parsed("size", parse_disk_size)
DISK_SIZE = Parsed("size", parse_disk_size, doubt_disk_size)

path_argument = click.argument("path", type=ImagePath())
ceph_conf_option = click.option(
    "--ceph-conf",
    type=click.Path(path_type=Path, dir_okay=False),
    help="The ceph.conf for images in Ceph. By default the one that the command rbd uses.",
)
ceph_user_option = click.option(
    "--ceph-user", default="admin", metavar="NAME", help="Who opens images in Ceph: client.NAME."
)
force_option = click.option(
    "--force", is_flag=True, help="Overwrite an existing file, unless it is in use."
)
format_option = click.option(
    "--format",
    "format_name",
    type=click.Choice(list(FORMATS)),
    help="Format of the image. By default the file name decides: .vhd, .vhdx, otherwise raw.",
)
block_size_option = click.option(
    "--block-size",
    type=SIZE,
    default=0,
    metavar="SIZE",
    help="Allocate blocks of this size (dynamic and differencing images).",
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
    help="Allow parent images in this folder, besides the folder of the image. Can be repeated.",
)


INITIATOR = Parsed("initiator", check_initiator)
PORTAL = Parsed("portal", lambda value: str(parse_endpoint(value, ISCSI_PORT)))


def _check_web(value: str) -> str:
    return "off" if value.lower() == "off" else str(parse_endpoint(value, WEB_PORT))


WEB = Parsed("address", _check_web)


def initiators_in(
    text: str, param: click.Parameter | None = None, context: click.Context | None = None
) -> list[str]:
    """Several initiators, with commas or blanks between them."""
    names = copied_names(text)
    if not names:
        raise click.BadParameter(f"{text!r} has no name", context, param)
    return [INITIATOR.convert(name, param, context) for name in names]


def _all_initiators(
    context: click.Context, param: click.Parameter, texts: Sequence[str]
) -> tuple[str, ...]:
    return tuple(name for text in texts for name in initiators_in(text, param, context))


def allow_option(default: str) -> Callable[[_Command], _Command]:
    """`--allow`. `default`: who may connect without it."""
    return click.option(
        "--allow",
        callback=_all_initiators,
        multiple=True,
        metavar="INITIATOR",
        help="Who may connect: the name of an initiator, a pattern, an address or a network. Can be"
        f" repeated.  [default: {default}]",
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
    """Warn if the name of a new image does not tell its format."""
    named, actual = format_of(path).name.lower(), image_format.name.lower()
    if named != actual:
        say(
            f"{path}: warning: the file name says {named}, but this is a {actual} image;"
            f' rename it, or set format = "{actual}" in the config',
            err=True,
        )
