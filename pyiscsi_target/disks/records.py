"""What is stored about each disk besides its identity: how it was served last.

All disks share a document, so each save writes the entries of all. Disks that are opened together
are therefore read and saved together, and their folders are listed once (`DiskRecords.together`).
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from threading import Lock
from typing import Any

from ..config.model import DiskConfig
from ..state.store import StateError, StateStore
from ..storage.base import StorageError, StorageFault
from ..storage.create import ImageFormat
from ..util.similar_names import SimilarNames
from .images import DOCUMENT, Image, give_images

Entry = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class DiskRecord:
    """How a disk was served last. `size_bytes`: the size of a raw disk; None: any size is right.

    `image`: None if an older version has served it.
    """

    image_format: ImageFormat
    size_bytes: int | None = None
    image: Image | None = None

    @property
    def entry(self) -> Entry:
        """As it is stored."""
        return {
            "format": self.image_format.name.lower(),
            "size_bytes": self.size_bytes,
            **({} if self.image is None else {"image": self.image}),
        }


def last_served(name: str, disk: DiskConfig, entry: Entry | None) -> DiskRecord | None:
    """How the disk was served last, by its entry. None: never. Raises StateError."""
    if entry is None:
        return None
    # Older versions stored no size, and the oldest no format: the file name decided.
    served = entry.get("format", disk.image_format.name.lower())
    if served is None:
        return None
    try:
        return DiskRecord(ImageFormat[served.upper()], entry.get("size_bytes"), entry.get("image"))
    except (AttributeError, KeyError):
        message = f"{DOCUMENT}: disk {name!r} is stored with the unknown format {served!r}"
        raise StateError(message) from None


@contextmanager
def state_errors() -> Iterator[None]:
    """A disk cannot be opened if its state cannot be read or saved."""
    try:
        yield
    except StateError as error:
        raise StorageError(StorageFault.INVALID, str(error)) from error


class DiskRecords:
    """The entries of disks, for a server that has locked the state directory. For any thread."""

    def __init__(self, store: StateStore) -> None:
        self.store = store
        self._lock = Lock()
        self._is_together = False
        self._read: Mapping[str, Entry] | None = None  # during `together`, from the first use on
        self._names: SimilarNames | None = None  # during `together`
        self._changes: dict[str, dict[str, Any]] = {}  # that are not saved yet

    @contextmanager
    def together(self) -> Iterator[None]:
        """Read all entries once, and save all changes of the block at its end.

        Blocking at the end. Raises StateError.
        """
        with self._lock:
            self._is_together, self._names = True, SimilarNames()
        try:
            yield
        finally:
            with self._lock:
                self._is_together, self._read, self._names = False, None, None
                changes, self._changes = self._changes, {}
                self._save(changes)

    def of(self, disk: str) -> Entry | None:
        """The entry of a disk. None: it is unknown. Blocking. Raises StateError."""
        with self._lock:
            entries = self._load() if self._read is None else self._read
            if self._is_together:
                self._read = entries
            if disk not in entries and disk not in self._changes:
                return None
            return {**entries.get(disk, {}), **self._changes.get(disk, {})}

    def change(self, disk: str, changes: Entry) -> None:
        """Store this about a disk, together with other disks. Blocking. Raises StateError."""
        with self._lock:
            if not self._is_together:
                self._save({disk: dict(changes)})
            else:
                self._changes.setdefault(disk, {}).update(changes)

    @property
    def names(self) -> SimilarNames:
        """The names of existing files."""
        return self._names or SimilarNames()

    def _load(self) -> dict[str, Any]:
        disks: dict[str, Any] = (self.store.load(DOCUMENT) or {}).get("disks", {})
        return disks

    def _save(self, changes: Mapping[str, dict[str, Any]]) -> None:
        if not changes:
            return
        with self.store.alone(DOCUMENT):
            disks = self._load()
            if missing := [name for name in changes if name not in disks]:
                message = (
                    f"{self.store.directory}/{DOCUMENT}.json: the entry of disk {missing[0]!r}"
                )
                raise StateError(f"{message} is gone; restore the file from a backup")
            images = {name: one.pop("image") for name, one in changes.items() if "image" in one}
            before = {name: dict(disks[name]) for name in changes}
            for name, one in changes.items():
                disks[name].update(one)
            give_images(disks, images)
            if any(disks[name] != entry for name, entry in before.items()):
                self.store.save(DOCUMENT, {"disks": disks})
