"""`pyiscsi-target target`: manage targets and their CHAP secrets."""

import click

from .actions import add_commands
from .group import Group
from .lists import target_list


@click.group(cls=Group)
def target() -> None:
    """Manage targets and their CHAP secrets. A running server applies changes immediately."""


target.add_command(target_list)
add_commands(target)
