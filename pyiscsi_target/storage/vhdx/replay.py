"""Replay the log of a VHDX file that was not closed cleanly ([MS-VHDX] sections 2.3.2, 2.3.3).

- If the headers refer to a log that contains no entries, nothing was logged and the file opens.
- If there are entries but no complete sequence, the file is damaged and is rejected.
- Otherwise the newest complete sequence is replayed. If the file must not be written (a read-only
  disk, or a parent in use), it is replayed in memory, with the same result.

This module does not interpret the updates, but they must not modify the headers or the log itself.
"""

import logging
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from ..base import (
    BackingStore,
    Buffer,
    Extent,
    OnComplete,
    OpenFile,
    Provisioning,
    RouteInUse,
    StorageError,
    StorageFault,
)
from ..blocks.image_file import ImageFile
from .format import (
    FILE_BYTES_MAX,
    GIB,
    HEADER_SECTION_BYTES,
    LOG_SECTOR_BYTES,
    MIB,
    NO_GUID,
    REGION_TABLE_BYTES,
    REGION_TABLE_OFFSETS,
    Header,
    LogEntryHeader,
    damaged,
)
from .header import Headers
from .log_entry import Update, parse_header, parse_updates

_LOG_BYTES_MAX = 256 * MIB  # typical logs are a few MiB
# The most log data to checksum is this, plus four times the log's length.
_CHECKED_BYTES_MIN = 64 * MIB
_ZERO_BYTES_MAX = 4 * GIB  # the total that zero descriptors may clear
_MEMORY_BYTES_MAX = 32 * MIB  # the largest total size of entries to replay in memory
# The most sectors to replay in memory. Most of them are zeroes, which share one buffer.
_MEMORY_SECTORS_MAX = 1 << 18
_REGION_TABLES = (REGION_TABLE_OFFSETS[0], REGION_TABLE_OFFSETS[-1] + REGION_TABLE_BYTES)

_SHORTER = (
    "%s: the file has %d bytes, but its log expects %d, so the last unflushed writes were lost;"
    " this is normal after a power failure, but otherwise the file was truncated: restore it from a"
    " backup"
)

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class ActiveSequence:
    """The entries of the active sequence, from tail to head, as (offset in the log, header)."""

    entries: tuple[tuple[int, LogEntryHeader], ...]

    @property
    def head(self) -> LogEntryHeader:
        """The newest entry."""
        return self.entries[-1][1]


class Log:
    """The log of a file that was not closed cleanly."""

    def __init__(self, file: ImageFile, header: Header) -> None:
        self._file = file
        self._header = header
        # Without a budget, overlapping entries could make checksumming take forever.
        self._checksum_budget_bytes = 4 * header.log_length + _CHECKED_BYTES_MIN

    def _read(self, offset: int, length: int) -> bytes:
        """Read from the log, wrapping around at its end."""
        start, size = self._header.log_offset, self._header.log_length
        first = min(length, size - offset)
        data = self._file.read_blocking(start + offset, first)
        return data + self._file.read_blocking(start, length - first) if first < length else data

    def _entry(self, offset: int) -> tuple[LogEntryHeader, list[Update]] | None:
        """Return the entry at `offset`, or None if there is no valid one."""
        sector = self._read(offset, LOG_SECTOR_BYTES)
        header = parse_header(sector, self._header.log_guid, self._header.log_length)
        if header is None:
            return None
        self._checksum_budget_bytes -= header.entry_length
        if self._checksum_budget_bytes < 0:
            raise self._damaged("its entries overlap one another")
        updates = parse_updates(header, self._read(offset, header.entry_length))
        return None if updates is None else (header, updates)

    def active_sequence(self) -> ActiveSequence | None:
        """Return the entries to replay (section 2.3.3), or None if nothing was logged.

        Raises StorageError if there is no complete sequence of entries, or if the file is
        truncated.
        """
        self._require_bounded()
        best: ActiveSequence | None = None
        offset = 0
        while offset < self._header.log_length:
            found, offset = self._sequence_from(offset)
            if found is not None and (
                best is None or found.head.sequence_number > best.head.sequence_number
            ):
                best = found
        if best is None and self._has_entries():
            raise self._damaged("no complete sequence of entries is left")
        if best is not None and best.head.flushed_file_offset > self._file.size_bytes:
            raise self._damaged(
                f"the file had {best.head.flushed_file_offset} bytes and now has"
                f" {self._file.size_bytes}: it was truncated; restore it from a backup"
            )
        if best is not None and best.head.last_file_offset > FILE_BYTES_MAX:
            raise self._damaged(f"LastFileOffset {best.head.last_file_offset} is too large")
        return best

    def _require_bounded(self) -> None:
        if self._header.log_length > _LOG_BYTES_MAX:
            raise self._damaged(f"the log is too large ({self._header.log_length} bytes)")

    def _sequence_from(self, start: int) -> tuple[ActiveSequence | None, int]:
        """Return the complete sequence that starts at `start`, and the next offset to search.

        A sequence that lacks its tail is skipped entirely, because no part of it can contain the
        tail.
        """
        entries: list[tuple[int, LogEntryHeader]] = []
        offset = end = start
        while (found := self._entry(offset % self._header.log_length)) is not None:
            header = found[0]
            if entries and header.sequence_number != entries[-1][1].sequence_number + 1:
                break
            entries.append((offset % self._header.log_length, header))
            offset = end = offset + header.entry_length
        if not entries:
            return None, start + LOG_SECTOR_BYTES
        tail = entries[-1][1].tail
        for index, (at, _) in enumerate(entries):
            if at == tail:
                return ActiveSequence(tuple(entries[index:])), end
        return None, end

    def _has_entries(self) -> bool:
        """Whether there are entries of this log, valid or not."""
        guid = self._header.log_guid.bytes_le
        for start in range(0, self._header.log_length, MIB):
            data = self._read(start, MIB)
            for at in range(0, MIB, LOG_SECTOR_BYTES):
                if data.startswith(LogEntryHeader.SIGNATURE, at) and guid in data[at : at + 64]:
                    return True
        return False

    def updates(self, sequence: ActiveSequence) -> Iterator[Update]:
        """Yield the sequence's updates in order. Raises StorageError for a forbidden update."""
        zero_bytes = 0
        for offset, _ in sequence.entries:
            found = self._entry(offset)
            if found is None:  # the entry was valid when the sequence was found
                raise self._damaged(f"the entry at offset {offset} changed while it was being read")
            for update in found[1]:
                self._require_allowed(update)
                zero_bytes += update.zero_bytes
                if zero_bytes > _ZERO_BYTES_MAX:
                    raise self._damaged("its entries clear an implausibly large range")
                yield update

    def _require_allowed(self, update: Update) -> None:
        start, end = update.file_offset, update.file_offset + update.length_bytes
        log_start = self._header.log_offset
        in_tables = _REGION_TABLES[0] <= start and end <= _REGION_TABLES[1]
        if not in_tables and start < HEADER_SECTION_BYTES:
            raise self._damaged(f"an entry writes into the headers, at byte {start}")
        if start < log_start + self._header.log_length and log_start < end:
            raise self._damaged(f"an entry writes into the log itself, at byte {start}")
        if end > FILE_BYTES_MAX:
            raise self._damaged(f"an entry writes at byte {start}, beyond the maximum file size")

    def _damaged(self, what: str) -> StorageError:
        return damaged(self._file.name, "log", self._header.log_offset, what)


def replay(file: ImageFile, headers: Headers) -> ImageFile:
    """Replay the log if there is one, and return the file to use.

    A file that is read-only is replayed in memory. Raises StorageError.
    """
    header = headers.current
    if header.log_guid == NO_GUID:
        return file
    log = Log(file, header)
    sequence = log.active_sequence()
    if sequence is not None and sequence.head.last_file_offset > file.size_bytes:
        _log.warning(_SHORTER, file.name, file.size_bytes, sequence.head.last_file_offset)
    if file.read_only:
        return file if sequence is None else _replay_in_memory(file, log, sequence)
    headers.update_blocking()
    if sequence is not None:
        _replay_in_file(file, log, sequence)
    headers.update_blocking(log_guid=NO_GUID)
    return file


def _replay_in_file(file: ImageFile, log: Log, sequence: ActiveSequence) -> None:
    for update in log.updates(sequence):
        if update.file_offset + update.length_bytes > file.size_bytes:
            file.set_size_blocking(update.file_offset + update.length_bytes)
        if update.data is None:
            file.zero_blocking(update.file_offset, update.zero_bytes)
        else:
            file.write_blocking(update.file_offset, update.data)
    if sequence.head.last_file_offset > file.size_bytes:
        file.set_size_blocking(sequence.head.last_file_offset)
    file.flush_blocking()


def _replay_in_memory(file: ImageFile, log: Log, sequence: ActiveSequence) -> OverlaidFile:
    if sum(header.entry_length for _, header in sequence.entries) > _MEMORY_BYTES_MAX:
        raise _too_large(file)
    sectors: dict[int, bytes] = {}
    zeroes = bytes(LOG_SECTOR_BYTES)
    size_bytes = max(file.size_bytes, sequence.head.last_file_offset)
    for update in log.updates(sequence):
        data = zeroes if update.data is None else update.data
        end = update.file_offset + update.length_bytes
        if len(sectors) + update.length_bytes // LOG_SECTOR_BYTES > _MEMORY_SECTORS_MAX:
            raise _too_large(file)
        sectors.update(dict.fromkeys(range(update.file_offset, end, LOG_SECTOR_BYTES), data))
        size_bytes = max(size_bytes, end)
    return OverlaidFile(file, sectors, size_bytes)


def _too_large(file: ImageFile) -> StorageError:
    message = "was not closed cleanly, and its log is too large to be replayed in memory"
    advice = "run `disk repair` on it with write access"
    return StorageError(StorageFault.READ_ONLY, message, subject=file.name, advice=advice)


class OverlaidFile:
    """A read-only `ImageFile` whose log is replayed in memory.

    `sectors` (of LOG_SECTOR_BYTES, by offset) replace those of the file. If `size_bytes` is larger
    than the file, the rest reads as zeroes.
    """

    read_only = True
    anchors = False
    locked_fd = None

    def __init__(self, file: ImageFile, sectors: dict[int, bytes], size_bytes: int) -> None:
        self.name = file.name
        self.size_bytes = size_bytes
        self.inner = file
        self._file_bytes = file.size_bytes
        self._sectors = sectors
        self._offsets = sorted(sectors)

    def _has_changed(self, offset_bytes: int, length_bytes: int) -> bool:
        """Whether any part of the range comes from the log or lies beyond the end of the file."""
        end = offset_bytes + length_bytes
        at = bisect_right(self._offsets, offset_bytes - LOG_SECTOR_BYTES)
        return end > self._file_bytes or (at < len(self._offsets) and self._offsets[at] < end)

    @property
    def opened(self) -> OpenFile:
        return self.inner.opened

    def describe_route(self) -> RouteInUse:
        return self.inner.describe_route()

    def read_now(self, offset_bytes: int, into: memoryview) -> bool:
        return not self._has_changed(offset_bytes, len(into)) and self.inner.read_now(
            offset_bytes, into
        )

    def write_now(self, offset_bytes: int, data: Sequence[Buffer]) -> bool:
        return False

    def submit_read(
        self, offset_bytes: int, length_bytes: int, on_complete: OnComplete, token: object
    ) -> bool:
        return not self._has_changed(offset_bytes, length_bytes) and self.inner.submit_read(
            offset_bytes, length_bytes, on_complete, token
        )

    def submit_write(
        self,
        offset_bytes: int,
        data: Sequence[Buffer],
        durable: bool,
        on_complete: OnComplete,
        token: object,
    ) -> bool:
        return False

    async def drain(self) -> None:
        await self.inner.drain()

    def measure_blocking(self) -> int:
        return self.size_bytes

    async def flush(self) -> None:
        pass

    async def extents(self, ranges: Sequence[tuple[int, int]], limit: int) -> list[Extent]:
        """Report everything as mapped, because the log may have data where the file has a hole."""
        return [Extent(at, end - at, Provisioning.MAPPED) for at, end in ranges[:limit]]

    async def available_bytes(self) -> int | None:
        return await self.inner.available_bytes()

    async def send(
        self, offset_bytes: int, length_bytes: int, target: BackingStore, at_bytes: int
    ) -> int:
        if self._has_changed(offset_bytes, length_bytes):
            return 0
        return await self.inner.send(offset_bytes, length_bytes, target, at_bytes)

    async def prefetch(self, offset_bytes: int, length_bytes: int) -> None:
        await self.inner.prefetch(offset_bytes, length_bytes)

    async def close(self) -> None:
        await self.inner.close()

    def close_blocking(self) -> None:
        self.inner.close_blocking()

    def _length_in_file(self, offset_bytes: int, length_bytes: int) -> int:
        """Return how many bytes of the range are in the file. Raises StorageError (SHORT)."""
        if offset_bytes + length_bytes > self.size_bytes:
            message = f"ends at byte {self.size_bytes}"
            raise StorageError(StorageFault.SHORT, message, self.size_bytes, subject=self.name)
        return max(0, min(length_bytes, self._file_bytes - offset_bytes))

    def _replay(self, offset_bytes: int, into: memoryview) -> None:
        """Overlay the log's sectors on data that was read from the file."""
        if not self._has_changed(offset_bytes, len(into)):
            return
        first = offset_bytes - offset_bytes % LOG_SECTOR_BYTES
        for at in range(first, offset_bytes + len(into), LOG_SECTOR_BYTES):
            sector = self._sectors.get(at)
            if sector is not None:
                start, end = max(at, offset_bytes), min(at + len(sector), offset_bytes + len(into))
                into[start - offset_bytes : end - offset_bytes] = sector[start - at : end - at]

    def read_blocking(self, offset_bytes: int, length_bytes: int) -> bytes:
        length = self._length_in_file(offset_bytes, length_bytes)
        found = self.inner.read_blocking(offset_bytes, length) if length else b""
        data = bytearray(found.ljust(length_bytes, b"\0"))
        self._replay(offset_bytes, memoryview(data))
        return bytes(data)

    async def read(self, offset_bytes: int, into: memoryview) -> None:
        length = self._length_in_file(offset_bytes, len(into))
        if length:
            await self.inner.read(offset_bytes, into[:length])
        into[length:] = bytes(len(into) - length)
        self._replay(offset_bytes, into)

    async def read_each(self, reads: Sequence[tuple[int, memoryview]]) -> None:
        for read in reads:
            await self.read(*read)

    def _read_only_error(self) -> StorageError:
        return StorageError(StorageFault.READ_ONLY, "opened read-only", subject=self.name)

    async def write(
        self, offset_bytes: int, data: Sequence[Buffer], *, durable: bool = False
    ) -> None:
        raise self._read_only_error()

    async def receive(self, fd: int, from_bytes: int, offset_bytes: int, length_bytes: int) -> int:
        raise self._read_only_error()

    async def set_size(self, size_bytes: int) -> None:
        raise self._read_only_error()

    async def punch(self, offset_bytes: int, length_bytes: int) -> None:
        raise self._read_only_error()

    async def zero(self, offset_bytes: int, length_bytes: int) -> None:
        raise self._read_only_error()

    async def reserve(self, offset_bytes: int, length_bytes: int) -> None:
        raise self._read_only_error()

    def write_blocking(self, offset_bytes: int, data: Buffer) -> None:
        raise self._read_only_error()

    def flush_blocking(self) -> None:
        pass

    def set_size_blocking(self, size_bytes: int) -> None:
        raise self._read_only_error()

    def zero_blocking(self, offset_bytes: int, length_bytes: int) -> None:
        raise self._read_only_error()
