"""The snapshot operations (take, restore, delete), with their checks and what they discard."""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from ..base import BackingStore
from ..file.locks import Locks
from ..kept_layers import KeptLayers
from ..snapshot_names import snapshot_path
from .prepared_child import PreparedChild
from .snapshot_deletion import delete_snapshot, plan_deletion
from .snapshots import (
    prepare_restore,
    prepare_snapshot,
    require_restorable,
    require_takeable,
    restore_snapshot,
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


TAKE = SnapshotChange(
    require_takeable, take_snapshot, undo=delete_snapshot, prepare=prepare_snapshot
)
RESTORE = SnapshotChange(
    require_restorable, restore_snapshot, loses=lambda image, name: image, prepare=prepare_restore
)
DELETE = SnapshotChange(plan_deletion, delete_snapshot, loses=snapshot_path)
