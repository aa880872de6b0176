"""`pyiscsi-target target`: manage targets and their CHAP secrets."""

import click

from .common.group import Group
from .common.lists import target_list

_ACTIONS = {
    "secret": "admin.actions.targets.chap:SetChapSecret",
    "add": "admin.actions.targets.targets:AddTarget",
    "change": "admin.actions.targets.target_settings:ChangeTarget",
    "disable": "admin.actions.targets.targets:DisableTarget",
    "enable": "admin.actions.targets.targets:EnableTarget",
    "remove": "admin.actions.targets.targets:RemoveTarget",
}


@click.group(cls=Group, commands=[target_list], on_demand=_ACTIONS)
def target() -> None:
    """Manage targets and their CHAP secrets. A running server applies changes immediately."""
