"""The old content of blocks that hosts have changed during a backup.

All disks of a backup share a temporary file in the state folder. It only has the blocks that are
not copied yet, one after the other, so it needs no holes and stays as small as possible.
"""

import asyncio
import os
import shutil
import tempfile
from contextlib import suppress
from pathlib import Path

from ..util.threads import run_in_thread
from .base import Buffer, StorageError, StorageFault
from .file.faults import open_error
from .file.io import FileIo

BLOCK_BYTES = 64 << 10
STEP_BLOCKS = 256  # by which the file grows before its file system is asked for space again
RESERVE_BYTES = 1 << 30  # that stay free for others, or a tenth of a small file system

NOT_KEPT, HOLE = 0, 1  # instead of a place
_FIRST_PLACE = 2


class OldBlocks:
    """Keeps blocks until somebody reads them, or until it has `ended`.

    That is a future: its result is the reason. From then on nobody wants old blocks any more.
    """

    def __init__(self, folder: Path) -> None:
        self.ended: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        self._folder = folder
        self._opening = asyncio.Lock()
        self._file: FileIo | None = None  # until the first block comes
        self._free: list[int] = []
        self._next = self._limit = _FIRST_PLACE

    def end(self, reason: str) -> None:
        """Only the first reason counts."""
        if not self.ended.done():
            self.ended.set_result(reason)

    def keep_now(self, data: Buffer) -> int:
        """As `keep`, if that cannot block. Otherwise NOT_KEPT."""
        if not self._has_room:
            return NOT_KEPT
        place = self._next_place()
        assert self._file is not None
        if self._file.write_now(place * BLOCK_BYTES, (data,)):
            return place
        self._free.append(place)
        return NOT_KEPT

    async def keep(self, data: Buffer) -> int:
        """Returns the place of the block. Raises StorageError, also after the end."""
        while not self._has_room:
            async with self._opening:
                if self.ended.done():
                    raise StorageError(StorageFault.GONE, self.ended.result())
                if not self._has_room:
                    await run_in_thread(self._grow)
        if (place := self.keep_now(data)) == NOT_KEPT:
            place = self._next_place()
            assert self._file is not None
            await self._file.write(place * BLOCK_BYTES, (data,))
        return place

    @property
    def _has_room(self) -> bool:
        return bool(self._free) or self._next < self._limit

    def _next_place(self) -> int:
        if self._free:
            return self._free.pop()
        self._next += 1
        return self._next - 1

    def _grow(self) -> None:
        """Raise StorageError if the file system has no room for more blocks."""
        try:
            if self._file is None:
                with tempfile.TemporaryFile(prefix="old-blocks-", dir=self._folder) as file:
                    self._file = FileIo(os.dup(file.fileno()), f"old blocks in {self._folder}")
            space = shutil.disk_usage(self._folder)
        except OSError as error:
            raise open_error(error, str(self._folder)) from error
        reserve_bytes = min(space.total // 10, RESERVE_BYTES)
        if space.free < reserve_bytes + STEP_BLOCKS * BLOCK_BYTES:
            what = "no space left for what hosts change during the backup"
            raise StorageError(
                StorageFault.OUT_OF_SPACE, f"{self._folder}: {what}; free some, and try again"
            )
        self._limit += STEP_BLOCKS

    async def take(self, place: int, into: memoryview) -> None:
        """Fill `into` with the block at this place, and forget it. Raises StorageError."""
        assert self._file is not None
        if not self._file.read_now(place * BLOCK_BYTES, into):
            await self._file.read(place * BLOCK_BYTES, into)
        self._free.append(place)

    async def close(self) -> None:
        """Delete the file after the end. It may wait for calls that hang."""
        async with self._opening:
            if self._file is not None:
                with suppress(StorageError):
                    await self._file.set_size(0)  # or closing it would write it all to the medium
                with suppress(StorageError):
                    await self._file.close()
