"""Find the PDUs in the bytes that a connection receives (RFC 7143 section 11.2).

A PDU has these parts. All but the first are optional, and all are multiples of four bytes long:

    Basic Header Segment          48 bytes; its second word has the lengths of the next two segments
    Additional Header Segments    for long CDBs
    Header digest                 CRC32C of both, if negotiated
    Data segment                  padded with zeroes
    Data digest                   CRC32C of data and padding, if negotiated

Nothing else marks the start of a PDU, so the connection must be closed after a bad header digest
or an invalid length.

Connections share a small pool of receive buffers. A connection keeps a buffer only while it holds a
large part of an incomplete PDU; a small part is copied out. Idle sessions therefore hold no buffer,
and the buffer in use stays in the CPU cache. The alternative, a per-connection buffer that grows
under load, needs more code and more memory.
"""

from ..util.memory import page_aligned
from .constants import BHS_LENGTH, OPCODE_MASK, Opcode
from .digest import DIGEST_LENGTH, matches
from .pdu import DATA_SEGMENT_LENGTH_MASK, LENGTHS
from .text import ProtocolError

RECEIVE_BUFFER_LENGTH = 512 * 1024  # bytes; the maximum size of one socket read
SMALL_REST_LENGTH = 16 * 1024  # bytes; up to this, an unfinished PDU is copied out of the buffer

# A sentinel that is returned instead of a data segment whose digest is wrong.
BAD_DIGEST = memoryview(b"")

_NO_MEMORY = memoryview(b"")
_unpack_lengths = LENGTHS.unpack_from

# A received PDU: the offset of its header in the receive buffer, its data segment, and its
# additional header segments.
Frame = tuple[int, memoryview | None, bytes]


class BufferPool:
    """A LIFO pool of free buffers of one size."""

    __slots__ = ("_free", "_keep", "size_bytes")

    def __init__(self, size_bytes: int, keep: int = 8) -> None:
        self.size_bytes = size_bytes
        self._keep = keep
        self._free: list[memoryview] = []

    def take(self) -> memoryview:
        """Return a buffer with arbitrary content."""
        return self._free.pop() if self._free else page_aligned(self.size_bytes)

    def give(self, buffer: memoryview) -> None:
        """Return a buffer to the pool. The caller must not use it afterwards."""
        if len(self._free) < self._keep and len(buffer) == self.size_bytes:
            self._free.append(buffer)

    def shrink(self) -> None:
        """Free the least recently used buffer. The owner calls this periodically."""
        if self._free:
            del self._free[0]


class Framer:
    """The receive buffer of one connection, and the PDUs in it.

    Each round has three steps: fill `writable()` and call `received()`, process `frames()`, and
    finish with `settle()`. The frames are valid until then. Once `broken` is set, no more frames
    are returned.
    """

    __slots__ = (
        "_end",
        "_pool",
        "_rest",
        "_start",
        "broken",
        "data_digest",
        "header_digest",
        "max_segment_length",
        "memory",
    )

    def __init__(self, pool: BufferPool, max_segment_length: int) -> None:
        assert pool.size_bytes > SMALL_REST_LENGTH, "no room to receive"
        self._pool = pool
        self._start = 0
        self._end = 0
        self._rest = b""
        self.memory: memoryview = _NO_MEMORY
        self.max_segment_length = max_segment_length
        self.header_digest = False
        self.data_digest = False
        self.broken: ProtocolError | None = None

    def writable(self) -> memoryview:
        """Return the free part of the receive buffer, which is never empty."""
        if self.memory is _NO_MEMORY:
            self.memory = self._pool.take()
            self._start = self._end = 0
            if not self._rest:
                return self.memory
            self._end = len(self._rest)
            self.memory[: self._end] = self._rest
            self._rest = b""
        return self.memory[self._end :]

    def received(self, length: int) -> None:
        """Count `length` bytes that the owner has put at the beginning of `writable()`."""
        self._end += length

    def frames(self, limit: int) -> list[Frame]:
        """Return up to `limit` complete PDUs, in order."""
        frames: list[Frame] = []
        memory, position, end = self.memory, self._start, self._end
        has_digests = self.header_digest or self.data_digest
        for _ in range(limit if self.broken is None else 0):
            if (data_start := position + BHS_LENGTH) > end:
                break
            (lengths,) = _unpack_lengths(memory, position)
            # With an AHS, `lengths` always exceeds the maximum, because its top byte is set.
            if has_digests or lengths > self.max_segment_length:
                if not (following := self._frame(frames, position, lengths)):
                    break
                position = following
            elif not lengths:
                frames.append((position, None, b""))
                position = data_start
            elif (following := data_start + (lengths + 3 & ~3)) <= end:
                frames.append((position, memory[data_start : data_start + lengths], b""))
                position = following
            else:
                break
        self._start = position
        return frames

    def _frame(self, frames: list[Frame], position: int, lengths: int) -> int:
        """Add the PDU at `position` to `frames`. Return the position after it, 0 if incomplete."""
        memory = self.memory
        if self.header_digest and position + BHS_LENGTH + DIGEST_LENGTH > self._end:
            return 0
        data_length = lengths & DATA_SEGMENT_LENGTH_MASK
        if data_length > self.max_segment_length:
            self.broken = ProtocolError(
                f"DataSegmentLength {data_length} is above MaxRecvDataSegmentLength "
                f"{self.max_segment_length}"
            )
            return 0
        header_end = position + BHS_LENGTH + (lengths >> 24) * 4
        data_start = header_end + DIGEST_LENGTH if self.header_digest else header_end
        if self.header_digest:
            if data_start > self._end:
                return 0
            if not matches(memory[position:header_end], memory, header_end):
                self.broken = ProtocolError("the header digest is wrong")
                return 0
        following = data_start + _framed_length(data_length, self.data_digest)
        if following > self._end:
            return 0
        data: memoryview | None = None
        if data_length:
            data = memory[data_start : data_start + data_length]
            if self.data_digest and not self._data_intact(data_start, following):
                data = BAD_DIGEST
        frames.append((position, data, bytes(memory[position + BHS_LENGTH : header_end])))
        return following

    def _data_intact(self, data_start: int, following: int) -> bool:
        """Check the data digest, which also covers the padding (section 11.2.3)."""
        covered_end = following - DIGEST_LENGTH
        return matches(self.memory[data_start:covered_end], self.memory, covered_end)

    def settle(self) -> int:
        """End the round: keep the unfinished PDU, and return the buffer to the pool if possible.

        Return how many bytes are in the buffer, 0 if the connection does not keep one.
        """
        if self.memory is _NO_MEMORY:
            return 0
        if self.broken is not None:
            self._start = self._end  # discard the rest
        memory, start, end = self.memory, self._start, self._end
        if end - start <= SMALL_REST_LENGTH:
            if start != end:
                self._rest = bytes(memory[start:end])
            self._pool.give(memory)
            self.memory = _NO_MEMORY
            return 0
        needed = self._length_of(memory, start)
        if needed > len(memory):
            self.memory = page_aligned(needed)
        self.memory[: end - start] = memory[start:end]
        self._start, self._end = 0, end - start
        if self.memory is not memory:
            self._pool.give(memory)
        return self._end

    def unfinished_lun(self) -> int:
        """Return the LUN field of the unfinished PDU, -1 if it has not arrived yet."""
        lun = self.memory[self._start + 8 : min(self._start + 16, self._end)]
        return int.from_bytes(lun, "big") if len(lun) == 8 else -1

    def unhandled(self) -> bytes:
        """Return the bytes that have been received, but not returned as frames."""
        return self._rest or bytes(self.memory[self._start : self._end])

    def count_commands(self, data: bytes) -> int:
        """Return how many SCSI Commands begin in `data`, which starts with a PDU."""
        count = position = 0
        while position + BHS_LENGTH <= len(data):
            count += data[position] & OPCODE_MASK == Opcode.SCSI_COMMAND
            position += self._length_of(data, position)
        return count

    def _length_of(self, data: bytes | memoryview, position: int) -> int:
        """Return the length of the PDU at `position`."""
        lengths: int = LENGTHS.unpack_from(data, position)[0]
        return (
            BHS_LENGTH
            + (lengths >> 24) * 4
            + (DIGEST_LENGTH if self.header_digest else 0)
            + _framed_length(lengths & DATA_SEGMENT_LENGTH_MASK, self.data_digest)
        )


def _framed_length(data_length: int, data_digest: bool) -> int:
    """Return the length of a data segment with its padding and digest."""
    if not data_length:
        return 0
    padded = data_length + 3 & ~3
    return padded + DIGEST_LENGTH if data_digest else padded
