"""`pyiscsi-target initiator`: list initiators, and dismiss denied logins."""

import click

from .actions import add_commands
from .group import Group
from .lists import initiator_list
from .login_options import chap_file_option, credentials_of, target_url, timeout_option

__all__ = ["chap_file_option", "credentials_of", "initiator", "target_url", "timeout_option"]


@click.group(cls=Group)
def initiator() -> None:
    """List initiators, and dismiss denied logins. To change their access, use `allow` or `deny`."""


initiator.add_command(initiator_list)
add_commands(initiator)
