"""Describes where the bytes of a block image are: in its file, in its parent, or nowhere."""

from collections.abc import Sequence
from enum import Enum, auto
from typing import NamedTuple

from ..base import BackingStore, Extent, Provisioning, append
from .image_file import ImageFile
from .parent import parent_extents


class Source(Enum):
    """Where bytes of a block come from."""

    FILE = auto()
    ZEROES = auto()
    PARENT = auto()


class Piece(NamedTuple):
    """A run of bytes from one source. For FILE, `at_bytes` is the offset in the file."""

    length_bytes: int
    source: Source
    at_bytes: int = 0


def own_sectors_of(pieces: Sequence[Piece], sector_bytes: int) -> int:
    """Return a bit for each sector of the pieces that does not come from the parent."""
    sectors = 0
    for piece in reversed(pieces):
        count = -(-piece.length_bytes // sector_bytes)
        sectors = sectors << count | (0 if piece.source is Source.PARENT else (1 << count) - 1)
    return sectors


async def extents_of(
    pieces: Sequence[Piece],
    offset_bytes: int,
    file: ImageFile,
    parent: BackingStore | None,
    limit: int,
) -> list[Extent]:
    """Return the extents of consecutive pieces that start at `offset_bytes`.

    The result may be truncated after about `limit` extents. Raises StorageError.
    """
    in_file = iter(await _extents_in_file(pieces, file, limit))
    found: list[Extent] = []
    for piece in pieces:
        end = offset_bytes + piece.length_bytes
        match piece.source:
            case Source.ZEROES:
                found.append(Extent(offset_bytes, piece.length_bytes, Provisioning.DEALLOCATED))
            case Source.PARENT:
                async for extent in parent_extents(parent, offset_bytes, piece.length_bytes):
                    append(found, extent)
                    if len(found) > limit:
                        return found
            case Source.FILE:
                while offset_bytes < end:
                    if (part := next(in_file, None)) is None:
                        return found
                    found.append(Extent(offset_bytes, part.length_bytes, part.state))
                    offset_bytes += part.length_bytes
        offset_bytes = end
    return found


async def _extents_in_file(pieces: Sequence[Piece], file: ImageFile, limit: int) -> list[Extent]:
    """Return the file's extents for those pieces that are in the file."""
    ranges = [
        (piece.at_bytes, piece.at_bytes + piece.length_bytes)
        for piece in pieces
        if piece.source is Source.FILE
    ]
    if file.anchors and ranges:
        return await file.extents(ranges, max(limit, len(ranges)))
    return [Extent(at, end - at, Provisioning.MAPPED) for at, end in ranges]
