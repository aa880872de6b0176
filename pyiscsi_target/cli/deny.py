"""`pyiscsi-target deny`: stop admitting an initiator."""

from ..admin.actions.access import Deny
from .actions import command_of

deny = command_of(Deny)
