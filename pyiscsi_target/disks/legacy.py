"""What a disk keeps from the time when an older version served it.

The first version allowed parents of images in any folder, and took the size of some VHDs from their
geometry. Its entries in the document of the identities have no `format`. Versions that do not know
the keys below leave them as they are.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from ..storage.base import BackingStore
from ..storage.filters import FilterStore
from ..storage.vhd.disk import VhdDisk
from ..storage.vhd.fixed import FixedVhd
from ..storage.vhdx.disk import VhdxDisk
from .records import Entry

_Image = VhdDisk | FixedVhd | VhdxDisk


@dataclass(frozen=True, slots=True)
class Kept:
    """`parent_folders`: where the image may have parents besides; None: anywhere, for now.

    `served_bytes`: see `storage.vhd.sizes`.
    """

    parent_folders: tuple[Path, ...] | None = ()
    served_bytes: int | None = None


def kept_of(entry: Entry | None) -> Kept:
    """What the disk with this entry keeps."""
    if entry is None or entry.get("format", "") is None:  # never served
        return Kept()
    folders = entry.get("parent_folders", [] if "format" in entry else None)
    # Versions that store the image store the size, too, if the file had two. So it is another file.
    served_bytes = entry.get("served_bytes", None if "image" in entry else 0)
    return Kept(None if folders is None else tuple(map(Path, folders)), served_bytes)


def to_keep(disk: BackingStore, kept: Kept) -> Entry:
    """What the entry of an open disk must say besides, as soon as it has a `format`.

    Only the folders that its parents have now are allowed from then on.
    """
    more: dict[str, object] = {}
    images = list(_images(disk))
    if kept.parent_folders is None:
        folders = {str(Path(parent.file.name).resolve().parent) for parent in images[1:]}
        more["parent_folders"] = sorted(folders)
    if images and not isinstance(images[0], VhdxDisk):
        # Also of a VHD with one size: an older version may merge it into a parent that has two.
        more["served_bytes"] = images[0].size_bytes
    return more


def _images(disk: BackingStore | None) -> Iterator[_Image]:
    """The image and its parents, without the file for changes that are discarded."""
    while disk is not None:
        if isinstance(disk, _Image):
            yield disk
        disk = disk.inner if isinstance(disk, FilterStore) else getattr(disk, "parent", None)
