"""`pyiscsi-target initiator`: list initiators, and dismiss denied logins."""

import click

from .common.group import Group, add_actions
from .common.lists import initiator_list


@click.group(cls=Group, commands=[initiator_list], add_more=add_actions)
def initiator() -> None:
    """List initiators, and dismiss denied logins. To change their access, use `allow` or `deny`."""
