"""The record of how each disk was last served, stored with its identity.

All disks share one document, so each save rewrites every entry. When many disks are opened,
`DiskRecords.together` batches the reads and writes, and lists each directory only once.
"""

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from threading import Lock
from typing import Any

from ..config.model import DiskConfig
from ..state.store import StateError, StateStore
from ..storage.base import StorageError, StorageFault
from ..storage.devices.identity import DeviceIdentity
from ..storage.formats import ImageFormat
from ..storage.images.neighbors import Neighbors
from ..util.similar_names import SimilarNames
from .images import DOCUMENT, Image, assign_images, device_of

Entry = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class DiskRecord:
    """How a disk was last served."""

    image_format: ImageFormat
    size_bytes: int | None = None  # of a raw disk; None accepts any size
    image: Image | None = None  # None if it was served by an older version

    @property
    def entry(self) -> Entry:
        """The stored form of this record."""
        return {
            "format": self.image_format.name.lower(),
            "size_bytes": self.size_bytes,
            **({} if self.image is None else {"image": self.image}),
        }


def last_served(name: str, disk: DiskConfig, entry: Entry | None) -> DiskRecord | None:
    """Parse a disk's entry. Return None if it has never been served. Raises StateError."""
    if entry is None:
        return None
    # Older versions recorded no size. The oldest recorded no format and used the file name.
    served = entry.get("format", disk.image_format.name.lower())
    if served is None:
        return None
    try:
        return DiskRecord(ImageFormat[served.upper()], entry.get("size_bytes"), entry.get("image"))
    except (AttributeError, KeyError):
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
        self._read: Mapping[str, Entry] | None = None  # cached during `together`
        self._names: SimilarNames | None = None  # during `together`
        self._neighbors: Neighbors | None = None  # during `together`
        self._changes: dict[str, dict[str, Any]] = {}  # not saved yet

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

    def of(self, disk: str) -> Entry | None:
        """Return a disk's entry, or None if it is unknown. Blocking. Raises StateError."""
        with self._lock:
            entries = self._load() if self._read is None else self._read
            if self._is_together:
                self._read = entries
            if disk not in entries and disk not in self._changes:
                return None
            return {**entries.get(disk, {}), **self._changes.get(disk, {})}

    def owners_of(self, device: DeviceIdentity) -> list[str]:
        """Return the disks that were last served from this device. Blocking. Raises StateError."""
        with self._lock:
            entries = self._load().items()
        return [name for name, one in entries if device.matches(device_of(one.get("image") or {}))]

    def change(self, disk: str, changes: Entry) -> None:
        """Update a disk's entry, deferred during `together`. Blocking. Raises StateError."""
        with self._lock:
            if self._is_together and (self._deferred is None or disk in self._deferred):
                self._changes.setdefault(disk, {}).update(changes)
            else:
                self._read = None
                self._save({disk: dict(changes)})

    @property
    def names(self) -> SimilarNames:
        """An index of existing file names, cached during `together`."""
        return self._names or SimilarNames()

    @property
    def neighbors(self) -> Neighbors:
        """An index of the children and snapshots of images, cached during `together`."""
        return self._neighbors or Neighbors()

    def _load(self) -> dict[str, Any]:
        disks: dict[str, Any] = (self.store.load(DOCUMENT) or {}).get("disks", {})
        return disks

    def _save(self, changes: Mapping[str, dict[str, Any]]) -> None:
        if not changes:
            return
        with self.store.locked(DOCUMENT):
            disks = self._load()
            if missing := [name for name in changes if name not in disks]:
                message = (
                    f'{self.store.directory}/{DOCUMENT}.json: the entry of disk "{missing[0]}"'
                )
                raise StateError(f"{message} is missing; restore the file from a backup")
            images = {name: one.pop("image") for name, one in changes.items() if "image" in one}
            before = {name: dict(disks[name]) for name in changes}
            for name, one in changes.items():
                disks[name].update(one)
            assign_images(disks, images)
            if any(disks[name] != entry for name, entry in before.items()):
                self.store.save(DOCUMENT, {"disks": disks})
