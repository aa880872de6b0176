"""Reverts what a failed reload has recorded.

A reload opens disks with their new config before it knows that it will succeed, and each opening
updates the disk's record. If those updates stayed, the checks of the next opening would compare the
image with a config that was never served.
"""

from collections.abc import Collection

from ...state.store import StateStore
from .document import IdentityRecord, Records, changing_records


def roll_back_records(store: StateStore, before: Records, tried: Collection[str]) -> set[str]:
    """Revert the records of the `tried` disks, which a failed reload has opened, to `before`.

    A disk that was never served keeps its new record if its image has just been created, because
    only that record allows `disk delete-image` to remove the file. Returns the names of such disks.
    Blocking. Raises StateError.
    """
    known_files = {record.last_image.file for record in before.values() if record.last_image.file}
    kept = set()
    with changing_records(store) as records:
        for name, record in [*records.items()]:
            former = before.get(name)
            was_served = former is not None and former.was_served
            has_new_image = record.created and record.last_image.file not in known_files
            if name not in tried:
                # If a tried disk has taken over this disk's image, give the image back.
                if former is not None and record.last_image.now in tried:
                    records[name] = record | IdentityRecord(image=former.image)
            elif has_new_image and not was_served:
                kept.add(name)
            elif former is None:
                del records[name]
            else:  # an initiator may have changed the write cache during the reload
                records[name] = former.with_cache_off_by(record.cache_off_by)
    return kept
