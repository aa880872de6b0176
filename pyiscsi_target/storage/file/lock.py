"""Moved to `os_lock`."""

from .os_lock import lock_image, try_lock

__all__ = ["lock_image", "try_lock"]
