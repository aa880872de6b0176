"""Where the content of a disk is: the contract of all kinds of disks.

A kind is one file in this folder, and one row in `storage.schemes.KINDS`. `disk.py` does the rest:
it opens a disk until that succeeds, shows it to hosts, and follows what `look` finds.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path

from ..config.model import Config, DiskConfig
from ..storage.base import BackingStore, StorageError, StorageFault
from ..storage.devices.uses import Use
from ..storage.file.locks import Locks
from ..storage.schemes import kind_of
from .records import DiskRecords


@dataclass(frozen=True, slots=True)
class OpenOptions:
    """Why the content is opened.

    `is_first`: it was not open before. `is_exchanged`: this server itself has changed it.
    `accepted_bytes`: the operator says that the disk may have been cut to this size. `locks`: of
    content that was closed for a moment (see `Backend.keep_locked`).
    """

    is_first: bool = True
    is_exchanged: bool = False
    accepted_bytes: int | None = None
    locks: Locks | None = None


@dataclass(frozen=True, slots=True)
class ProbeResult:
    """What has become of the content while it was open.

    `size_bytes`: what the disk could have now, larger if somebody has extended the medium.
    `allocated_bytes`: the space that it takes. `available_bytes`: how much it can still grow; None:
    it has all its space, or nobody knows. `device`: the number of the block device, if it is
    one. `is_lost`: what is written from now on will be lost. `is_replaced`: something else is in
    its place. `used_here`: how this machine itself may write to it.
    """

    size_bytes: int
    allocated_bytes: int | None = None
    available_bytes: int | None = None
    device: int | None = None
    is_lost: bool = False
    is_replaced: bool = False
    used_here: Use | None = None


class Backend(ABC):
    """The content of one disk, and what is stored about it."""

    config: DiskConfig
    whole: Config
    harm: str | None = None  # why the content could not be opened again, and what to do

    def __init__(
        self, name: str, records: DiskRecords, base_dir: Path, changed: Callable[[], None]
    ) -> None:
        """`changed`: to be called when a look would find something new, if the kind can tell.

        Missing folders are created only below `base_dir`.
        """
        self.name = name
        self.records = records
        self.base_dir = base_dir
        self.changed = changed

    def configure(self, config: DiskConfig, whole: Config) -> None:
        """`whole`: the config that has this disk, with the settings for all disks."""
        self.config = config
        self.whole = whole

    @property
    def path(self) -> Path | None:
        """The file or block device. None: it is in no file."""
        return None

    @abstractmethod
    async def open(self, opening: OpenOptions) -> BackingStore:
        """Open and lock the content, and store how it is served. Raises StorageError.

        It may take long, and is tried again if it fails.
        """

    @abstractmethod
    def require_usable(self) -> None:
        """Raise StorageError if the content could not be opened now. Blocking. Changes nothing."""

    def accept_device(self, *, dry_run: bool = False) -> str:
        """Take the device that is there now for the disk's own, and say which one it is.

        `dry_run`: only say it. Blocking. Raises StorageError.
        """
        raise StorageError(StorageFault.INVALID, f"{self.config.path}: is no block device")

    async def remember_size(self, size_bytes: int) -> None:  # noqa: B027
        """Store that the disk has this size from now on. Raises StorageError."""

    def look(self, store: BackingStore) -> ProbeResult:
        """Look at the content that is open as `store`. Blocking."""
        return ProbeResult(store.size_bytes)

    def image(self, *, is_open: bool) -> Path | None:
        """The file that gets the snapshots. None: there is none. Blocking. Raises StorageError."""
        return None

    def keep_locked(self, store: BackingStore, locks: Locks) -> None:  # noqa: B027
        """Let `locks` keep others from the content while `store` is closed for a moment. Blocking.

        The next `OpenOptions` has these locks. A kind without files needs nothing of this.
        """


def backend_of(path: str) -> type[Backend]:
    """The kind of a disk with this `path`. Its file is loaded when the first disk needs it."""
    module, _, name = kind_of(path).backend.partition(":")
    found: type[Backend] = getattr(import_module(f".{module}", __package__), name)
    return found
