"""The extents of the parent of a differencing disk, and copies from it. `owners` reads it.

The parent may be smaller than the child, and reads as zeroes beyond its end. A parent of None
behaves like an empty one. The caller decides which parts of the child hide the parent.
"""

from collections.abc import AsyncIterator

from ..base import BackingStore, Extent, Provisioning, end_of

_EXTENTS = 64  # per query


async def share_parent(
    parent: BackingStore | None,
    offset_bytes: int,
    length_bytes: int,
    destination: BackingStore,
    at_bytes: int,
) -> int:
    """See `BackingStore.share`."""
    if parent is None or offset_bytes >= parent.size_bytes:
        return 0
    length_bytes = min(length_bytes, parent.size_bytes - offset_bytes)
    return await parent.share(offset_bytes, length_bytes, destination, at_bytes)


async def parent_extents(
    parent: BackingStore | None, offset_bytes: int, length_bytes: int
) -> AsyncIterator[Extent]:
    """Yield the range as mapped and deallocated extents. Raises StorageError.

    The parent's anchored extents count as deallocated, because the child cannot use their space.
    """
    end = offset_bytes + length_bytes
    parent_end = 0 if parent is None else min(end, parent.size_bytes)
    while parent is not None and offset_bytes < parent_end:
        for extent in await parent.extents(offset_bytes, parent_end - offset_bytes, _EXTENTS):
            is_mapped = extent.state is Provisioning.MAPPED
            state = extent.state if is_mapped else Provisioning.DEALLOCATED
            yield Extent(offset_bytes, extent.length_bytes, state)
            offset_bytes = end_of(extent)
    if offset_bytes < end:
        yield Extent(offset_bytes, end - offset_bytes, Provisioning.DEALLOCATED)


async def parent_zeroes(parent: BackingStore | None, offset_bytes: int, length_bytes: int) -> int:
    """Return how many bytes at the offset are known to be zeroes without reading them."""
    count = 0
    async for extent in parent_extents(parent, offset_bytes, length_bytes):
        if extent.state is Provisioning.MAPPED:
            break
        count += extent.length_bytes
    return count


async def parent_is_zero(parent: BackingStore | None, offset_bytes: int, length_bytes: int) -> bool:
    """Return whether the whole range is known to be zeroes without reading it."""
    return await parent_zeroes(parent, offset_bytes, length_bytes) == length_bytes
