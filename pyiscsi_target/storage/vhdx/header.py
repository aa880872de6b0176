"""The file identifier and the two headers of a VHDX file, of which one is current."""

from dataclasses import replace
from uuid import UUID, uuid4

from ..blocks.image_file import ImageFile
from .format import (
    FILE_BYTES_MAX,
    FILE_IDENTIFIER_OFFSET,
    HEADER_OFFSETS,
    HEADER_SECTION_BYTES,
    HEADER_VERSION,
    LOG_VERSION,
    MIB,
    NO_GUID,
    FileIdentifier,
    Header,
    damaged,
    sealed,
)


class Headers:
    """The two headers of a file (section 2.2.2.1).

    An update writes and flushes one header before the other, so that one is always valid.
    """

    def __init__(self, file: ImageFile, current: Header, current_index: int) -> None:
        self.current = current
        self._file = file
        self._index = current_index
        self._has_own_guid = False  # whether the FileWriteGuid was changed since opening

    async def update(
        self, *, data_write_guid: UUID | None = None, log_guid: UUID | None = None
    ) -> None:
        """Update both headers. The first update also changes the FileWriteGuid.

        Raises StorageError, in which case either the old or the new header is valid.
        """
        self._change(data_write_guid, log_guid)
        for _ in HEADER_OFFSETS:
            offset, structure = self._next()
            await self._file.write(offset, (structure,))
            await self._file.flush()
            self._index ^= 1

    def update_blocking(self, *, log_guid: UUID | None = None) -> None:
        """The blocking version of `update`."""
        self._change(None, log_guid)
        for _ in HEADER_OFFSETS:
            self._file.write_blocking(*self._next())
            self._file.flush_blocking()
            self._index ^= 1

    def _change(self, data_write_guid: UUID | None, log_guid: UUID | None) -> None:
        header = self.current
        if not self._has_own_guid:
            header = replace(header, file_write_guid=uuid4())
            self._has_own_guid = True
        if data_write_guid is not None:
            header = replace(header, data_write_guid=data_write_guid)
        if log_guid is not None:
            header = replace(header, log_guid=log_guid)
        self.current = header

    def _next(self) -> tuple[int, bytes]:
        self.current = replace(self.current, sequence_number=self.current.sequence_number + 1)
        return HEADER_OFFSETS[self._index ^ 1], sealed(self.current.pack())


def read_headers(file: ImageFile) -> Headers:
    """Check that this is a VHDX file and find its current header. Raises StorageError."""
    if file.size_bytes < HEADER_SECTION_BYTES:
        message = f"the file is too small ({file.size_bytes} bytes) for the header section"
        raise damaged(file.name, "VHDX file", file.size_bytes, message)
    if file.size_bytes > FILE_BYTES_MAX:
        message = f"the file is too large ({file.size_bytes} bytes)"
        raise damaged(file.name, "VHDX file", FILE_BYTES_MAX, message)
    signature = FileIdentifier.SIGNATURE
    if file.read_blocking(FILE_IDENTIFIER_OFFSET, len(signature)) != signature:
        message = "this is not a VHDX image, or its beginning was overwritten"
        raise damaged(file.name, "file type identifier", FILE_IDENTIFIER_OFFSET, message)
    found = {
        offset: header
        for offset in HEADER_OFFSETS
        if (header := _read_header(file, offset)) is not None
    }
    if not found:
        raise damaged(file.name, "header", HEADER_OFFSETS[0], "both headers are invalid")
    headers = list(found.values())
    if len({header.sequence_number for header in headers}) == 1 and headers[0] != headers[-1]:
        message = "both headers have the same SequenceNumber"
        raise damaged(file.name, "header", HEADER_OFFSETS[0], message)
    offset = max(found, key=lambda offset: found[offset].sequence_number)
    _check(file, offset, found[offset])
    return Headers(file, found[offset], HEADER_OFFSETS.index(offset))


def damaged_headers(file: ImageFile) -> list[int]:
    """Return the offsets of invalid headers. A file that could be opened has at most one."""
    return [offset for offset in HEADER_OFFSETS if _read_header(file, offset) is None]


def _read_header(file: ImageFile, offset: int) -> Header | None:
    data = file.read_blocking(offset, Header.LAYOUT.size)
    return Header.unpack(data) if Header.is_intact(data) else None


def _check(file: ImageFile, offset: int, header: Header) -> None:
    def require(condition: bool, what: str) -> None:
        if not condition:
            raise damaged(file.name, "header", offset, what)

    require(header.version == HEADER_VERSION, f"Version {header.version} is not {HEADER_VERSION}")
    require(
        header.log_version == LOG_VERSION or header.log_guid == NO_GUID,
        f"LogVersion {header.log_version} is not {LOG_VERSION}, but there is a log to replay",
    )
    for name, value in (("LogOffset", header.log_offset), ("LogLength", header.log_length)):
        require(not value % MIB, f"{name} {value} is not a multiple of 1 MiB")
    if header.log_length or header.log_guid != NO_GUID:
        log_end = header.log_offset + header.log_length
        require(header.log_length > 0, "LogLength is 0, but there is a log to replay")
        require(header.log_offset >= HEADER_SECTION_BYTES, "the log overlaps the header section")
        require(
            log_end <= file.size_bytes,
            f"the log ends at byte {log_end}, beyond the end of the file",
        )
    has_room = header.sequence_number < (1 << 64) - 8
    require(has_room, "SequenceNumber would overflow")
