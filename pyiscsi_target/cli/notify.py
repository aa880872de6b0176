"""`pyiscsi-target notify`: send a test notification."""

from ..admin.actions.notifications import SendTestNotification
from .actions import command_of

notify = command_of(SendTestNotification)
