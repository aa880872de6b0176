"""Writes a file's cached pages again after a failed sync.

Linux keeps the pages that it could not write, and marks them clean. Whoever opens the file next
would build on data that the medium lacks, and lose later writes too. Evicting the pages instead
could leave half of an update to an image's tables.
"""

import ctypes
import logging
import mmap
import os
import re
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

from ....log import log_event
from ....util.files import status_of
from ...base import StorageError
from ...flush_batch import COPY_FLUSH_S, FlushBatch
from ..allocation import data_runs
from ..file_system import c_library, is_remote
from .blocking import BlockingFile

_WINDOW_BYTES = 1 << 30  # mapped at a time
_CACHED_RUN = re.compile(b"\1{1,256}")  # in the result of `mincore`; its length limits one write

_log = logging.getLogger(__name__)


def rewrite_cache(file: BlockingFile) -> None:
    """Put the file's cached data on the medium, or log why not. Blocking. Linux only."""
    try:
        # A share drops such pages itself, and another server may have written to its file since.
        if not (is_remote(file.fd) or file.is_truncated()):
            _rewrite(file)
    except (OSError, StorageError) as error:
        if _may_be_mounted(file):
            reason = f"{file.name}: writing it again has failed too: {error}"
            log_event(_log, logging.ERROR, "cache_not_written", reason=reason)


def _may_be_mounted(file: BlockingFile) -> bool:
    """Return False if the file is no longer at its path, as after its drive was mounted again."""
    try:
        now = status_of(file.name)
    except OSError:
        return True
    with suppress(OSError):  # a disconnected drive may even fail `fstat`
        return now is not None and now.st_dev == os.fstat(file.fd).st_dev
    return False


def _rewrite(file: BlockingFile) -> None:
    with suppress(OSError):
        # No test can notice this sync, which takes the error of any earlier write-back.
        file.sync()
    unflushed = FlushBatch(flush_s=COPY_FLUSH_S)
    for start, end in _cached_runs(file.fd, file.measure_blocking()):
        for at, stop in data_runs(file.fd, start, end):  # a hole that was read is cached too
            file.write_all(at, (file.read_blocking(at, stop - at),))
            unflushed.add(at, stop - at)
        if unflushed.is_full:
            with unflushed.flushing():
                # No test can notice this sync, which only keeps the drive's other files responsive.
                file.sync()
    file.sync()


def _cached_runs(fd: int, size_bytes: int) -> Iterator[tuple[int, int]]:
    """Yield (start, end) of each run of cached pages, without reading from the drive."""
    library: Any = c_library()
    os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_RANDOM)  # or reading a run would read ahead
    for offset in range(0, size_bytes, _WINDOW_BYTES):
        length = min(_WINDOW_BYTES, size_bytes - offset)
        pages = ctypes.create_string_buffer(-(-length // mmap.PAGESIZE))
        with mmap.mmap(fd, length, offset=offset) as window:
            address = ctypes.c_void_p(ctypes.addressof(ctypes.c_char.from_buffer(window)))
            if library.mincore(address, ctypes.c_size_t(length), pages):
                raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
        for run in _CACHED_RUN.finditer(pages.raw):
            end = min(run.end() * mmap.PAGESIZE, length)
            yield offset + run.start() * mmap.PAGESIZE, offset + end
