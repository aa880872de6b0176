"""`pyiscsi-target notify`: send a test notification."""

from ..admin.actions.notifications import SendTestNotification
from .common.actions import command_of

notify = command_of(SendTestNotification)
