"""Detects that another program has truncated a served file.

The data beyond the new end is lost. A write there would extend the file again, and the gap would
read as zeroes as if nothing had happened. That range therefore fails until the file is reopened.
"""

import logging
import os
import stat

from ...base import StorageError, StorageFault

_log = logging.getLogger(__name__)


def _length(fd: int) -> int:
    # Prefer `lseek`. On Linux, `fstat` also queries the modification time, after which the next
    # write gets a fine-grained timestamp, and its sync takes a third longer. But on systems without
    # `pread`, reads and writes depend on the file position, so it must not be moved.
    try:
        return os.lseek(fd, 0, os.SEEK_END) if hasattr(os, "pread") else os.fstat(fd).st_size
    except OSError:  # after an SMB reconnect, `lseek` fails until a read or write reopens the file
        return os.fstat(fd).st_size


class FileLength:
    """Tracks the minimum length of an open file. It is 0 for a block device."""

    __slots__ = ("_name", "_truncated_bytes", "is_file", "minimum_size_bytes", "written_bytes")

    def __init__(self, fd: int, name: str) -> None:
        status = os.fstat(fd)
        self.is_file = stat.S_ISREG(status.st_mode)
        self.minimum_size_bytes = status.st_size if self.is_file else 0
        # The end of the furthest write. On Windows, the valid data length is at least this.
        self.written_bytes = 0
        self._name = name
        self._truncated_bytes: int | None = None

    def is_truncated(self, fd: int) -> bool:
        """Return whether the file is, or ever was, too short. Raises OSError."""
        if self._truncated_bytes is None and (minimum_size_bytes := self.minimum_size_bytes):
            size_bytes = _length(fd)
            # Read the minimum again, because another thread may have resized the file meanwhile.
            if size_bytes < min(minimum_size_bytes, self.minimum_size_bytes):
                self._truncated_bytes = size_bytes
                _log.error(
                    "%s: another program has truncated this file from %d to %d bytes, and the data"
                    " after that is lost; stop the server, restore the file from a backup, and"
                    " start the server again",
                    self._name,
                    self.minimum_size_bytes,
                    size_bytes,
                )
        return self._truncated_bytes is not None

    def grow(self, end_bytes: int) -> None:
        """Record that the file has been written up to this offset."""
        self.written_bytes = max(self.written_bytes, end_bytes)
        if self.is_file and end_bytes > self.minimum_size_bytes:
            self.minimum_size_bytes = end_bytes

    def require(self, start_bytes: int, end_bytes: int) -> None:
        """Raise StorageError (SHORT) if a part of the range was lost to a truncation."""
        size_bytes = self._truncated_bytes
        if size_bytes is not None and end_bytes > size_bytes:
            message = f"ends at byte {size_bytes}: it was truncated"
            raise StorageError(
                StorageFault.SHORT, message, max(start_bytes, size_bytes), subject=self._name
            )
