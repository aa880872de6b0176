"""The request `backup`: all disks and the state at one instant, and then their content.

Commands of hosts wait only until every disk has a store that keeps what they change
(`storage.copy_before_write`).
"""

import asyncio
import json
import re
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Mapping
from dataclasses import asdict
from functools import partial
from struct import Struct
from time import time

from ...backup.point_in_time import PointInTimeDisk
from ...disks.disk import ServedDisk
from ...disks.reservations import document_name, is_of_one_disk
from ...disks.served import ServedDisks
from ...state.store import DamagedState, Document, StateError, StateStore
from ...storage.base import BackingStore, Buffer, StorageError
from ...storage.before_writes import PIECE_BLOCKS, BeforeWrites, Piece
from ...storage.filters import FilterStore
from ...storage.old_blocks import BLOCK_BYTES, OldBlocks
from ...storage.overlay import OverlayStore
from ...util.threads import run_in_thread
from ..control import ControlError, Json, LongAnswer, one_at_a_time
from .snapshots import held, unknown_disk

PIECE = Struct(">q")
"""Before each piece: how many bytes of data follow; below 0: the length of a hole. 0 comes after
the last piece. Then a line of JSON follows: why the rest is `lost`, or null."""

_DOCUMENT = re.compile(r"([a-z0-9][a-z0-9-]*)\.json(\.1)?")


class BackupRequests:
    """One backup at a time."""

    def __init__(self, disks: ServedDisks) -> None:
        self._disks = disks
        self._old: OldBlocks | None = None  # of the last backup
        self.handlers = {"backup": one_at_a_time(disks.changing, self._backup)}

    async def _backup(self, request: Json) -> Json:
        """Give the instant of these `disks`, with the content of each that is ready."""
        names = list(map(str, request.get("disks") or ()))
        for name in names:
            if name not in self._disks.by_name:
                raise unknown_disk(name, self._disks.by_name)
        if not names:
            raise ControlError("there is no disk to back up; disks in memory do not count")
        if self._old is not None and not self._old.ended.done():
            raise ControlError("another backup is being made; try again when it has ended")
        disks = [self._disks.by_name[name] for name in names]
        state, units = disks[0].place.records.store, self._disks.units
        before = {name: unit.reservations for name, unit in units.items()}
        documents = await run_in_thread(partial(_documents, state, units))
        async with held(self._disks, names) as end_s:
            time_s = time()
            late = {name for name in documents if not is_of_one_disk(name)}
            late |= {
                document_name(name)
                for name, unit in units.items()
                if unit.reservations is not before.get(name)
            }
            try:
                async with asyncio.timeout_at(end_s):
                    documents |= await run_in_thread(partial(_load, state, late))
            except TimeoutError:
                message = f"{state.directory}: does not answer; try again when it does"
                raise ControlError(message) from None
            self._old = old = OldBlocks(state.directory)
            ready = {disk: _instant_of(disk, old) for disk in disks if disk.unit.store.is_ready}
        old.ended.add_done_callback(lambda _: self._take_out(ready, old))
        answer = {
            "time_s": time_s,
            "disks": [asdict(_describe(disk, store)) for disk, store in ready.items()],
            "not_ready": {
                disk.name: disk.why_not_ready or "is being opened"
                for disk in disks
                if disk not in ready
            },
            "state": documents,
        }
        return LongAnswer(answer, _data(ready.values(), old), old.end)

    def _take_out(self, ready: Mapping[ServedDisk, BeforeWrites], old: OldBlocks) -> None:
        for disk, store in ready.items():
            if disk.unit.store is store:
                disk.unit.take_store(store.inner, disk.unit.settings)
        self._disks.end(old.close())


def _instant_of(disk: ServedDisk, old: OldBlocks) -> BeforeWrites:
    """Keep the content that the disk has now. The caller holds its commands."""
    if disk.config.discard_on_exit:  # what hosts write is to be lost; the image stays as it is
        return BeforeWrites(_below_changes(disk.unit.store), old, disk.name)
    store = BeforeWrites(disk.unit.store, old, disk.name)
    disk.unit.take_store(store, disk.unit.settings)
    return store


def _below_changes(store: BackingStore) -> BackingStore:
    while isinstance(store, FilterStore):
        store = store.inner
    assert isinstance(store, OverlayStore)
    assert store.parent is not None
    return store.parent


def _describe(disk: ServedDisk, store: BeforeWrites) -> PointInTimeDisk:
    unit = disk.unit
    return PointInTimeDisk(
        disk.name,
        store.read_bytes,
        unit.block_size,
        unit.settings.physical_block_size,
        disk.allocated_bytes,
    )


def _documents(state: StateStore, disks: Iterable[str]) -> dict[str, Document]:
    """All documents, also those of disks whose state is in Ceph. Blocking. Raises ControlError.

    There may be thousands. So they are read before hosts have to wait, and only what has changed by
    then is read again.
    """
    files = (_DOCUMENT.fullmatch(path.name) for path in state.directory.iterdir())
    return _load(state, {file[1] for file in files if file} | set(map(document_name, disks)))


def _load(state: StateStore, names: Iterable[str]) -> dict[str, Document]:
    found: dict[str, Document] = {}
    for name in names:
        try:
            document = state.load(name)
        except StateError as error:
            if isinstance(error, DamagedState) and is_of_one_disk(name):
                continue  # the disk has lost its reservations
            raise ControlError(str(error)) from error
        if document is not None:
            found[name] = document
    return found


async def _data(stores: Iterable[BeforeWrites], old: OldBlocks) -> AsyncGenerator[Buffer, None]:
    """The content of all disks, one after the other, as `PIECE` says."""
    try:
        async for length, data in _pieces(stores, old):
            yield PIECE.pack(-length if data is None else length)
            if data is not None:
                yield data
        old.end("")
    except StorageError as error:
        old.end(str(error))
    yield PIECE.pack(0) + json.dumps({"lost": old.ended.result() or None}).encode() + b"\n"


async def _pieces(stores: Iterable[BeforeWrites], old: OldBlocks) -> AsyncIterator[Piece]:
    """Ends early if the rest is lost."""
    buffer = memoryview(bytearray(PIECE_BLOCKS * BLOCK_BYTES))
    for store in stores:
        while not old.ended.done() and (pieces := await store.next_pieces(buffer)):
            if old.ended.done():  # so what was read may be wrong
                return
            for piece in pieces:
                yield piece
