"""Gives a parent a new DataWriteGuid while one of its children stays valid.

The GUID must change before the content does ([MS-VHDX] section 2.2.2), as in a merge. The child
records two GUIDs meanwhile (section 2.6.2.6.3), so that it matches its parent after any crash:

    step    the parent    parent_linkage    parent_linkage2
    1       old           old               new
    2       new           old               new
    3       new           new               new

libvhdi ignores `parent_linkage2`, so it rejects the chain between steps 2 and 3. The child's own
DataWriteGuid does not change.
"""

from collections.abc import Mapping
from uuid import UUID, uuid4

from ...util.rounding import round_up
from ..base import StorageError, StorageFault
from ..blocks.image_file import ImageFile
from .create import pack_locator
from .format import (
    METADATA_TABLE_BYTES,
    PARENT_LINKAGE,
    PARENT_LINKAGE_2,
    PARENT_LOCATOR_ITEM,
    Header,
    MetadataEntry,
    MetadataTableHeader,
    damaged,
)
from .header import read_headers
from .log import LogWriter
from .metadata import Metadata, Span, linkage_patch, read_items, read_metadata, read_regions
from .replay import replay
from .tables import patched_sectors


async def renew_parent(
    child: ImageFile, parent: ImageFile, grandparent: UUID | None
) -> dict[Header, Header]:
    """Give the parent a new DataWriteGuid, and link the child to it. Raises StorageError.

    Returns a map from each file's previous header to its new one. Both files must be writable and
    not open as disks. No BAT is read. `grandparent` is the DataWriteGuid of the parent's parent.
    This also makes blocking calls.
    """
    own, parents = _Editor(child), _Editor(parent)
    old, new = parents.headers.current.data_write_guid, uuid4()
    if not own.metadata().fits_parent(own.headers.current.data_write_guid, old):
        raise StorageError(StorageFault.INVALID, f"{parent.name}: was changed by another program")
    await parent.flush()  # a killed process may have written `old` without syncing it
    if grandparent is not None and grandparent not in parents.metadata().parent_linkages:
        # An interrupted snapshot deletion left the parent and the grandparent with the same GUID,
        # which is all that links them (see `disk`). Record that GUID in the parent's locator before
        # the parent gets a new one.
        await parents.link(grandparent)
    # Parents are also looked up without replaying the log, so the locator must never be torn.
    for patch in _new_locator(child, own.region, _with_linkages(own.metadata().locator, old, new)):
        await own.change(patch)
    await own.log.flush()
    await parents.headers.update(data_write_guid=new)
    await own.link(new)
    return {image.first_header: image.headers.current for image in (own, parents)}


class _Editor:
    """Changes the metadata of a file through its log."""

    def __init__(self, file: ImageFile) -> None:
        self._file = file
        self.headers = read_headers(file)
        self.first_header = self.headers.current
        replay(file, self.headers)
        self.region = read_regions(file, self.headers.current).metadata
        self.log = LogWriter(file, self.headers)

    def metadata(self) -> Metadata:
        return read_metadata(self._file, self.region)

    async def change(self, patch: Mapping[int, bytes]) -> None:
        """Write a patch through the log. It is applied once the previous patch is on the medium."""
        if not self.log.is_open:
            await self.log.begin()
        await self.log.append(await patched_sectors(self._file, patch))
        await self.log.flush()
        await self.log.apply()

    async def link(self, guid: UUID) -> None:
        """Set `parent_linkage` durably, and close the log."""
        await self.change(await linkage_patch(self._file, self.metadata(), guid))
        await self.log.end()


def _with_linkages(locator: Mapping[str, str], first: UUID, second: UUID) -> bytes:
    linkages = {PARENT_LINKAGE: f"{{{first}}}", PARENT_LINKAGE_2: f"{{{second}}}"}
    return pack_locator(linkages | {k: v for k, v in locator.items() if k not in linkages})


def _new_locator(file: ImageFile, region: Span, locator: bytes) -> list[dict[int, bytes]]:
    """Return the patches that write a locator to unused space, and then its table entry."""
    items, at = read_items(file, region), region.start + METADATA_TABLE_BYTES
    for item in sorted(items, key=lambda item: item.offset):
        if at + len(locator) > item.offset:
            at = max(at, round_up(item.offset + item.length, 8))
    if at + len(locator) > region.end:
        raise damaged(file.name, region.name, region.start, "has no room for a Parent Locator")
    old = read_metadata(file, region).items[PARENT_LOCATOR_ITEM]
    entry = MetadataEntry(old.item_id, at - region.start, len(locator), old.flags)
    position = MetadataTableHeader.LAYOUT.size + items.index(old) * MetadataEntry.LAYOUT.size
    return [{at: locator}, {region.start + position: entry.pack()}]
