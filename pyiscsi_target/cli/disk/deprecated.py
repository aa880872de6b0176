"""Commands that have another name now. They are not listed, and say the new one."""

import click

from ...admin.actions.disks import Attach
from ..actions import command_of
from ..output import say

_attach = command_of(Attach)


@click.command("import", params=_attach.params, hidden=True)
@click.pass_context
def import_(context: click.Context, /, **arguments: object) -> None:
    """The old name of `disk attach`."""
    say("warning: `disk import` is called `disk attach` now", err=True)
    context.invoke(_attach, **arguments)
