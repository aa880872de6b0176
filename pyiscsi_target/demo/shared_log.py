"""The log that the nodes write to the shared disk, and the check that it is intact.

Each block holds one record, which fills it with the record's number and writer and ends with a
checksum, so that a reader can detect a torn, stale or foreign block.
"""

import asyncio
import struct
from dataclasses import dataclass
from typing import Self

from crc32c import crc32c

from ..client import Session, cdbs

CHUNK_BLOCKS = 128  # per READ and WRITE
_MAGIC = b"FAILOVER"
_HEADER = struct.Struct(">8sQ16s")  # magic, number, writer
_CHECKSUM = struct.Struct(">I")


class DemoFailed(Exception):
    """The disk misbehaved during the demo."""


def expect(condition: bool, message: str) -> None:
    """Raise DemoFailed with the message unless the condition is true."""
    if not condition:
        raise DemoFailed(message)


@dataclass(frozen=True, slots=True)
class Record:
    """A record. Numbers begin at 1, and `writer` is the name of a node."""

    number: int
    writer: str

    def encode(self, block_size: int) -> bytes:
        """Return the whole block."""
        head = _HEADER.pack(_MAGIC, self.number, self.writer.encode())
        body = head * (block_size // len(head))
        body = body[: block_size - _CHECKSUM.size].ljust(block_size - _CHECKSUM.size, b"\0")
        return body + _CHECKSUM.pack(crc32c(body))

    @classmethod
    def decode(cls, block: bytes) -> Self | None:
        """Return the record in a block, or None if the block is not a valid record."""
        magic, number, writer = _HEADER.unpack_from(block)
        name = writer.rstrip(b"\0")
        if magic != _MAGIC or not name.isascii():
            return None
        record = cls(number, name.decode())
        return record if record.encode(len(block)) == block else None


class SharedLog:
    """The records on the disk. Record 1 is in block 1.

    - `writers`: the node that wrote each acknowledged record
    - `lock`: held during each write, so that its holder knows that no other write is in flight
    - `unfinished`: the record in flight when a node lost power; it may or may not reach the disk
    """

    def __init__(self, lun: int) -> None:
        self.writers: dict[int, str] = {}
        self.lock = asyncio.Lock()
        self.unfinished: Record | None = None
        self._lun = lun
        self._block_size = 0

    async def erase(self, session: Session) -> None:
        """Erase the log."""
        self._block_size = (await session.capacity(self._lun)).block_size
        blocks = 1 + len(await self.read(session))
        for start in range(1, 1 + blocks, CHUNK_BLOCKS):
            length = min(CHUNK_BLOCKS, 1 + blocks - start)
            await session.write(self._lun, start, bytes(length * self._block_size))

    async def append(self, session: Session, writer: str) -> int:
        """Write the next record, with FUA, and return its number."""
        async with self.lock:
            number = len(self.writers) + 1
            await self.write(session, Record(number, writer))
            self.writers[number] = writer
            return number

    async def write(self, session: Session, record: Record) -> None:
        data = record.encode(self._block_size)
        await session.write(self._lun, record.number, data, fua=True)

    def begin(self, session: Session, writer: str) -> Record:
        """Send the next record without waiting for the response."""
        self.unfinished = Record(len(self.writers) + 1, writer)
        data = self.unfinished.encode(self._block_size)
        session.submit(self._lun, cdbs.write_16(self.unfinished.number, 1, fua=True), data_out=data)
        return self.unfinished

    async def read(self, session: Session) -> list[Record]:
        """Read the records up to the first block that does not continue the log."""
        size = self._block_size
        found: list[Record] = []
        while True:
            data = await session.read(self._lun, 1 + len(found), CHUNK_BLOCKS)
            for start in range(0, len(data), size):
                record = Record.decode(data[start : start + size])
                if record is None or record.number != len(found) + 1:
                    return found
                found.append(record)

    async def check(self, session: Session) -> int:
        """Compare the records on the disk with the acknowledged ones, and return their number.

        If the unfinished record has reached the disk, it becomes part of the log. Raises
        DemoFailed.
        """
        async with self.lock:
            acknowledged = len(self.writers)
            found = await self.read(session)
        for number, writer in self.writers.items():
            expect(
                number <= len(found),
                f"record {number} of node {writer} was acknowledged but is missing",
            )
            actual = found[number - 1].writer
            expect(
                actual == writer,
                f"node {actual} overwrote record {number} of node {writer}",
            )
        for record in found[acknowledged:]:
            expect(
                record == self.unfinished,
                f"record {record.number} is on the disk, but no node wrote it",
            )
            self.writers[record.number] = record.writer
        self.unfinished = None
        return acknowledged
