"""Settings that a disk inherits from having been served by an older version.

The first version allowed parent images in any directory, and derived the size of some VHDs from
their geometry. Its entries in the identities document have no `format`. Versions that do not know
the keys below preserve them.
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
class LegacySettings:
    """The inherited settings of one disk."""

    parent_folders: tuple[Path, ...] | None = ()  # additional ones; None allows any, for now
    served_bytes: int | None = None  # see `storage.vhd.sizes`


def legacy_settings(entry: Entry | None) -> LegacySettings:
    """Return the inherited settings in a disk's entry."""
    if entry is None or entry.get("format", "") is None:  # never served
        return LegacySettings()
    folders = entry.get("parent_folders", [] if "format" in entry else None)
    # Versions that record the image also record an ambiguous size, so this is a different file.
    served_bytes = entry.get("served_bytes", None if "image" in entry else 0)
    return LegacySettings(None if folders is None else tuple(map(Path, folders)), served_bytes)


def legacy_keys(disk: BackingStore, legacy: LegacySettings) -> Entry:
    """Return the keys to add to an open disk's entry when it gets a `format`.

    From then on, parents are allowed only in the directories that they are in now.
    """
    more: dict[str, object] = {}
    images = list(image_chain(disk))
    if legacy.parent_folders is None:
        folders = {str(Path(parent.file.name).resolve().parent) for parent in images[1:]}
        more["parent_folders"] = sorted(folders)
    if images and not isinstance(images[0], VhdxDisk):
        # Even if it is unambiguous: an older version may merge it into a parent with two sizes.
        more["served_bytes"] = images[0].size_bytes
    return more


def image_chain(disk: BackingStore | None) -> Iterator[_Image]:
    """Yield the VHD or VHDX behind a store and its parents, skipping filters and overlays."""
    while disk is not None:
        if isinstance(disk, _Image):
            yield disk
        disk = disk.inner if isinstance(disk, FilterStore) else getattr(disk, "parent", None)
