"""`pyiscsi-target deny`: revoke an initiator's access."""

from ..admin.actions.targets.access import Deny
from .common.actions import command_of

deny = command_of(Deny)
