"""The `restore_disk` request: overwrites one disk with the content that the client sends.

This works in place, for any kind of disk, and leaves its identity, reservations and snapshots
alone. The disk is NOT READY meanwhile. A marker in the state directory keeps it that way if the
restore is interrupted, so hosts never see a mixture of old and new content.
"""

import asyncio
import json
import logging
from collections.abc import AsyncGenerator
from contextlib import suppress
from functools import partial
from struct import Struct

from ...backup.output_file import drop_cache
from ...disks.change_tracker import layers
from ...disks.disk import ServedDisk
from ...disks.restore_marker import RestoreMarker
from ...disks.served import ServedDisks
from ...log import log_event
from ...storage.base import BackingStore, Buffer, StorageError, StorageFault
from ...storage.blocks.content import read_into
from ...storage.dirty_bitmap import BLOCK_BYTES
from ...storage.unavailable import AbsentStore
from ...util.threads import run_in_thread
from ..control import OR_FORCE, ControlError, Json
from ..control.dispatcher import Handler
from ..control.messages import THEN_CONNECTED
from ..control.requests import RestoreDiskRequest
from ..control.streams import StreamingResponse
from .snapshots import initiators_of, reserved_by, unknown_disk

PIECE = Struct(">QQQQI")
"""Precedes each `Piece` on the control socket: its offset, length, mask and unreadable chunks, and
the number of data bytes that follow. A length of 0 ends a disk."""

_COMPARED_BYTES = 4096  # a multiple of every block size
_ZEROED_BYTES = 1 << 30  # in one call

_log = logging.getLogger(__name__)


class RestoreRequests:
    """Restores disks. The dispatcher locks each disk until its transfer has ended."""

    def __init__(self, disks: ServedDisks) -> None:
        self._disks = disks
        self.handlers: dict[str, Handler] = {"restore_disk": self._restore}

    async def _restore(self, request: RestoreDiskRequest) -> Json:
        """Overwrite a disk, and expand it if necessary. A dry run reports who uses the disk."""
        if (disk := self._disks.by_name.get(request.disk)) is None:
            raise unknown_disk(request.disk, self._disks.by_name)
        try:
            return await _begin(disk, request)
        except StorageError as error:
            raise ControlError(f'disk "{disk.name}": {error}') from error


async def _begin(disk: ServedDisk, request: RestoreDiskRequest) -> Json:
    if not request.file_is_missing:
        await _require_restorable(disk, request.size_bytes)
    response = {
        "users": initiators_of(disk.unit),
        "harmful": _why_not_restorable(disk, request),
        "size_bytes": disk.unit.store.size_bytes,
        "is_open": disk.unit.store.is_ready,
    }
    if request.dry_run:
        return response
    try:
        async with disk.unit.tasks.quiesce():
            if reason := _why_not_restorable(disk, request):
                raise ControlError(reason)
            store = await _take_offline(disk, request.size_bytes)
    except TimeoutError:
        raise ControlError(f'disk "{disk.name}" is not responding, and was not changed') from None
    return _Restore({**response, "size_bytes": store.size_bytes}, disk, store)


async def _require_restorable(disk: ServedDisk, size_bytes: int) -> None:
    if disk.config.read_only or disk.config.is_volatile:
        raise ControlError(f'disk "{disk.name}" is read-only or discards its content')
    if disk.unit.store.is_ready:
        if size_bytes > disk.unit.store.size_bytes:
            await disk.check_resize(size_bytes)
    elif not await run_in_thread(RestoreMarker(disk.backend).exists):
        raise ControlError(
            f'disk "{disk.name}" cannot be opened: {disk.why_not_ready}. If its image file is'
            " beyond repair, move the file away and restore again"
        )


def _why_not_restorable(disk: ServedDisk, request: RestoreDiskRequest) -> str | None:
    """Return why the disk cannot be restored without another option, if that is so."""
    if request.force:
        return None
    if disk.tracker.is_being_copied:
        return f'disk "{disk.name}" is being backed up, and the backup would fail; wait{OR_FORCE}'
    if request.connected or not disk.unit.store.is_ready or not (hosts := initiators_of(disk.unit)):
        return None
    owners = [host for host in hosts if host in reserved_by(disk.unit)]
    who = f"{owners[0]}, which has reserved it" if owners else " and ".join(hosts)
    return f'disk "{disk.name}" is in use by {who}; take it offline there{THEN_CONNECTED}'


async def _take_offline(disk: ServedDisk, size_bytes: int) -> BackingStore:
    """Make a quiesced disk NOT READY, and return its store. Raises StorageError."""
    was_ready, disk.tracker.is_restoring = disk.unit.store.is_ready, True
    try:
        if not was_ready:
            await disk.stop_opening()
            await disk.close()
            await disk.open()
        if size_bytes > disk.unit.store.size_bytes:
            await disk.resize(size_bytes)
        await run_in_thread(RestoreMarker(disk.backend).set)
    except BaseException as error:
        disk.tracker.is_restoring = False
        if not was_ready:
            await _keep_offline(disk, str(error))
        raise
    store = disk.unit.store
    disk.tracker.invalidate("it was restored from a backup")
    absent = AbsentStore("is being restored from a backup", store, StorageFault.BUSY)
    disk.unit.take_store(absent, disk.unit.settings)
    disk.unit.content_replaced()
    return store


async def _keep_offline(disk: ServedDisk, reason: str) -> None:
    """Close a partly restored disk. The marker makes every attempt to open it fail."""
    disk.mark_not_ready(StorageError(StorageFault.INVALID, f"restoring it failed: {reason}"))
    await disk.close()
    disk.start_opening()


class _Restore(StreamingResponse):
    """Receives the pieces that have data, zeroes the rest, and responds with a line of JSON."""

    def __init__(self, response: Json, disk: ServedDisk, store: BackingStore) -> None:
        super().__init__(response, _nothing(), self._end)
        self._disk, self._store = disk, store
        self._stopped: str | None = None

    def _end(self, reason: str) -> None:
        self._stopped = reason

    async def send_data(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        disk = self._disk
        result: Json = {}
        try:
            await self._receive(reader)
            await self._store.flush()
            await run_in_thread(RestoreMarker(disk.backend).clear)
        except Exception as error:  # whatever it is, the disk must be closed and retried
            reason = _describe(error)
            result = {"error": reason}
            disk.tracker.is_restoring = False
            await _keep_offline(disk, reason)
        else:
            disk.tracker.is_restoring = False
            disk.unit.take_store(self._store, disk.unit.settings)
            disk.unit.content_replaced()
            log_event(_log, logging.INFO, "backup_restored", disk=disk.name)
        with suppress(OSError):
            writer.write(json.dumps(result).encode() + b"\n")

    async def _receive(self, reader: asyncio.StreamReader) -> None:
        store, position = self._store, 0
        await run_in_thread(partial(_drop_caches, store))
        while True:
            offset, length, *_ = PIECE.unpack(await reader.readexactly(PIECE.size))
            if not length:
                return await self._zero(position, store.size_bytes)
            if length > BLOCK_BYTES or not position <= offset <= store.size_bytes - length:
                raise StorageError(StorageFault.INVALID, "the command sent an invalid range")
            data = await reader.readexactly(length)
            await self._zero(position, offset)
            self._require_running()
            for start, end in await _differences(store, offset, data):
                await store.write(offset + start, (data[start:end],))
            position = offset + length

    async def _zero(self, start: int, end: int) -> None:
        is_thin = self._disk.unit.thin and self._disk.config.kind != "fixed"
        zero = self._store.deallocate if is_thin else self._store.write_zeroes
        for offset in range(start, end, _ZEROED_BYTES):
            self._require_running()
            await zero(offset, min(_ZEROED_BYTES, end - offset))

    def _require_running(self) -> None:
        if self._stopped is not None:
            raise StorageError(StorageFault.GONE, self._stopped)


def _drop_caches(store: BackingStore) -> None:
    """Make comparisons read the medium, which after a failed write-back lacks what is cached."""
    for layer in layers(store):
        if (fd := layer.locked_fd) is not None:
            with suppress(OSError):
                drop_cache(fd)


async def _differences(store: BackingStore, offset: int, data: bytes) -> list[tuple[int, int]]:
    """Return the ranges of `data` that the disk lacks at `offset`, or all if it is unreadable.

    After a snapshot, every range that is written takes new space.
    """
    current = bytearray(len(data))
    try:
        await read_into(store, offset, memoryview(current))
    except StorageError:
        return [(0, len(data))]
    ranges: list[tuple[int, int]] = []
    for start in range(0, len(data), _COMPARED_BYTES) if current != data else ():
        end = min(start + _COMPARED_BYTES, len(data))
        if current[start:end] != data[start:end]:
            ranges.append((ranges.pop()[0] if ranges and ranges[-1][1] == start else start, end))
    return ranges


def _describe(error: Exception) -> str:
    if isinstance(error, OSError | EOFError):
        return "the command was interrupted"
    return str(error) if isinstance(error, StorageError) else repr(error)


async def _nothing() -> AsyncGenerator[Buffer, None]:
    yield b""
