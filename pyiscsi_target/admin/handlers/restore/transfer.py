"""Receives the content of one disk from the command, and writes it or estimates its size."""

import asyncio
import json
import logging
from collections.abc import AsyncGenerator
from contextlib import suppress
from functools import partial
from struct import Struct

from ....backup.restore.in_place import Estimate, Overwriter, Room
from ....disks.disk import ServedDisk
from ....disks.fixed_space import FixedSpace
from ....disks.tracking.change_tracker import layers
from ....log import log_event
from ....storage.base import BackingStore, Buffer, StorageError, StorageFault
from ....storage.dirty_bitmap import BLOCK_BYTES
from ....storage.file.engine.page_cache import drop_cache
from ....util.threads import run_in_thread
from ...control import Json
from ...control.responses import RestoreDiskResponse
from ...control.streams import StreamingResponse
from .operation import Restore

PIECE = Struct(">QQQQI")
"""Precedes each `Piece` on the control socket: its offset, length, mask and unreadable chunks, and
the number of data bytes that follow. A length of 0 ends a disk."""

_ZEROED_BYTES = 1 << 30  # the most that one call zeroes

_log = logging.getLogger(__name__)


class Transfer(StreamingResponse):
    """Receives the data of a restore, and responds with a line of JSON.

    This base class only checks that the data would fit, and the disk stays online. The subclass
    `Overwrite` writes the data.
    """

    def __init__(
        self,
        response: RestoreDiskResponse,
        disk: ServedDisk,
        store: BackingStore,
        size_bytes: int,
        room: Room | None,
    ) -> None:
        super().__init__(response.report(), _nothing(), self._end)
        self._disk, self._store, self._size_bytes, self._room = disk, store, size_bytes, room
        self._stopped: str | None = None

    def _end(self, reason: str) -> None:
        self._stopped = reason

    async def send_data(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        result: Json = {}
        try:
            await self._run(reader)
        except Exception as error:
            result = {"error": _describe(error)}
        with suppress(OSError):
            writer.write(json.dumps(result).encode() + b"\n")

    async def _run(self, reader: asyncio.StreamReader) -> None:
        await self._receive(reader, estimate := Estimate(self._store, self._room))
        if self._room is not None:
            await run_in_thread(partial(self._room.plan.require, estimate.need_bytes))

    async def _receive(self, reader: asyncio.StreamReader, target: Estimate) -> None:
        position = 0
        while True:
            offset, length, *_ = PIECE.unpack(await reader.readexactly(PIECE.size))
            if not length:
                return await self._zero(target, position, self._size_bytes)
            if length > BLOCK_BYTES or not position <= offset <= self._size_bytes - length:
                raise StorageError(StorageFault.INVALID, "the command sent an invalid range")
            data = await reader.readexactly(length)
            await self._zero(target, position, offset)
            self._before_change()
            await target.write(offset, data)
            position = offset + length

    async def _zero(self, target: Estimate, start: int, end: int) -> None:
        for offset in range(start, end, _ZEROED_BYTES):
            self._before_change()
            await target.zero(offset, min(offset + _ZEROED_BYTES, end))

    def _before_change(self) -> None:
        """Raise StorageError if the transfer must stop before its next piece."""
        if self._stopped is not None:
            raise StorageError(StorageFault.GONE, self._stopped)


class Overwrite(Transfer):
    """Writes the pieces to a disk that is withheld, and zeroes the rest."""

    def __init__(
        self,
        response: RestoreDiskResponse,
        disk: ServedDisk,
        room: Room | None,
        fixed_space: FixedSpace,
        restore: Restore | None,  # None without a server
    ) -> None:
        super().__init__(response, disk, disk.unit.store, disk.unit.store.size_bytes, room)
        self._fixed_space = fixed_space
        self._restore = restore

    def _before_change(self) -> None:
        super()._before_change()
        if self._restore is not None:
            self._restore.before_write()

    async def _run(self, reader: asyncio.StreamReader) -> None:
        disk, store = self._disk, self._store
        if self._room is not None:
            self._room.plan.advice += ", or if the disk has a snapshot, restore that instead"
        await run_in_thread(partial(_drop_caches, store))
        await self._receive(reader, Overwriter(disk, store, self._room))
        await disk.unit.flush()
        await self._fixed_space.allocate(store)
        log_event(_log, logging.INFO, "backup_restored", disk=disk.name)


def _drop_caches(store: BackingStore) -> None:
    """Drop the page cache of the store's files, so that the restore compares with the medium.

    After a failed write-back, the cache has data that the medium lacks.
    """
    for layer in layers(store):
        if (fd := layer.locked_fd) is not None:
            with suppress(OSError):
                drop_cache(fd)


def _describe(error: Exception) -> str:
    if isinstance(error, OSError | EOFError):
        return "the command was interrupted"
    return str(error) if isinstance(error, StorageError) else repr(error)


async def _nothing() -> AsyncGenerator[Buffer]:
    yield b""
