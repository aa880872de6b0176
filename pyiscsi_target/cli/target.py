"""`pyiscsi-target target`: manage targets and their CHAP secrets."""

import click

from .common.group import Group, add_actions
from .common.lists import target_list


@click.group(cls=Group, commands=[target_list], add_more=add_actions)
def target() -> None:
    """Manage targets and their CHAP secrets. A running server applies changes immediately."""
