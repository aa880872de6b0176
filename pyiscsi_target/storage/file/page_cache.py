"""The rules for mixing O_DIRECT writes with Linux's page cache."""

import asyncio
import mmap
import os
import stat
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager

from .aio import Operation
from .file_system import EXT4, XFS, file_system_type, has_plain_extents

_PAGE_SHIFT = mmap.PAGESIZE.bit_length() - 1
_FOLIO_SHIFT = 2 * _PAGE_SHIFT - 3  # the largest unit of the page cache: 2 MiB with 4 KiB pages


def direct_write_alignment(fd: int) -> int:
    """Return the alignment of asynchronous O_DIRECT writes to the file, or 0 if they are unsafe.

    Readahead can load a page while a direct write to it is in flight. ext4 and XFS invalidate that
    page when the write completes; block devices do not, and would then return stale data. Writes
    are aligned to file system blocks, which also covers 4Kn storage, because a partial block
    serializes all I/O to the file.
    """
    kind = file_system_type(fd) if stat.S_ISREG(os.fstat(fd).st_mode) else 0
    if kind == XFS or (kind == EXT4 and has_plain_extents(fd)):
        return max(mmap.PAGESIZE, os.fstatvfs(fd).f_frsize)
    return 0


class WriteExclusion:
    """Keeps direct and buffered writes out of the same folio.

    If a folio is dirtied while a direct write to another part of it is in flight, the kernel cannot
    invalidate it. The cache then holds stale data, and the next sync fails with EIO.
    """

    __slots__ = ("_changed", "buffered", "direct")

    def __init__(self) -> None:
        self.direct: set[Operation] = set()
        self.buffered: set[Operation] = set()  # those that run in threads
        self._changed: asyncio.Event | None = None

    def direct_ended(self, writes: Iterable[Operation]) -> None:
        """Remove completed writes from `direct`, and wake the buffered writes that wait."""
        self.direct.difference_update(writes)
        if self._changed is not None:
            self._changed.set()
            self._changed = None

    @asynccontextmanager
    async def buffered_write(self, offset_bytes: int, length_bytes: int) -> AsyncIterator[None]:
        """Wait for conflicting direct writes, and keep new ones out until the block ends."""
        write = Operation()
        write.offset_bytes, write.length_bytes = offset_bytes, length_bytes
        self.buffered.add(write)
        try:
            while shares_folio(self.direct, offset_bytes, length_bytes):
                self._changed = self._changed or asyncio.Event()
                await self._changed.wait()
            yield
        finally:
            self.buffered.remove(write)


def shares_folio(writes: Iterable[Operation], offset_bytes: int, length_bytes: int) -> bool:
    """Return whether one of the writes may be in the same folio as a part of the range."""
    start = offset_bytes >> _FOLIO_SHIFT << _FOLIO_SHIFT
    end = -(-(offset_bytes + length_bytes) >> _FOLIO_SHIFT) << _FOLIO_SHIFT
    for write in writes:
        if write.offset_bytes < end and start < write.offset_bytes + write.length_bytes:
            return True
    return False
