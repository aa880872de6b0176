"""`pyiscsi-target portal`: list, disable and enable the server's addresses."""

import click

from .common.group import Group, add_actions
from .common.lists import portal_list


@click.group(cls=Group, commands=[portal_list], add_more=add_actions)
def portal() -> None:
    """Choose the addresses that serve iSCSI. A running server applies changes immediately."""
