"""Settings that a disk inherits from having been served by an older version.

The first version allowed parent images in any directory, and derived the size of some VHDs from
their geometry. Its entries in the identities document have no `format`. Versions that do not know
the keys below preserve them.
"""

from dataclasses import dataclass
from pathlib import Path

from ...storage.base import BackingStore
from ...storage.kept_layers import image_chain
from ...storage.vhdx.disk import VhdxDisk
from .document import IdentityRecord


@dataclass(frozen=True, slots=True)
class LegacySettings:
    """The inherited settings of one disk."""

    # Directories in which parents are allowed, besides the configured ones. None allows any
    # directory, until `legacy_keys` has recorded those that are in use.
    parent_folders: tuple[Path, ...] | None = ()
    served_bytes: int | None = None  # a VHD's size when last served (`storage.vhd.sizes`)


def legacy_settings(record: IdentityRecord | None) -> LegacySettings:
    """Return the inherited settings in a disk's record."""
    if record is None or not record.was_served:
        return LegacySettings()
    is_anywhere = record.is_from_first_version and not record.parent_folders
    served_bytes = record.served_bytes
    # Old versions sized a VHD by its geometry, and recorded neither an image nor `served_bytes`.
    # The value 0 stands for that case. Later versions record `served_bytes` whenever they serve a
    # VHD with an ambiguous size, so a record with only an image inherits no size.
    if served_bytes is None and record.image is None:
        served_bytes = 0
    folders = None if is_anywhere else tuple(map(Path, record.parent_folders))
    return LegacySettings(folders, served_bytes)


def legacy_keys(disk: BackingStore, legacy: LegacySettings) -> IdentityRecord:
    """Return the changes to an open disk's record that preserve its inherited settings.

    If the disk was allowed to have parents in any directory, it is from then on limited to the
    directories that its parents are in now.
    """
    more = IdentityRecord()
    images = list(image_chain(disk))
    if legacy.parent_folders is None:
        folders = {str(Path(parent.file.name).resolve().parent) for parent in images[1:]}
        more |= IdentityRecord(parent_folders=sorted(folders))
    if images and not isinstance(images[0], VhdxDisk):
        # Record a VHD's size even if it is unambiguous, because the image may be merged into a
        # parent that has two possible sizes.
        more |= IdentityRecord(served_bytes=images[0].size_bytes)
    return more
