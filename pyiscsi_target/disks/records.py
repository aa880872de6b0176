"""The record of how each disk was last served, stored with its identity.

All disks share one document, so each save rewrites every entry. When many disks are opened,
`DiskRecords.together` batches the reads and writes, and lists each directory only once.
"""

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from threading import Lock

from ..config.model import DiskConfig
from ..state.store import StateError, StateStore
from ..storage.base import StorageError, StorageFault
from ..storage.devices.identity import DeviceIdentity
from ..storage.formats import ImageFormat
from ..storage.images.neighbors import Neighbors
from ..util.similar_names import SimilarNames
from .identity_record import (
    DOCUMENT,
    IdentityRecord,
    ImageRecord,
    Records,
    changing_records,
    load_records,
)
from .images import assign_images


@dataclass(frozen=True, slots=True)
class DiskRecord:
    """How a disk was last served."""

    image_format: ImageFormat
    size_bytes: int | None = None  # of a raw disk; None accepts any size
    image: ImageRecord | None = None  # None if it was served by an older version

    @property
    def entry(self) -> IdentityRecord:
        """The changes that store this record."""
        entry = IdentityRecord(format=self.image_format.name.lower(), size_bytes=self.size_bytes)
        return entry if self.image is None else entry | IdentityRecord(image=self.image)


def last_served(name: str, disk: DiskConfig, entry: IdentityRecord | None) -> DiskRecord | None:
    """Return how a disk was last served, or None if it never was. Raises StateError."""
    if entry is None or not entry.was_served:
        return None
    served = entry.format or disk.image_format.name  # the first version used the file name
    try:
        return DiskRecord(ImageFormat[served.upper()], entry.size_bytes, entry.image)
    except KeyError:
        message = f'{DOCUMENT}: disk "{name}" is recorded with the unknown format {served!r}'
        raise StateError(message) from None


@contextmanager
def state_errors() -> Iterator[None]:
    """Turn a StateError into a StorageError, because a disk cannot be opened without its state."""
    try:
        yield
    except StateError as error:
        raise StorageError(StorageFault.INVALID, str(error)) from error


class DiskRecords:
    """The entries of all disks, for a process that has locked the state directory. Thread-safe."""

    def __init__(self, store: StateStore) -> None:
        self.store = store
        self._lock = Lock()
        self._is_together = False
        self._deferred: frozenset[str] | None = None  # the disks of `together`; None for all
        self._read: Records | None = None  # cached during `together`
        self._names: SimilarNames | None = None  # during `together`
        self._neighbors: Neighbors | None = None  # during `together`
        self._changes: Records = {}  # not saved yet

    @contextmanager
    def together(self, disks: Collection[str] | None = None) -> Iterator[None]:
        """Read the entries only once during the block, and save the changes when it ends.

        If `disks` is given, changes to other disks are still saved immediately. Leaving the block
        is blocking. Raises StateError.
        """
        with self._lock:
            self._is_together, self._names, self._neighbors = True, SimilarNames(), Neighbors()
            self._deferred = None if disks is None else frozenset(disks)
        try:
            yield
        finally:
            with self._lock:
                self._is_together = False
                self._read = self._names = self._neighbors = None
                changes, self._changes = self._changes, {}
                self._save(changes)

    def of(self, disk: str) -> IdentityRecord | None:
        """Return a disk's entry, or None if it is unknown. Blocking. Raises StateError."""
        with self._lock:
            entries = load_records(self.store) if self._read is None else self._read
            if self._is_together:
                self._read = entries
            entry, changes = entries.get(disk), self._changes.get(disk)
            return entry | changes if entry and changes else entry or changes

    def owners_of(self, device: DeviceIdentity) -> list[str]:
        """Return the disks that were last served from this device. Blocking. Raises StateError."""
        with self._lock:
            entries = load_records(self.store).items()
        return [name for name, one in entries if device.matches(one.last_image.device_identity)]

    def change(self, disk: str, changes: IdentityRecord) -> None:
        """Update a disk's entry, deferred during `together`. Blocking. Raises StateError."""
        with self._lock:
            if self._is_together and (self._deferred is None or disk in self._deferred):
                self._changes[disk] = self._changes.get(disk, changes) | changes
            else:
                self._read = None
                self._save({disk: changes})

    @property
    def names(self) -> SimilarNames:
        """An index of existing file names, cached during `together`."""
        return self._names or SimilarNames()

    @property
    def neighbors(self) -> Neighbors:
        """An index of the children and snapshots of images, cached during `together`."""
        return self._neighbors or Neighbors()

    def _save(self, changes: Mapping[str, IdentityRecord]) -> None:
        if not changes:
            return
        with changing_records(self.store) as disks:
            if missing := [name for name in changes if name not in disks]:
                message = (
                    f'{self.store.directory}/{DOCUMENT}.json: the entry of disk "{missing[0]}"'
                )
                raise StateError(f"{message} is missing; restore the file from a backup")
            for name, one in changes.items():
                disks[name] |= one.without("image")
            assign_images(disks, {name: one.image for name, one in changes.items() if one.image})
