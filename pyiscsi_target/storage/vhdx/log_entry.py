"""Build and parse VHDX log entries ([MS-VHDX] section 2.3.1)."""

from collections.abc import Mapping
from dataclasses import dataclass
from uuid import UUID

from .format import (
    LOG_DESCRIPTOR_BYTES,
    LOG_SECTOR_BYTES,
    DataDescriptor,
    DataSector,
    LogEntryHeader,
    ZeroDescriptor,
    sealed,
)

ENTRY_BYTES_MAX = 16 << 20  # larger entries are rejected; typical ones are a few KiB
# The most sectors in an entry that we write, so that its descriptors fit into one sector.
SECTORS_PER_ENTRY_MAX = 126

_LEADING_BYTES, _TRAILING_BYTES = 8, 4
_SIGNATURE_BYTES = 4


@dataclass(frozen=True, slots=True)
class Update:
    """A write at `file_offset`: either `data` (one log sector) or `zero_bytes` of zeroes."""

    file_offset: int
    data: bytes | None
    zero_bytes: int = 0

    @property
    def length_bytes(self) -> int:
        """The number of bytes written."""
        return self.zero_bytes if self.data is None else len(self.data)


def parse_header(sector: bytes, log_guid: UUID, log_length: int) -> LogEntryHeader | None:
    """Parse an entry header. Return None if it is invalid or belongs to a different log."""
    if not sector.startswith(LogEntryHeader.SIGNATURE):
        return None
    header = LogEntryHeader.unpack(sector)
    is_possible = (
        header.log_guid == log_guid
        and header.sequence_number > 0
        and LOG_SECTOR_BYTES <= header.entry_length <= min(log_length, ENTRY_BYTES_MAX)
        and not header.entry_length % LOG_SECTOR_BYTES
        and not header.tail % LOG_SECTOR_BYTES
        and header.tail < log_length
        and _descriptor_bytes(header.descriptor_count) <= header.entry_length
    )
    return header if is_possible else None


def parse_updates(header: LogEntryHeader, entry: bytes) -> list[Update] | None:
    """Return all updates in an entry, or None if any part of it is invalid."""
    if not LogEntryHeader.is_intact(entry):
        return None
    updates: list[Update] = []
    data_at = _descriptor_bytes(header.descriptor_count)
    for index in range(header.descriptor_count):
        at = LogEntryHeader.LAYOUT.size + index * LOG_DESCRIPTOR_BYTES
        descriptor = entry[at : at + LOG_DESCRIPTOR_BYTES]
        sector = entry[data_at : data_at + LOG_SECTOR_BYTES]
        if descriptor.startswith(ZeroDescriptor.SIGNATURE):
            update = _parse_zero(header, descriptor)
        else:
            update = _parse_data(header, descriptor, sector)
            data_at += LOG_SECTOR_BYTES
        if update is None:
            return None
        updates.append(update)
    return updates


def _descriptor_bytes(count: int) -> int:
    """Return the size of the header and descriptors, rounded up to whole log sectors."""
    length = LogEntryHeader.LAYOUT.size + count * LOG_DESCRIPTOR_BYTES
    return -(-length // LOG_SECTOR_BYTES) * LOG_SECTOR_BYTES


def _parse_zero(header: LogEntryHeader, descriptor: bytes) -> Update | None:
    fields = ZeroDescriptor.unpack(descriptor)
    valid = (
        fields.sequence_number == header.sequence_number
        and not fields.zero_length % LOG_SECTOR_BYTES
        and not fields.file_offset % LOG_SECTOR_BYTES
    )
    return Update(fields.file_offset, None, fields.zero_length) if valid else None


def _parse_data(header: LogEntryHeader, descriptor: bytes, sector: bytes) -> Update | None:
    if not descriptor.startswith(DataDescriptor.SIGNATURE) or len(sector) < LOG_SECTOR_BYTES:
        return None
    fields, content = DataDescriptor.unpack(descriptor), DataSector.unpack(sector)
    number = content.sequence_high << 32 | content.sequence_low
    valid = (
        sector.startswith(DataSector.SIGNATURE)
        and fields.sequence_number == header.sequence_number == number
        and not fields.file_offset % LOG_SECTOR_BYTES
    )
    if not valid:
        return None
    return Update(fields.file_offset, fields.leading_bytes + content.data + fields.trailing_bytes)


def entry_length(sector_count: int) -> int:
    """Return the length of an entry that writes `sector_count` sectors."""
    return _descriptor_bytes(sector_count) + sector_count * LOG_SECTOR_BYTES


def build_entry(header: LogEntryHeader, sectors: Mapping[int, bytes]) -> bytes:
    """Build an entry that writes each of `sectors` (LOG_SECTOR_BYTES each) at its file offset."""
    number = header.sequence_number
    high, low = divmod(number, 1 << 32)
    # Pack with the layouts directly, for speed: a batch of first writes has a sector
    # for each write.
    pack_descriptor, pack_sector = DataDescriptor.LAYOUT.pack_into, DataSector.LAYOUT.pack_into
    entry = bytearray(entry_length(len(sectors)))
    descriptor_at, sector_at = LogEntryHeader.LAYOUT.size, _descriptor_bytes(len(sectors))
    entry[:descriptor_at] = header.pack()
    for offset, data in sectors.items():
        leading, trailing = data[:_LEADING_BYTES], data[-_TRAILING_BYTES:]
        pack_descriptor(entry, descriptor_at, trailing, leading, offset, number)
        pack_sector(entry, sector_at, high, data[_LEADING_BYTES:-_TRAILING_BYTES], low)
        entry[descriptor_at : descriptor_at + _SIGNATURE_BYTES] = DataDescriptor.SIGNATURE
        entry[sector_at : sector_at + _SIGNATURE_BYTES] = DataSector.SIGNATURE
        descriptor_at += LOG_DESCRIPTOR_BYTES
        sector_at += LOG_SECTOR_BYTES
    return sealed(entry)
