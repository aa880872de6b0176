"""The snapshot operations (take, restore, delete), with their checks and what they discard."""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from ..base import BackingStore, StorageError, StorageFault
from ..file.locks import Locks
from ..kept_layers import KeptLayers
from ..snapshot_names import snapshot_path
from .orphans import ChildIndex, require_no_orphans
from .prepared_child import PreparedChild
from .snapshot_deletion import delete_snapshot, plan_deletion
from .snapshots import (
    list_snapshots,
    prepare_restore,
    prepare_snapshot,
    require_restorable,
    require_takeable,
    restore_snapshot,
    supports_differencing,
    take_snapshot,
)

Step = Callable[[Path, str, Locks | None], object]
"""Called with (image, snapshot name, the caller's locks). Raises StorageError."""

Apply = Callable[..., object]
"""A `Step` that may take further options: see `take_snapshot`."""


@dataclass(frozen=True, slots=True)
class SnapshotChange:
    """One kind of snapshot operation."""

    require: Callable[..., object]  # raises StorageError if `apply` would be rejected
    apply: Apply
    undo: Step | None = None
    loses: Callable[[Path, str], Path] | None = None  # returns the file whose content is lost
    prepare: Callable[[Path, str, BackingStore, KeptLayers], PreparedChild] | None = None

    def check(self, image: Path, name: str, index: ChildIndex, **options: object) -> None:
        """Raise StorageError if the change is not possible. Works while the image is served.

        The change must not delete an image that the `index` lists as configured, or leave an image
        without its parent. Blocking.
        """
        self.require(image, name, **options)
        if self.loses is None:
            return
        lost = self.loses(image, name)
        if lost != image and any(
            disk.name == lost.name and disk.resolve() == lost for disk in index.disks
        ):
            message = f"{lost}: is configured as a disk; detach that disk first"
            raise StorageError(StorageFault.INVALID, message)
        if supports_differencing(image):
            its_own = (image, *(snapshot.path for snapshot in list_snapshots(image)))
            require_no_orphans(lost, but=its_own, index=index)


TAKE = SnapshotChange(
    require_takeable, take_snapshot, undo=delete_snapshot, prepare=prepare_snapshot
)
RESTORE = SnapshotChange(
    require_restorable, restore_snapshot, loses=lambda image, name: image, prepare=prepare_restore
)
DELETE = SnapshotChange(plan_deletion, delete_snapshot, loses=snapshot_path)
