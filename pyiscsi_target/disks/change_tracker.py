"""Changed-block tracking: what has changed on a disk since each destination's last backup.

Tracking begins with the first backup of a disk. The bitmaps live in memory and are trusted only
while this process has seen every write. A clean close saves them with a fingerprint of the image
file. The next open deletes that file before any write, and uses it only if the fingerprint still
matches. After a crash, or a change while the server was down, the next backup therefore
reads the whole disk. Block devices and Ceph images have no fingerprint and are not saved.
"""

import asyncio
import json
import os
import stat
import sys
import zlib
from array import array
from contextlib import suppress
from functools import partial
from pathlib import Path

from ..scsi.logical_unit import LogicalUnit
from ..state.state_file import give_to_owner_of
from ..storage.base import BackingStore, StorageError, StorageFault
from ..storage.copy_before_write import CopyBeforeWrite
from ..storage.dirty_bitmap import PAGE_BYTES, DirtyBitmap
from ..storage.file.durability import sync_directory
from ..storage.scratch_file import ScratchFile
from ..storage.tracking_store import TrackingStore
from ..util.threads import run_in_thread
from .backend import Backend, OpenOptions

MAX_DESTINATIONS = 8  # tracked per disk; the least recently used one is dropped
SAVE_TIMEOUT_S = 5.0  # the state directory may hang

_FORMAT = f"1 {sys.byteorder}"

_Bitmaps = dict[str, dict[str, DirtyBitmap]]
"""By destination and backup ID: the changes since that backup, except for the most recent ones.

A destination has up to two, because only its next backup shows whether the last one succeeded.
"""


class ChangeTracker:
    """The state that backups keep for one disk. It follows the disk's store from open to close."""

    def __init__(self, unit: LogicalUnit, state_dir: Path) -> None:
        self.is_restoring = False  # a backup is being restored into the disk
        self.restore_marker = state_dir / f"{unit.name}.restoring"  # exists until that is complete
        self._unit = unit
        self._file = state_dir / f"{unit.name}.changes"
        self._bitmaps: _Bitmaps = {}
        self._filter: TrackingStore | None = None  # has the most recent changes
        self._copy: CopyBeforeWrite | None = None
        self._is_suspended = False
        self._opened: os.stat_result | None = None  # identifies a read-only image file

    @property
    def is_being_copied(self) -> bool:
        """Whether a running backup has yet to finish reading the disk."""
        return self._copy is not None and not self._copy.ended.done()

    # Backups

    def begin_copy(
        self, scratch: ScratchFile, destination: str | None, backup: str, since: str | None
    ) -> tuple[CopyBeforeWrite, bool]:
        """Take a point in time for `backup`. The caller has quiesced the disk.

        Returns the copy, and whether it has only the changes since the backup `since`. Without a
        `destination`, the whole disk is copied and tracking is not affected.
        """
        self._collect()
        wanted = None
        if destination is not None:
            wanted = self._bitmaps.pop(destination, {}).get(since or "")
            self._bitmaps[destination] = {backup: DirtyBitmap()}
            if since is not None and wanted is not None:
                self._bitmaps[destination][since] = later = DirtyBitmap()
                later.update(wanted)
            for old in [*self._bitmaps][:-MAX_DESTINATIONS]:
                del self._bitmaps[old]
        if self._filter is None:
            self._filter = TrackingStore(self._unit.store)
            self._unit.take_store(self._filter, self._unit.settings)
        self._copy = self._filter.copy = CopyBeforeWrite(self._filter.inner, scratch, wanted)
        self._copy.ended.add_done_callback(lambda _: self._end_copy())
        return self._copy, wanted is not None

    def copy_of_constant(self, store: BackingStore, scratch: ScratchFile) -> CopyBeforeWrite:
        """Return a copy of a store beneath the disk that hosts cannot change."""
        self._copy = CopyBeforeWrite(store, scratch)
        return self._copy

    def _end_copy(self) -> None:
        if self.is_being_copied:  # by the next backup
            return
        self._copy = None
        if self._filter is not None:
            self._filter.copy = None
            if not self._bitmaps and self._unit.store is self._filter:
                self._unit.take_store(self._filter.inner, self._unit.settings)
                self._filter = None

    def _collect(self) -> None:
        """Move the most recent changes into every bitmap."""
        if self._filter is None:
            return
        if self._filter.was_resized:
            self._bitmaps, self._filter.was_resized = {}, False
        for bitmaps in self._bitmaps.values():
            for bitmap in bitmaps.values():
                bitmap.update(self._filter.changes)
        self._filter.changes = DirtyBitmap()

    def forget(self, destination: str) -> None:
        """Stop tracking changes for a destination."""
        self._bitmaps.pop(destination, None)
        self._end_copy()

    def invalidate(self, reason: str) -> None:
        """Drop all bitmaps and fail a running copy, because the content may change unseen."""
        self._bitmaps = {}
        if self._copy is not None:
            self._copy.end(reason)

    # Opening and closing

    async def open(self, backend: Backend, options: OpenOptions) -> BackingStore:
        """Open the backend's store, and load the saved bitmaps. Raises StorageError."""
        if not self._is_suspended:
            self.invalidate("it was reopened")
            self._bitmaps = await run_in_thread(partial(self._load, backend.path))
        return await backend.open(options)

    def attach(self, store: BackingStore) -> BackingStore:
        """Return what the logical unit must use for a store that was just opened."""
        self._is_suspended, self._filter = False, None
        if not self._bitmaps and not self.is_being_copied:
            return store
        self._filter = TrackingStore(store)
        if self._copy is not None:
            self._filter.copy = self._copy
            self._copy.resume(store)
        return self._filter

    async def suspend(self, *, keeps_content: bool) -> None:
        """Prepare for the store to be closed and reopened, as for a snapshot."""
        self._collect()
        if not keeps_content or self._filter is None or not self._unit.store.is_ready:
            self.invalidate("its image was replaced")
            self._filter = None
            return
        self._is_suspended = True
        if self._copy is not None:
            await self._copy.suspend()

    async def close(self, backend: Backend, store: BackingStore) -> None:
        """Close the store, and save the bitmaps if that succeeds. Raises StorageError."""
        self._collect()
        bitmaps = {} if self._is_suspended else self._bitmaps
        self.invalidate("it was closed")
        self._is_suspended = False
        path, descriptor = backend.path, store.locked_fd
        opened = self._opened if bitmaps else None
        if bitmaps and descriptor is not None:
            with suppress(OSError):
                opened = await run_in_thread(partial(os.fstat, descriptor))
        await store.close()
        if opened is not None and path is not None:
            with suppress(OSError):  # including a timeout; the next backup then reads everything
                async with asyncio.timeout(SAVE_TIMEOUT_S):
                    await run_in_thread(partial(self._save, bitmaps, path, opened))

    def _save(self, bitmaps: _Bitmaps, image: Path, opened: os.stat_result) -> None:
        status = image.stat()
        if not stat.S_ISREG(status.st_mode) or not os.path.samestat(status, opened):
            return
        listed = [(*ids, bitmap) for ids, bitmap in _flattened(bitmaps).items()]
        pages = [(destination, backup, [*bitmap.pages]) for destination, backup, bitmap in listed]
        header = json.dumps([_FORMAT, _fingerprint(status), pages]).encode() + b"\n"
        data = (page.tobytes() for *_, bitmap in listed for page in bitmap.pages.values())
        with open(self._file, "wb", opener=partial(os.open, mode=0o600)) as file:
            give_to_owner_of(self._file.parent, file.fileno())
            file.write(zlib.compress(b"".join((header, *data)), 1))  # zlib adds a checksum

    def _load(self, image: Path | None) -> _Bitmaps:
        if os.path.exists(self.restore_marker) and not self.is_restoring:
            raise StorageError(
                StorageFault.INVALID,
                "restoring it from a backup was interrupted; run `pyiscsi-target backups restore`"
                f" again, or delete {self.restore_marker} to serve it as it is",
            )
        self._opened = None
        with suppress(OSError):
            self._opened = None if image is None else image.stat()
        bitmaps: _Bitmaps = {}
        with suppress(OSError, ValueError, zlib.error):
            content = self._file.read_bytes()
            self._file.unlink()
            sync_directory(self._file.parent)
            header, _, data = zlib.decompress(content).partition(b"\n")
            version, fingerprint, pages = json.loads(header)
            if not self._opened or (version, fingerprint) != (_FORMAT, _fingerprint(self._opened)):
                return {}
            offsets = iter(range(0, len(data), PAGE_BYTES))
            for destination, backup, numbers in pages:
                bitmap = bitmaps.setdefault(destination, {})[backup] = DirtyBitmap()
                for number, at in zip(numbers, offsets, strict=False):
                    bitmap.pages[number] = array("Q", data[at : at + PAGE_BYTES])
        return bitmaps


def _flattened(bitmaps: _Bitmaps) -> dict[tuple[str, str], DirtyBitmap]:
    return {
        (destination, backup): bitmap
        for destination, by_backup in bitmaps.items()
        for backup, bitmap in by_backup.items()
    }


def _fingerprint(status: os.stat_result) -> list[int]:
    """Return what changes whenever a file is written or replaced."""
    return [status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns]
