"""The former location of the checks in `control.client`."""

from .control import OutdatedServer, require_support
from .control import ask as ask_if_supported

__all__ = ["OutdatedServer", "ask_if_supported", "require_support"]
