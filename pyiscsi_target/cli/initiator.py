"""`pyiscsi-target initiator`: list initiators, and dismiss denied logins."""

import click

from .actions import add_commands
from .group import Group
from .lists import initiator_list


@click.group(cls=Group)
def initiator() -> None:
    """List initiators, and dismiss denied logins. To change their access, use `allow` or `deny`."""


initiator.add_command(initiator_list)
add_commands(initiator)
