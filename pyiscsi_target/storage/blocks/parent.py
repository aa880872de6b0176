"""Finds the zeroes in a differencing disk's parent, and copies from it. `owners` reads its data.

The parent may be smaller than the child, and reads as zeroes beyond its end. A parent of None
behaves like an empty one. The caller decides which parts of the child hide the parent.
"""

from ..base import BackingStore, Provisioning, end_of
from .content import ExtentCursor


async def share_parent(
    parent: BackingStore | None,
    offset_bytes: int,
    length_bytes: int,
    destination: BackingStore,
    at_bytes: int,
) -> int:
    """Copy a range of the parent to another store, like `BackingStore.share`."""
    if parent is None or offset_bytes >= parent.size_bytes:
        return 0
    length_bytes = min(length_bytes, parent.size_bytes - offset_bytes)
    return await parent.share(offset_bytes, length_bytes, destination, at_bytes)


async def parent_zeroes(
    parent: BackingStore | None, offset_bytes: int, length_bytes: int, cursor: ExtentCursor
) -> int:
    """Return how many bytes at the offset are known to be zeroes without reading them."""
    if parent is None:
        return length_bytes
    position = offset_bytes
    end = min(offset_bytes + length_bytes, parent.size_bytes)
    while position < end:
        extent = await cursor.extent_at(parent, position, end)
        if extent.state is Provisioning.MAPPED:
            return position - offset_bytes
        position = end_of(extent)
    return length_bytes


async def parent_is_zero(parent: BackingStore | None, offset_bytes: int, length_bytes: int) -> bool:
    """Return whether the whole range is known to be zeroes without reading it."""
    return await parent_zeroes(parent, offset_bytes, length_bytes, ExtentCursor()) == length_bytes
