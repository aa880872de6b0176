"""`pyiscsi-target portal`: list, disable and enable the server's addresses."""

import click

from .common.group import Group
from .common.lists import portal_list

_ACTIONS = {
    "disable": "admin.actions.portals:DisablePortal",
    "enable": "admin.actions.portals:EnablePortal",
}


@click.group(cls=Group, commands=[portal_list], on_demand=_ACTIONS)
def portal() -> None:
    """Choose the addresses that serve iSCSI. A running server applies changes immediately."""
