"""Temporary files, for probes and for data that does not outlive the process.

They have no name, so that a kill leaves nothing behind. 9p and SMB cannot use a deleted file, so
there they keep a name and a lock, and creating one removes the files that killed processes left.
Everything here blocks, and raises OSError.
"""

import os
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from ...util import files
from ..base import IoRoute
from . import new_file
from .allocation import can_anchor, make_sparse, set_length
from .engine import FileIo
from .file_system import renames_open_files_in
from .os_lock import lock_image

# The probe file is not empty, because Linux's SMB client reports success for cloning an empty file
# even if the server cannot clone.
_CLONED_BYTES = 64 << 10


@contextmanager
def temporary_file(directory: Path) -> Iterator[int]:
    """Yield the descriptor of an empty file, which is deleted after the block."""
    if renames_open_files_in(directory):
        with tempfile.TemporaryFile(prefix=new_file.TEMPORARY_PREFIX, dir=directory) as file:
            yield file.fileno()
        return
    new_file.remove_leftovers(directory)
    fd, name = tempfile.mkstemp(prefix=new_file.TEMPORARY_PREFIX, dir=directory)
    try:
        yield fd
    finally:
        os.close(fd)
        files.discard(Path(name))


def has_reflinks(directory: Path) -> bool:
    """Return whether `share_blocks` works in the directory."""
    with temporary_file(directory) as source, temporary_file(directory) as copy, suppress(OSError):
        set_length(source, _CLONED_BYTES)
        return new_file.share_blocks(source, copy)
    return False


class TemporaryFileIo(FileIo):
    """An empty, sparse file that is deleted when it is closed."""

    def __init__(self, directory: Path, name: str, io_route: IoRoute | None = None) -> None:
        with ExitStack() as stack:
            fd = stack.enter_context(temporary_file(directory))
            make_sparse(fd)
            if not renames_open_files_in(directory):
                lock_image(fd, name, shared=False)
            anchors = can_anchor(fd, directory)
            super().__init__(os.dup(fd), name, anchors=anchors, io_route=io_route)
            self._cleanup = stack.pop_all()

    def _release(self) -> None:
        with self._cleanup:
            super()._release()
