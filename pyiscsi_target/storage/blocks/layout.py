"""Describes where the bytes of a block image are: in its file, in its parent, or nowhere."""

from abc import abstractmethod
from collections.abc import Sequence
from enum import Enum, auto
from typing import NamedTuple

from ..base import BackingStore
from .image_file import ImageFile
from .in_use import BlocksInUse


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


class Layer(BackingStore):
    """One block image of a chain. `BlockReader` implements it. Methods raise StorageError."""

    file: ImageFile
    parent: BackingStore | None
    block_bytes: int
    in_use: BlocksInUse
    loads = 0  # how often the pieces of a block had to be loaded from the file

    @abstractmethod
    async def next_pieces(self, offset_bytes: int, end_bytes: int) -> list[Piece]:
        """Return the pieces of the block at the offset, or one piece for an unallocated run."""

    @abstractmethod
    def file_offset_of(self, offset_bytes: int) -> int:
        """Return the file offset of a sector that `own_sectors` has just reported.

        Returns 0 if its block reads as zeroes. The offset is valid until the next `await`, or while
        the block is `in_use`.
        """

    @abstractmethod
    def own_sectors(self, offset_bytes: int, length_bytes: int) -> int | None:
        """Return a bit mask of the sectors in the range that do not come from the parent.

        Bit 0 is the first sector. Returns None if the range needs `load`. The disk must have a
        parent.
        """

    @abstractmethod
    async def load(self, offset_bytes: int, length_bytes: int) -> None:
        """Load the metadata of the range, as far as it is within the disk."""
