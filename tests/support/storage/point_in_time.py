"""An `PointInTime` whose disks are bytes in memory, for tests of what copies it."""

from collections.abc import Iterator, Mapping

from pyiscsi_target.backup.point_in_time import (
    PIECE_BYTES,
    Piece,
    PointInTime,
    PointInTimeDisk,
    PointInTimeLost,
)
from pyiscsi_target.state.store import Document

BLOCK_BYTES = 64 << 10  # blocks of zeroes become holes


class MemoryInstant(PointInTime):
    """Disks with this content. `lost_after`: so many pieces come before the instant is lost."""

    def __init__(
        self,
        contents: Mapping[str, bytes],
        state: Mapping[str, Document] | None = None,
        *,
        not_ready: Mapping[str, str] | None = None,
        block_size: int = 512,
        lost_after: int | None = None,
    ) -> None:
        self.contents = contents
        self.disks = [
            PointInTimeDisk(name, len(content), block_size, block_size)
            for name, content in contents.items()
        ]
        self.time_s = 1_700_000_000.0
        self.not_ready = not_ready or {}
        self.state = state or {}
        self._left = lost_after

    def read(self) -> Iterator[tuple[PointInTimeDisk, Iterator[Piece]]]:
        for disk in self.disks:
            yield disk, self._pieces(self.contents[disk.name])

    def _pieces(self, content: bytes) -> Iterator[Piece]:
        offset = 0
        while offset < len(content):
            if self._left is not None:
                if self._left == 0:
                    raise PointInTimeLost("the server ended")
                self._left -= 1
            end = offset + BLOCK_BYTES
            is_hole = not any(content[offset:end])
            while end < len(content) and is_hole is not any(content[end : end + BLOCK_BYTES]):
                if not is_hole and end - offset >= PIECE_BYTES:
                    break
                end += BLOCK_BYTES
            end = min(end, len(content))
            yield Piece(offset, end - offset, None if is_hole else content[offset:end])
            offset = end
