"""The `restore_disk` request: overwrites one disk with the content that the client sends.

This works in place, for any kind of disk, and leaves its identity, reservations and snapshots
alone. The disk is NOT READY meanwhile. A marker in the state directory keeps it that way if the
restore is interrupted, so hosts never see a mixture of old and new content.

A disk that has lost a parent could not be opened again, so the client writes a `new_image` instead.
"""

import asyncio
import json
import logging
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from struct import Struct

from ...backup.output_file import drop_cache
from ...backup.restore.in_place import Estimate, Overwriter, Room
from ...disks.change_tracker import layers
from ...disks.disk import ServedDisk
from ...disks.fixed_space import FixedSpace
from ...disks.reopening import exchangeable_image, require_known_files
from ...disks.reserves import measure_reserves
from ...disks.restore_marker import RestoreMarker
from ...disks.served import ServedDisks
from ...log import log_event
from ...storage.base import BackingStore, Buffer, StorageError, StorageFault
from ...storage.dirty_bitmap import BLOCK_BYTES
from ...storage.file.locks import Locks, replace_file
from ...storage.file.new_file import TEMPORARY_PREFIX
from ...storage.images.snapshots import drop_unfinished, mapped_errors
from ...storage.space import RESERVE_BYTES, SpacePlan
from ...storage.unavailable import AbsentStore
from ...storage.vhdx.journal.file import discard_journal
from ...util.durability import sync_directory
from ...util.threads import run_in_thread
from ..control import OR_FORCE, ControlError, Json
from ..control.dispatcher import Handler
from ..control.messages import THEN_CONNECTED
from ..control.requests import DiskRequest, RestoreDiskRequest
from ..control.responses import RestoreDiskResponse
from ..control.streams import StreamingResponse
from .snapshots import initiators_of, reserved_by, unknown_disk

PIECE = Struct(">QQQQI")
"""Precedes each `Piece` on the control socket: its offset, length, mask and unreadable chunks, and
the number of data bytes that follow. A length of 0 ends a disk."""

_ZEROED_BYTES = 1 << 30  # the most that one call zeroes

_log = logging.getLogger(__name__)


class RestoreRequests:
    """Restores disks. The dispatcher locks each disk until its transfer has ended."""

    def __init__(self, disks: ServedDisks) -> None:
        self._disks = disks
        self.handlers: dict[str, Handler] = {
            "restore_disk": self._restore,
            "mark_replaced": self._mark_replaced,
        }

    async def _restore(self, request: RestoreDiskRequest) -> Json:
        """Overwrite a disk, and expand it if necessary. A dry run reports who uses the disk."""
        if (disk := self._disks.by_name.get(request.disk)) is None:
            raise unknown_disk(request.disk, self._disks.by_name)
        try:
            if request.new_image is not None and not request.dry_run:
                return await _replace_image(self._disks, disk, request, request.new_image)
            return await _begin(self._disks, disk, request, await self._room_for(disk))
        except StorageError as error:
            raise ControlError(f'disk "{disk.name}": {error}') from error

    async def _mark_replaced(self, request: DiskRequest) -> Json:
        """Make hosts stale before the client puts a restored image at the disk's path."""
        if request.disk in self._disks.by_name:
            ping = await self._disks.ping([request.disk])
            try:
                await self._disks.mark_replaced(request.disk, ping)
            except StorageError as error:
                raise ControlError(f'disk "{request.disk}": {error}') from error
        return {}

    async def _room_for(self, disk: ServedDisk) -> Room | None:
        """Return the space that a restore of the disk may use, or None if it is not a file.

        The space kept free is capped, because a disk may need most of its drive for its own data.
        """
        if disk.path is None or not await run_in_thread(disk.path.is_file):
            return None
        reserves, allocated = await measure_reserves(self._disks)
        limited = {device: min(reserve, RESERVE_BYTES) for device, reserve in reserves.items()}
        # A store reports a size of 0 if its size is unknown, so it cannot count as fully allocated.
        is_allocated = disk in allocated and disk.unit.store.size_bytes > 0
        return Room(SpacePlan(disk.path, "the restore", limited), is_allocated)


async def _begin(
    disks: ServedDisks, disk: ServedDisk, request: RestoreDiskRequest, room: Room | None
) -> Json:
    lost = await run_in_thread(partial(require_known_files, disk))
    if not request.file_is_missing:
        await _require_restorable(disk, request.size_bytes)
        # If one of the disk's open files is no longer at its path, the restored data would not
        # survive a restart.
        if lost:
            raise ControlError(f'disk "{disk.name}" was not changed: {lost[0]}; see `status`')
    has_lost_parent = bool(lost) and all(file.is_parent for file in lost)
    response = RestoreDiskResponse(
        users=initiators_of(disk.unit),
        harmful=_why_not_restorable(disk, request),
        size_bytes=disk.unit.store.size_bytes,
        is_open=disk.unit.store.is_ready,
        has_lost_parent=has_lost_parent or disk.missing_parent is not None,
    )
    if request.dry_run:
        if room is not None and disk.unit.store.is_ready:
            spare_bytes = max(0, await run_in_thread(room.plan.spare_bytes))
            response.spare_blocks = spare_bytes // Estimate(disk.unit.store, room).unit_bytes
        return response.report()
    if request.estimate:
        return _Transfer(response, disk, disk.unit.store, request.size_bytes, room)
    fixed_space = await disk.fixed_space(room.plan.reserves if room else None)
    async with _paused_for_restore(disks, disk, request):
        store = await _take_offline(disk, request.size_bytes)
    response.size_bytes = store.size_bytes
    return _Restore(response, disk, store, room, fixed_space)


async def _replace_image(
    disks: ServedDisks, disk: ServedDisk, request: RestoreDiskRequest, name: str
) -> Json:
    """Serve the standalone image with this name instead of the disk's chain."""
    image = await run_in_thread(partial(exchangeable_image, disk, keeps_content=False))
    if image is None or not name.startswith(TEMPORARY_PREFIX) or name != Path(name).name:
        raise ControlError(f'the image of disk "{disk.name}" cannot be replaced with {name}')

    def replace(locks: Locks) -> None:
        with mapped_errors(image):
            locks.lock(image)
            drop_unfinished(image)
            replace_file(image.with_name(name), image, locks)
            discard_journal(image)
            sync_directory(image.parent)
        RestoreMarker(disk.backend).clear()

    async with _paused_for_restore(disks, disk, request):
        try:
            await disk.exchange(replace)
        finally:
            disk.unit.content_replaced()
    log_event(_log, logging.INFO, "backup_restored", disk=disk.name)
    return {}


@asynccontextmanager
async def _paused_for_restore(
    disks: ServedDisks, disk: ServedDisk, request: RestoreDiskRequest
) -> AsyncIterator[None]:
    """Pause a disk that may be restored, and make its absent hosts stale."""
    ping = await disks.ping([disk.name])
    try:
        async with disk.unit.tasks.quiesce():
            if reason := _why_not_restorable(disk, request):
                raise ControlError(reason)
            await disks.mark_replaced(disk.name, ping)
            yield
    except TimeoutError:
        raise ControlError(f'disk "{disk.name}" is not responding, and was not changed') from None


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
    """Return why restoring the disk requires `force` or `connected`, or None if it does not."""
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
    """Close a partly restored disk. Its `RestoreMarker` makes every attempt to open it fail."""
    disk.mark_not_ready(StorageError(StorageFault.INVALID, f"restoring it failed: {reason}"))
    await disk.close()
    disk.start_opening()


class _Transfer(StreamingResponse):
    """Receives the data of a restore, and responds with a line of JSON.

    This base class only checks that the data would fit, and the disk stays online. The subclass
    `_Restore` writes the data.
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
            self._require_running()
            await target.write(offset, data)
            position = offset + length

    async def _zero(self, target: Estimate, start: int, end: int) -> None:
        for offset in range(start, end, _ZEROED_BYTES):
            self._require_running()
            await target.zero(offset, min(offset + _ZEROED_BYTES, end))

    def _require_running(self) -> None:
        if self._stopped is not None:
            raise StorageError(StorageFault.GONE, self._stopped)


class _Restore(_Transfer):
    """Writes the pieces to a disk that is offline, and zeroes the rest."""

    def __init__(
        self,
        response: RestoreDiskResponse,
        disk: ServedDisk,
        store: BackingStore,
        room: Room | None,
        fixed_space: FixedSpace,
    ) -> None:
        super().__init__(response, disk, store, store.size_bytes, room)
        self._fixed_space = fixed_space

    async def _run(self, reader: asyncio.StreamReader) -> None:
        disk, store = self._disk, self._store
        if self._room is not None:
            self._room.plan.advice += ", or if the disk has a snapshot, restore that instead"
        try:
            await run_in_thread(partial(_drop_caches, store))
            await self._receive(reader, Overwriter(disk, store, self._room))
            await store.flush()
            await self._fixed_space.allocate(store)
            await run_in_thread(RestoreMarker(disk.backend).clear)
        except Exception as error:
            # After any error, close the partly restored disk, and keep it offline.
            disk.tracker.is_restoring = False
            await _keep_offline(disk, _describe(error))
            raise
        disk.tracker.is_restoring = False
        disk.unit.take_store(store, disk.unit.settings)
        disk.unit.content_replaced()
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


async def _nothing() -> AsyncGenerator[Buffer, None]:
    yield b""
