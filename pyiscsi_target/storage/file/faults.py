"""Moved to `errors`."""

from .errors import open_error, storage_error

__all__ = ["open_error", "storage_error"]
