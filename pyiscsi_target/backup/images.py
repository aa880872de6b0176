"""Raw images of disks: whole, with holes, and compared with what the disks really contain.

If the file system lets files share their blocks, an image begins as that of the last backup, and
only what differs is written. So unchanged data takes no space again, and damage in the last backup
does not come along.
"""

import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from hashlib import sha256
from io import FileIO
from itertools import groupby
from pathlib import Path
from typing import TYPE_CHECKING

from ..storage.base import StorageError, StorageFault
from ..storage.blocks.buffers import all_zero
from ..storage.file.allocation import PUNCH, allocate_mode, data_runs
from ..storage.file.durability import sync_file
from ..storage.file.faults import open_error
from ..storage.file.new_file import share_blocks
from .point_in_time import PIECE_BYTES, Piece

if TYPE_CHECKING:
    from hashlib import _Hash as Hash

_HOLE_BYTES = 64 << 10  # zeroes that become a hole in a new image
_ZEROES = bytes(PIECE_BYTES)
_CHANGE_BYTES = 4 << 10  # the least that is written again if blocks are shared


class Progress:
    """Tells how much of all files is done. Each is written, and read again."""

    def __init__(self, all_bytes: int, tell: Callable[[int, int], None]) -> None:
        self._all_bytes, self._tell = all_bytes, tell
        self._before = 0

    def __call__(self, done: int) -> None:
        self._tell(self._before + done, self._all_bytes)

    def next(self, size_bytes: int) -> None:
        self._before += size_bytes


@dataclass(frozen=True, slots=True)
class Image:
    """`digest`: see `digest_of`. `shares`: whether it has all but `written_bytes` from the last."""

    digest: str
    written_bytes: int
    shares: bool


def write_image(
    path: Path, size_bytes: int, pieces: Iterable[Piece], last: Path | None, progress: Progress
) -> Image:
    """Write the new image `path`, and put it on the medium. Raises StorageError.

    `last`: that of the last backup, if there is one.
    """
    with _file(path, "x+b") as file:
        shares = last is not None and _begin_as(last, file)
        file.truncate(size_bytes)
        digest, end, written_bytes = sha256(), 0, 0
        for offset, data in _chunks(pieces, size_bytes):
            _free(file, end, offset)
            written_bytes += _write_changes(file, offset, data, shares=shares)
            _add(digest, offset, data)
            end = offset + len(data)
            progress(end)
        _free(file, end, size_bytes)
        sync_file(file.fileno(), whole=True)
    return Image(digest.hexdigest(), written_bytes, shares)


def copy_image(source: Path, path: Path, progress: Progress) -> str:
    """Copy any file, as `write_image` does. Returns the digest of `source`. Raises StorageError."""
    with _file(source, "rb") as file:
        size_bytes = file.seek(0, os.SEEK_END)
        return write_image(path, size_bytes, _pieces_of(file, size_bytes), source, progress).digest


def digest_of(path: Path, progress: Progress) -> str:
    """The digest of what a file contains: read from the medium, if the system can do that.

    It covers each chunk that is not all zero, and its offset. So holes take no time, and a copy
    without holes has the same digest. Raises StorageError.
    """
    digest = sha256()
    with _file(path, "rb") as file:
        if hasattr(os, "posix_fadvise"):
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
        size_bytes = file.seek(0, os.SEEK_END)
        for offset, data in _chunks(_pieces_of(file, size_bytes), size_bytes):
            _add(digest, offset, data)
            progress(offset + len(data))
    return digest.hexdigest()


def _add(digest: "Hash", offset: int, data: bytearray) -> None:
    digest.update(offset.to_bytes(8, "big"))
    digest.update(data)


def unreliable(folder: Path) -> StorageError:
    """The error if a file that was just written has another digest."""
    message = f"{folder}: does not return what was written to it; use another disk"
    return StorageError(StorageFault.INVALID, message)


def private(path: str, flags: int) -> int:
    """An opener for files that no other user can read."""
    return os.open(path, flags, 0o600)


@contextmanager
def _file(path: Path, mode: str) -> Iterator[FileIO]:
    """Without a buffer: looking for holes moves the position."""
    try:
        with FileIO(path, mode, opener=private) as file:
            yield file
    except OSError as error:
        raise open_error(error, str(path)) from error


def _pieces_of(file: FileIO, size_bytes: int) -> Iterator[Piece]:
    for start, end in data_runs(file.fileno(), 0, size_bytes):
        for offset in range(start, end, PIECE_BYTES):
            file.seek(offset)
            data = file.read(min(PIECE_BYTES, end - offset))
            yield Piece(offset, len(data), data)


def _chunks(pieces: Iterable[Piece], size_bytes: int) -> Iterator[tuple[int, bytearray]]:
    """The disk in chunks of `PIECE_BYTES`, without those that are all zero, whatever the pieces."""
    for index, parts in groupby(_parts(pieces), lambda part: part[0] // PIECE_BYTES):
        start = index * PIECE_BYTES
        chunk = bytearray(min(PIECE_BYTES, size_bytes - start))
        for offset, data in parts:
            chunk[offset - start : offset - start + len(data)] = data
        if not all_zero((chunk,)):
            yield start, chunk


def _parts(pieces: Iterable[Piece]) -> Iterator[tuple[int, memoryview]]:
    """The data, cut where a chunk ends."""
    for piece in pieces:
        offset, data = piece.offset_bytes, memoryview(piece.data or b"")
        while data:
            length = PIECE_BYTES - offset % PIECE_BYTES
            yield offset, data[:length]
            offset, data = offset + length, data[length:]


# Sharing blocks with the last image


def _begin_as(last: Path, file: FileIO) -> bool:
    """Let the empty file share all blocks of `last`, if the file system can do that."""
    with suppress(OSError), open(last, "rb") as source:
        return share_blocks(source.fileno(), file.fileno())
    return False


def _free(file: FileIO, start: int, end: int) -> None:
    """Make a hole where the last image may have data. In a new file there is none."""
    for data_start, data_end in data_runs(file.fileno(), start, end):
        allocate_mode(file.fileno(), PUNCH, data_start, data_end - data_start)


def _write_changes(file: FileIO, offset: int, data: bytearray, *, shares: bool) -> int:
    """Write what the file does not have yet. Returns how much that was."""
    old, unit = _ZEROES[: len(data)], _HOLE_BYTES
    if shares:
        old, unit = _content(file, offset, len(data)), _CHANGE_BYTES
    if old == data:
        return 0

    def change(at: int) -> str:
        part = data[at : at + unit]
        return "" if part == old[at : at + unit] else "hole" if all_zero((part,)) else "data"

    written_bytes = 0
    for kind, run in groupby(range(0, len(data), unit), change):
        places = [*run]
        start, end = places[0], min(places[-1] + unit, len(data))
        if kind == "hole":
            _free(file, offset + start, offset + end)
        elif kind == "data":
            file.seek(offset + start)
            while start < end:
                start += file.write(memoryview(data)[start:end])
            written_bytes += end - places[0]
    return written_bytes


def _content(file: FileIO, offset: int, length: int) -> bytes:
    """What the last backup has there. Empty if that cannot be read: then all is written again."""
    with suppress(OSError):
        file.seek(offset)
        return file.read(length)
    return b""
