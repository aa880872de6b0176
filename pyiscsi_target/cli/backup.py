"""`pyiscsi-target backup`: back up a server."""

import logging

from ..admin.actions.backup import BackUp
from .actions import command_of

# Without a handler, Python would print log events that repeat the command's own messages.
logging.getLogger("pyiscsi_target").addHandler(logging.NullHandler())

backup = command_of(BackUp)
