"""The former location of `control.channel`."""

from .control.channel import FOLDER_NAME, connect
from .private_folder import SOCKET_NAME

__all__ = ["FOLDER_NAME", "SOCKET_NAME", "connect"]
