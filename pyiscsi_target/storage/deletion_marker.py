"""The deletion marker of a partly deleted snapshot, which may mix two points in time.

Only its own child, which hides everything that has changed, may read such a snapshot. See
`images.snapshot_deletion`.
"""

from pathlib import Path

from ..util.files import exists, is_same_file, lexists
from ..util.remedy import Remedy
from .base import StorageError, StorageFault
from .snapshot_names import image_stem, parse_snapshot_path


def deletion_marker(snapshot: Path) -> Path:
    """Return the path of the file that exists while a snapshot is partly merged."""
    return snapshot.with_name(snapshot.name + ".deleting")


def require_not_partly_deleted(path: Path, child: Path | None) -> None:
    """Raise StorageError (INVALID) if the file is a partly deleted snapshot.

    Such a snapshot may still be opened as the parent of `child`, if `child` is the image from which
    it was taken or another snapshot of that image. Blocking. Raises OSError.
    """
    snapshot = path.resolve()
    parsed = parse_snapshot_path(snapshot)
    if parsed is None or not lexists(deletion_marker(snapshot)):
        return
    image, name = parsed
    if child is not None and _belongs_to(child.resolve(), image):
        return
    remedy = Remedy("Delete snapshot", "delete-snapshot", {"snapshot": name, "disk": str(image)})
    message = (
        "cannot be used, because this snapshot is partly deleted and may mix two points"
        " in time; use another snapshot, and to finish the deletion (with the disk's name instead"
        f" of its file if it is served), run: {remedy}"
    )
    raise StorageError(StorageFault.INVALID, message, subject=path).with_remedy(remedy)


def _belongs_to(child: Path, image: Path) -> bool:
    """Return whether a file may be the image or one of its snapshots."""
    # If the image was moved or renamed, `child` cannot be compared with it. Accept `child`, so that
    # the disk's data stays accessible.
    if not exists(image):
        return True
    is_snapshot = image_stem(child.name).casefold() == image.stem.casefold()
    return is_same_file(child, image) or (is_snapshot and is_same_file(child.parent, image.parent))
