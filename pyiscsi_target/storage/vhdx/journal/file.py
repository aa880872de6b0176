"""The journal as a file next to its image. The image's lock protects it too."""

import errno
import os
import stat
import sys
from contextlib import suppress
from pathlib import Path

from ....util import files
from ....util.os_errors import reason
from ....util.permissions import share_permissions
from ....util.threads import run_in_thread
from ...base import StorageError, StorageFault
from ...blocks.image_file import ImageFile
from ...file.allocation import make_sparse, set_length
from ...file.engine import FileIo
from ...file.errors import open_error
from .records import JOURNAL_BYTES

SUFFIX = ".journal"
_READ_FLAGS = os.O_RDONLY | getattr(os, "O_NOFOLLOW", 0) | getattr(os, "O_NONBLOCK", 0)


def journal_path(image: Path) -> Path:
    """Return the path of an image's journal, which is next to the target of a link. Blocking."""
    return Path(os.path.realpath(image) + SUFFIX)


def discard_journal(image: Path) -> None:
    """Delete the journal of an image that has been deleted or replaced, if any. Blocking."""
    files.discard(journal_path(image))


class JournalFile:
    """The journal of an open image. Methods block unless they are async."""

    def __init__(self, image: FileIo) -> None:
        self._image = image
        self._image_path = Path(os.path.realpath(image.name))
        self._path = Path(f"{self._image_path}{SUFFIX}")
        self._status: os.stat_result | None = None  # of the file that was read or created
        self.name = str(self._path)

    def read(self) -> bytes | None:
        """Return the content, or None if there is no journal. Raises StorageError."""
        try:
            self._require_trusted(self._path.lstat())
            with (
                files.keeping_drive_errors(),
                open(files.open_file(self._path, _READ_FLAGS), "rb") as file,
            ):
                self._status = os.fstat(file.fileno())
                self._require_trusted(self._status)
                return file.read(JOURNAL_BYTES)
        except OSError as error:
            if error.errno in (errno.ENOENT, errno.ENAMETOOLONG):
                return None
            raise self._unusable(reason(error)) from error

    def _require_trusted(self, status: os.stat_result) -> None:
        if not stat.S_ISREG(status.st_mode):
            raise self._unusable("not a regular file")
        if status.st_size > JOURNAL_BYTES:
            raise self._unusable("too large for a journal")
        if sys.platform != "win32" and self._path.parent.stat().st_mode & stat.S_ISVTX:
            # Check the owner only in a sticky directory. In any other directory, whoever can create
            # a journal can also replace the image.
            owners = (0, os.geteuid(), os.fstat(self._image.fd).st_uid)
            if status.st_uid not in owners:
                raise self._unusable("belongs to another user than the image")

    def _unusable(self, why: str) -> StorageError:
        message = (
            f"{why}; this journal may hold the last writes to"
            f" {self._image_path.name}, so correct that, or move it away to do without them"
        )
        return StorageError(StorageFault.MEDIUM, message, subject=self._path)

    async def create(self) -> ImageFile:
        """Replace any journal that was read with an empty one. Raises StorageError."""
        try:
            return await run_in_thread(self._create, lambda file: file.close_blocking())
        except OSError as error:
            raise open_error(error, self.name) from error

    def _create(self) -> ImageFile:
        self._require_findable()
        self.remove()
        fd = files.open_private(self._path, os.O_RDWR | os.O_CREAT | os.O_EXCL)
        try:
            self._status = os.fstat(fd)
            share_permissions(self._image_path, self._path, fd)
            make_sparse(fd)
            set_length(fd, JOURNAL_BYTES)  # on Windows, a write that extends a file may block
            return FileIo(fd, self.name, io_route=self._image.io_route)
        except BaseException:
            os.close(fd)
            self.remove()
            raise

    def _require_findable(self) -> None:
        """Raise StorageError if the next process could open the image without its journal."""
        status = os.fstat(self._image.fd)
        if not os.path.samestat(status, self._image_path.stat()):
            why = "was moved or replaced"
        elif status.st_nlink > 1:
            why = "has several hard links"
        elif status.st_dev != self._path.parent.stat().st_dev:
            why = "is mounted without its directory"
        else:
            return
        raise StorageError(StorageFault.INVALID, why, subject=self._image_path)

    def remove(self) -> None:
        """Delete the file that was read or created, unless it has been replaced. Never raises."""
        with suppress(OSError):
            if self._status is not None and os.path.samestat(self._status, self._path.lstat()):
                files.remove(self._path)
                self._status = None

    async def remove_in_thread(self) -> None:
        """Like `remove`, for the event loop."""
        await run_in_thread(self.remove)
