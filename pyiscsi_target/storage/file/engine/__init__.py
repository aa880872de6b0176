"""The I/O engine: reads, writes and flushes of one open file. Start with `file_io`."""

from .file_io import FileIo

__all__ = ["FileIo"]
