"""`disk import`, a deprecated alias of `disk attach`."""

import click

from ...admin.actions.disks.attach import Attach
from ..common.actions import command_of
from ..common.output import echo

_attach = command_of(Attach)


@click.command("import", params=_attach.params, hidden=True)
@click.pass_context
def import_(context: click.Context, /, **arguments: object) -> None:
    """The deprecated name of `disk attach`."""
    echo("warning: `disk import` has been renamed to `disk attach`", err=True)
    context.invoke(_attach, **arguments)
