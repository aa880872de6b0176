"""The file interface that image formats use.

`FileIo` implements it. Tests substitute an in-memory file that simulates crashes and power
failures, and compare every state that these can leave with a model of the disk.
"""

import asyncio
from collections.abc import Iterable, Sequence
from typing import Protocol

from ..base import (
    BackingStore,
    Buffer,
    Completion,
    Extent,
    OnComplete,
    OpenFile,
    RouteInUse,
    StorageError,
)
from .buffers import all_zero

_COPY_BYTES = 1 << 20
_ERASE_READ_BYTES = 1 << 20
_ERASE_UNIT_BYTES = 64 << 10
_SUBMITTED_BYTES_MAX = 128 << 10  # larger writes are not submitted, because that copies their data

FileRead = tuple[int, memoryview]
"""An offset in the file, and the buffer to fill from there."""


class ImageFile(Protocol):
    """A file that can grow, shrink and have holes.

    Every method raises StorageError. When a write returns, its data is in the page cache and
    survives a crash of this process. It survives a power failure once a later flush has returned.
    Space that is added to the file reads as zeroes.

    The `..._blocking` methods are for opening, creating and checking, where no event loop runs.
    Writing, flushing and resizing require a file that is not `read_only`.
    """

    @property
    def name(self) -> str:
        """The file's name, for messages."""

    @property
    def read_only(self) -> bool:
        """Whether the file was opened read-only."""

    @property
    def anchors(self) -> bool:
        """Whether `zero` and `reserve` allocate space, which `extents` then reports as anchored."""

    @property
    def size_bytes(self) -> int:
        """The file's current length. Safe to read on the event loop."""

    @property
    def locked_fd(self) -> int | None:
        """See `BackingStore.locked_fd`."""

    @property
    def opened(self) -> OpenFile:
        """The file as it is stored, without a log that was replayed in memory."""

    def describe_route(self) -> RouteInUse:
        """See `BackingStore.describe_route`."""

    def read_now(self, offset_bytes: int, into: memoryview, /) -> bool:
        """Fill all of `into` if that cannot block; otherwise return False."""

    async def read(self, offset_bytes: int, into: memoryview) -> None:
        """Fill all of `into`. Raises SHORT if the file ends before it."""

    async def read_each(self, reads: Sequence[FileRead]) -> None:
        """Fill the buffer of each of `reads`, with a single call in a thread."""

    def write_now(self, offset_bytes: int, data: Sequence[Buffer], /) -> bool:
        """Write all buffers if that should not block; otherwise return False."""

    def submit_read(
        self, offset_bytes: int, length_bytes: int, on_complete: OnComplete, token: object
    ) -> bool:
        """See `BackingStore.submit_read`."""

    def submit_write(
        self,
        offset_bytes: int,
        data: Sequence[Buffer],
        durable: bool,
        on_complete: OnComplete,
        token: object,
    ) -> bool:
        """See `BackingStore.submit_write`."""

    async def drain(self) -> None:
        """Wait for the submitted requests that are in flight now, but not for later ones."""

    async def write(
        self, offset_bytes: int, data: Sequence[Buffer], *, durable: bool = False
    ) -> None:
        """Write all buffers. If `durable`, wait until they are on the medium."""

    async def flush(self) -> None:
        """Wait until every completed write and size change is on the medium."""

    async def set_size(self, size_bytes: int) -> None:
        """Extend the file with a hole, or shrink it."""

    async def punch(self, offset_bytes: int, length_bytes: int) -> None:
        """Make the range read as zeroes, and free its space if possible."""

    async def zero(self, offset_bytes: int, length_bytes: int) -> None:
        """Make the range read as zeroes, and keep or allocate its space."""

    async def reserve(self, offset_bytes: int, length_bytes: int) -> None:
        """Allocate space for the range, if that is supported. Keeps the content and the size."""

    async def extents(self, ranges: Sequence[tuple[int, int]], limit: int) -> list[Extent]:
        """Return the first `limit` extents of the ranges (start, end), one range after the other.

        The extents leave no gaps. Ranges whose state is unknown, or that are beyond the end of the
        file, are reported as mapped.
        """

    async def send(
        self, offset_bytes: int, length_bytes: int, target: BackingStore, at_bytes: int
    ) -> int:
        """Copy a range to offset `at_bytes` of another store; see `BackingStore.share`."""

    async def receive(self, fd: int, from_bytes: int, offset_bytes: int, length_bytes: int) -> int:
        """See `BackingStore.receive`."""

    async def prefetch(self, offset_bytes: int, length_bytes: int) -> None:
        """Read the range into the page cache, if possible."""

    async def available_bytes(self) -> int | None:
        """Return how much the file can still grow, or None if unknown."""

    async def close(self) -> None:
        """Flush and close. Idempotent."""

    def measure_blocking(self) -> int:
        """Return the length of the file, including changes by other programs."""

    def read_blocking(self, offset_bytes: int, length_bytes: int) -> bytes:
        """Return the bytes of the range. Raises SHORT if the file ends before it does."""

    def write_blocking(self, offset_bytes: int, data: Buffer) -> None:
        """Write the buffer."""

    def flush_blocking(self) -> None:
        """The blocking form of `flush`."""

    def set_size_blocking(self, size_bytes: int) -> None:
        """The blocking form of `set_size`."""

    def zero_blocking(self, offset_bytes: int, length_bytes: int) -> None:
        """The blocking form of `zero`."""

    def close_blocking(self) -> None:
        """Close without a flush, after an error while opening or if nothing was written."""


async def write_all(file: ImageFile, writes: Iterable[tuple[int, Sequence[Buffer]]]) -> None:
    """Write each (offset, data), in any order. Raises StorageError once all writes have ended.

    Writes that cannot run inline are submitted, so that they share a thread.
    """
    ended: list[Completion] = []
    progress, submitted = asyncio.Event(), 0

    def on_complete(completions: list[Completion]) -> None:
        ended.extend(completions)
        progress.set()

    try:
        for offset, data in writes:
            if file.write_now(offset, data):
                continue
            is_small = sum(map(len, data)) <= _SUBMITTED_BYTES_MAX
            if is_small and file.submit_write(offset, data, False, on_complete, None):
                submitted += 1
            else:
                await file.write(offset, data)
    finally:
        while len(ended) < submitted:
            progress.clear()
            await progress.wait()
    for _, outcome in ended:
        if isinstance(outcome, StorageError):
            raise outcome


async def copy_data(file: ImageFile, source: int, target: int, length_bytes: int) -> None:
    """Copy a range to another offset of the file, skipping chunks of zeroes. Raises StorageError.

    The range at `target` must already read as zeroes.
    """
    for start in range(0, length_bytes, _COPY_BYTES):
        data = bytearray(min(_COPY_BYTES, length_bytes - start))
        await file.read(source + start, memoryview(data))
        if not all_zero((data,)):
            await file.write(target + start, (data,))


async def erase(file: ImageFile, offset_bytes: int, length_bytes: int) -> None:
    """Write zeroes over the parts of the range that have data. Raises StorageError.

    Reading first avoids most writes: hosts trim all their free space regularly, and most of it is
    already zero.
    """
    end = offset_bytes + length_bytes
    buffer = memoryview(bytearray(min(length_bytes, _ERASE_READ_BYTES)))
    zeroes = memoryview(bytes(_ERASE_UNIT_BYTES))
    for start in range(offset_bytes, end, _ERASE_READ_BYTES):
        await file.read(start, data := buffer[: end - start])
        units = ((at, data[at : at + len(zeroes)]) for at in range(0, len(data), len(zeroes)))
        writes = [
            (start + at, (zeroes[: len(unit)],)) for at, unit in units if not all_zero((unit,))
        ]
        await write_all(file, writes)
