"""Moved to `engine`."""

from .engine import FileIo

__all__ = ["FileIo"]
