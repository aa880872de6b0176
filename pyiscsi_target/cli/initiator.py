"""`pyiscsi-target initiator`: list initiators, and dismiss denied logins."""

import click

from .common.group import Group
from .common.lists import initiator_list

_ACTIONS = {
    "dismiss": "admin.actions.targets.access:DismissDeniedLogin",
}


@click.group(cls=Group, commands=[initiator_list], on_demand=_ACTIONS)
def initiator() -> None:
    """List initiators, and dismiss denied logins. To change their access, use `allow` or `deny`."""
