"""The checksum file next to each image: a digest of every 16 KiB chunk of the disk.

The file always describes the whole disk, even if the image is differencing, and takes 0.1% of the
data's size. It has one record for each 1 MiB block that is not all zero, in ascending order: the
block's number, the first 128 bits of each chunk's SHA-256, and a CRC32C of both. All records have
the same size, so a damaged one affects only its own block.
"""

from collections.abc import Iterator
from hashlib import sha256
from pathlib import Path
from struct import Struct
from typing import BinaryIO

from crc32c import crc32c

from ..storage.base import Buffer
from ..storage.dirty_bitmap import BLOCK_CHUNKS, CHUNK_BYTES
from ..storage.file.errors import mapped_errors
from ..util.files import keeping_drive_errors, suppress_damage, suppress_file_errors
from ..util.regular_file import open_regular
from ..util.rounding import div_round_up

DIGEST_BYTES = 16
ZERO = bytes(DIGEST_BYTES)  # the digest of a chunk of zeroes
NO_DATA = ZERO * BLOCK_CHUNKS  # the digests of an all-zero block, which has no record

_RECORD = Struct(f">Q{len(NO_DATA)}sI")
_ZEROES = bytes(CHUNK_BYTES)


def checksum_file(image: Path) -> Path:
    """Return the path of an image's checksum file."""
    return image.with_name(f"{image.name}.sums")


def digest_of(chunk: Buffer) -> bytes:
    """Return the digest of one chunk."""
    return ZERO if _ZEROES.startswith(chunk) else sha256(chunk).digest()[:DIGEST_BYTES]


def differing(left: Buffer, right: Buffer) -> int:
    """Return the mask of the chunks whose digests differ between two records."""
    if left == right:
        return 0
    return sum(
        1 << chunk
        for chunk, at in enumerate(range(0, len(NO_DATA), DIGEST_BYTES))
        if left[at : at + DIGEST_BYTES] != right[at : at + DIGEST_BYTES]
    )


def pack_record(block: int, digests: Buffer) -> bytes:
    """Return the checksum file's record for a block, including its CRC."""
    body = block.to_bytes(8) + digests
    return body + crc32c(body).to_bytes(4)


def read_records(image: Path, size_bytes: int) -> Iterator[tuple[int, bytes]]:
    """Yield (block, digests) from the intact records. Callers count them to detect damage.

    Raises StorageError if the drive is unreachable.
    """
    last, end = -1, div_round_up(size_bytes, BLOCK_CHUNKS * CHUNK_BYTES)
    path = checksum_file(image)
    with mapped_errors(path), suppress_file_errors(OSError), open_regular(path) as file:
        for index in range(end):
            if (raw := _read_record(file, index)) is None:
                continue
            if len(raw) < _RECORD.size:
                return
            block, digests, crc = _RECORD.unpack(raw)
            if crc == crc32c(raw[:-4]) and last < block < end:
                last = block
                yield block, digests


def _read_record(file: BinaryIO, index: int) -> bytes | None:
    """Return the next record, which has this index, or skip it if it is in a bad sector."""
    with suppress_damage(OSError), keeping_drive_errors():
        return file.read(_RECORD.size)
    file.seek((index + 1) * _RECORD.size)
    return None


class Records:
    """A cursor over the records of a checksum file, for visiting blocks in ascending order."""

    def __init__(self, records: Iterator[tuple[int, bytes]]) -> None:
        self.count = 0  # how many records the cursor has passed
        self._records = records
        self._next = next(records, None)

    def before(self, block: int) -> Iterator[tuple[int, bytes]]:
        """Advance the cursor to `block`, and yield the records that it passes."""
        while self._next is not None and self._next[0] < block:
            record, self._next = self._next, next(self._records, None)
            self.count += 1
            yield record

    def take(self, block: int) -> bytes:
        """Return the digests of a block, skipping any earlier records."""
        found = NO_DATA
        for number, digests in self.before(block + 1):
            if number == block:
                found = digests
        return found
