"""`pyiscsi-target deny`: revoke an initiator's access."""

from ..admin.actions.targets.access import Deny
from .actions import command_of

deny = command_of(Deny)
