"""The snapshot operations (take, restore, delete), with their checks and what they discard."""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from ..base import BackingStore
from ..kept_layers import KeptLayers
from ..snapshot_names import snapshot_path
from .prepared_child import PreparedChild
from .snapshots import prepare_restore, prepare_snapshot, require_restorable, require_takeable


@dataclass(frozen=True, slots=True)
class SnapshotChange:
    """One kind of snapshot operation."""

    require: Callable[..., object] | None  # raises StorageError if the operation would be rejected
    loses: Callable[[Path, str], Path] | None = None  # returns the file whose content is lost
    prepare: Callable[[Path, str, BackingStore, KeptLayers], PreparedChild] | None = None


TAKE = SnapshotChange(require_takeable, prepare=prepare_snapshot)
RESTORE = SnapshotChange(
    require_restorable, loses=lambda image, name: image, prepare=prepare_restore
)
DELETE = SnapshotChange(None, loses=snapshot_path)  # `plan_deletion` has its checks
