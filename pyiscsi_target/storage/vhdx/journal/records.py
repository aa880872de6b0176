"""The format of the journal.

The file has a fixed size and two halves, which are filled in turn from their start. Each turn has a
higher epoch. A record is little-endian, and has these fields:

    prefix     signature (4 bytes), DataWriteGuid (16), epoch (8)
    extent     kind (4), pages (4), offset in the disk (8), offset in the image file (8)
    payload    WRITTEN: the CRC32C of each page; REWRITING: the pages themselves
    checksum   the CRC32C of all that (4)
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from struct import Struct, iter_unpack, pack
from typing import NamedTuple
from uuid import UUID

from crc32c import crc32c

from ...base import Buffer
from ...blocks.buffers import all_zero
from ..format import KIB, MIB

PAGE_BYTES = 4 * KIB
HALF_BYTES = 4 * MIB
JOURNAL_BYTES = 2 * HALF_BYTES

# The kinds of record. WRITTEN means that the pages are in the image.
WRITTEN = 1
# REWRITING means that pending pages are about to be overwritten, which a kill could
# leave half done.
REWRITING = 2

_SIGNATURE = b"pij1"
_PREFIX = Struct("<4s16sQ")
_EXTENT = Struct("<IIQQ")
_CHECKSUM = Struct("<I")
_PAYLOAD_BYTES = {WRITTEN: _CHECKSUM.size, REWRITING: PAGE_BYTES}  # per page


def written(offset_bytes: int, file_offset: int, data: Sequence[Buffer]) -> bytes:
    """Return the extent and payload of a WRITTEN record."""
    checksums = []
    for buffer in data:
        view = memoryview(buffer)
        if len(view) % PAGE_BYTES and len(data) > 1:  # a page spans two buffers
            return written(offset_bytes, file_offset, (b"".join(data),))
        checksums += [crc32c(view[at : at + PAGE_BYTES]) for at in range(0, len(view), PAGE_BYTES)]
    pages = len(checksums)
    return _EXTENT.pack(WRITTEN, pages, offset_bytes, file_offset) + pack(f"<{pages}I", *checksums)


def rewriting(offset_bytes: int, file_offset: int, data: Buffer) -> bytes:
    """Return the extent and payload of a REWRITING record."""
    return _EXTENT.pack(REWRITING, len(data) // PAGE_BYTES, offset_bytes, file_offset) + data


def prefix_of(data_write_guid: UUID, epoch: int) -> bytes:
    """Return the first bytes of every record of an epoch."""
    return _PREFIX.pack(_SIGNATURE, data_write_guid.bytes_le, epoch)


def seal(prefix: bytes, body: bytes) -> bytes:
    """Return the complete record for a result of `written` or `rewriting`."""
    record = prefix + body
    return record + _CHECKSUM.pack(crc32c(record))


class Record(NamedTuple):
    """A record whose checksum is correct. Its offsets have not been validated."""

    data_write_guid: UUID
    epoch: int
    kind: int
    pages: int
    offset_bytes: int
    file_offset: int
    payload: bytes

    def checksums(self) -> Iterator[int]:
        """Yield the checksum of each page of a WRITTEN record."""
        for (checksum,) in iter_unpack(_CHECKSUM.format, self.payload):
            yield checksum


@dataclass(slots=True)
class Contents:
    """The records of a journal, oldest first.

    `is_damaged` means that the journal has a defect that a killed process cannot have caused.
    """

    records: list[Record] = field(default_factory=list)
    is_damaged: bool = False


def parse(journal: bytes) -> Contents:
    """Return the valid records of a journal, whose content may be arbitrarily damaged."""
    contents = Contents(is_damaged=len(journal) not in (0, JOURNAL_BYTES))
    for start in (0, HALF_BYTES):
        _parse_half(journal[start : start + HALF_BYTES], contents)
    contents.records.sort(key=lambda record: record.epoch)
    return contents


def _parse_half(half: bytes, contents: Contents) -> None:
    if len(half) < _PREFIX.size or not half.startswith(_SIGNATURE):
        contents.is_damaged |= not all_zero((half[len(_SIGNATURE) :],))
        return
    prefix = half[: _PREFIX.size]
    _, guid_bytes, epoch = _PREFIX.unpack(prefix)
    guid = UUID(bytes_le=guid_bytes)
    position = 0
    while half.startswith(prefix, position):
        payload_start = position + _PREFIX.size + _EXTENT.size
        if payload_start > len(half):
            break
        kind, pages, offset_bytes, file_offset = _EXTENT.unpack_from(half, position + _PREFIX.size)
        if kind not in _PAYLOAD_BYTES:
            break
        payload_end = payload_start + pages * _PAYLOAD_BYTES[kind]
        if not half.startswith(_CHECKSUM.pack(crc32c(half[position:payload_end])), payload_end):
            break
        payload = half[payload_start:payload_end]
        record = Record(guid, epoch, kind, pages, offset_bytes, file_offset, payload)
        contents.records.append(record)
        position = payload_end + _CHECKSUM.size
    # A kill can tear only the last record, so a record after an invalid one means damage.
    if half.find(prefix, position + 1) >= 0:
        contents.is_damaged = True
