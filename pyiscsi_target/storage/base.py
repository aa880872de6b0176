"""What a backing store is: byte ranges, declared capabilities, extents, and errors by their kind.

A store validates nothing about SCSI. The device server checks ranges before it calls the store,
which relies on that. All offsets and lengths are bytes and multiples of the disk's block size;
buffers are `bytes`, `bytearray` or one-dimensional views of bytes, so that `len` counts bytes.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, ClassVar, Self

from ..util.errors import ExpectedError

Buffer = bytes | bytearray | memoryview


class StorageFault(Enum):
    """Why an operation failed."""

    MEDIUM = auto()  # EIO and similar: the medium could not be read or written
    OUT_OF_SPACE = auto()  # ENOSPC, EDQUOT, a provisioning limit
    READ_ONLY = auto()  # EROFS, EPERM on a write
    SHORT = auto()  # the file is shorter than the disk: another program truncated it
    GONE = auto()  # the file or device does not exist any more (ENODEV, ENXIO, ESTALE, EBADF)
    BUSY = auto()  # another process uses the image (on open)
    MISSING = auto()  # no such file (on open)
    INVALID = auto()  # the image or its size is not valid (on open)


class ImageKind(Enum):
    """Which blocks an image has: all, those in use, or those that differ from its parent."""

    FIXED = "fixed"
    DYNAMIC = "dynamic"
    DIFFERENCING = "differencing"


class StorageError(ExpectedError):
    """An operation on a store failed. `OSError` never leaves `storage/`.

    `fault` says what kind of error it is, `offset_bytes` where (None if unknown). The message names
    the file.
    """

    is_permanent = False  # the operation keeps failing until the store is reopened

    def __init__(self, fault: StorageFault, message: str, offset_bytes: int | None = None) -> None:
        super().__init__(message)
        self.fault = fault
        self.offset_bytes = offset_bytes


class FlushFailed(StorageError):
    """A flush has failed, so cached writes may be lost and every later flush fails too."""

    is_permanent = True


@dataclass(frozen=True, slots=True)
class Capabilities:
    """What a store is able to do, declared once at open.

    `deallocate_granularity_bytes` is 0 if `deallocate` only writes zeroes. It is a property of the
    medium, and does not depend on `read_only`. Without `anchors` no extent is anchored.
    """

    read_only: bool = False
    volatile: bool = False  # the content is lost when the process ends (`ram:`)
    deallocate_granularity_bytes: int = 0
    anchors: bool = False  # the medium can reserve space for ranges without data, and tell where
    physical_block_bytes: int = 512  # what the medium prefers
    logical_block_bytes: int = 512  # the smallest unit of a block device


# Extents


class Provisioning(Enum):
    """What backs a range (SBC-4 clause 4.7, logical block provisioning states).

    Deallocated and anchored ranges read as zeroes. An anchored range has its space, so writing it
    cannot fail because the medium is full.
    """

    MAPPED = 0
    DEALLOCATED = 1
    ANCHORED = 2


@dataclass(frozen=True, slots=True)
class Extent:
    """A run of `length_bytes` bytes at `offset_bytes` in one provisioning state."""

    offset_bytes: int
    length_bytes: int
    state: Provisioning


def end_of(extent: Extent) -> int:
    """The offset after the extent."""
    return extent.offset_bytes + extent.length_bytes


def append(found: list[Extent], extent: Extent) -> None:
    """Add an extent that follows the last one; two in the same state become one."""
    if found and found[-1].state is extent.state:
        last = found.pop()
        length = last.length_bytes + extent.length_bytes
        extent = Extent(last.offset_bytes, length, extent.state)
    found.append(extent)


def whole_blocks(extents: Sequence[Extent], block_bytes: int, end_bytes: int) -> list[Extent]:
    """The extents in whole blocks of the disk, because a file system's blocks may be smaller.

    A block with any data is mapped, and a block is anchored only if all of it is. If the last
    extent ends within a block, that block is mapped, because its rest is unknown, unless the disk
    ends there (`end_bytes`). The first extent begins with a block.
    """
    end = end_of(extents[-1])
    rest = Extent(end, min(-end % block_bytes, end_bytes - end), Provisioning.MAPPED)
    found: list[Extent] = []
    for extent in (*extents, rest) if rest.length_bytes else extents:
        start = extent.offset_bytes // block_bytes * block_bytes
        if found and start < end_of(found[-1]):
            start = _settle_shared(found, extent, start)
        stop = min(-(-end_of(extent) // block_bytes) * block_bytes, end_bytes)
        if start < stop:
            append(found, Extent(start, stop - start, extent.state))
    return found


_STRENGTH = {Provisioning.ANCHORED: 0, Provisioning.DEALLOCATED: 1, Provisioning.MAPPED: 2}


def _settle_shared(found: list[Extent], extent: Extent, start: int) -> int:
    """Give the block at `start`, which is part of the last of `found` and of `extent`, to one of
    them.

    Returns where `extent` begins then.
    """
    last = found[-1]
    if _STRENGTH[extent.state] <= _STRENGTH[last.state]:
        return end_of(last)
    found.pop()
    if last.offset_bytes < start:
        found.append(Extent(last.offset_bytes, start - last.offset_bytes, last.state))
    return start


# Checking images


class Remedy(Enum):
    """What to do about a finding. The value is the command of `disk`."""

    REPAIR = "repair"  # it can be repaired without guessing about data
    COMPACT = "compact"  # nothing is wrong, but the file has unused space
    NONE = "none"


@dataclass(frozen=True, slots=True)
class Finding:
    """Something unusual that a check found in an image."""

    text: str
    remedy: Remedy


WriteNow = Callable[[int, Sequence[Buffer]], bool]
"""`BackingStore.write_now`"""

Completion = tuple[Any, bytes | StorageError | None]
"""The token of a submitted request and its result: the data read, None for a write, or an error."""

OnComplete = Callable[[list[Completion]], None]
"""Receives all of its requests that completed in one wake-up of the event loop. Must not raise."""

THREADS_PER_STORE = 8  # so many calls that may block run at a time
COPIED_EXTENTS = 64  # by one `copy_to`, so that the caller can stop between two


class BackingStore(ABC):
    """A disk's bytes.

    Reading and writing exist twice: as `..._now`, which either completes without blocking or
    returns False and changes nothing, and as a coroutine, which may use a thread. Callers try
    `_now` first, so the common case is a plain function call.

    `async with` closes the store. `with` closes it without a flush, for a store that is not
    written.
    """

    size_bytes: int
    capabilities: Capabilities
    is_ready: ClassVar[bool] = True
    """False for the store of a disk that cannot be opened (`absent`)."""

    @property
    def room_for_calls(self) -> int:
        """How many more calls may come now. None (0 or less) if the disk is slow."""
        return THREADS_PER_STORE

    @property
    def locked_fd(self) -> int | None:
        """The descriptor whose lock keeps others from writing its file. None: there is none."""
        return None

    @abstractmethod
    def read_now(self, offset_bytes: int, into: memoryview) -> bool:
        """Fill all of `into` from `offset_bytes` if that cannot block.

        Returns False if it would block; the content of `into` is undefined then. Raises
        StorageError.
        """

    @abstractmethod
    async def read(self, offset_bytes: int, into: memoryview) -> None:
        """Fill all of `into` from `offset_bytes`. Raises StorageError."""

    @abstractmethod
    def write_now(self, offset_bytes: int, data: Sequence[Buffer]) -> bool:
        """Write the buffers one after the other at `offset_bytes` if that should not block.

        Returns False if it might block; nothing was written then. Raises StorageError.
        On return the bytes are in the host's cache: they survive this process, not the host.
        """

    def write_before_flush(self, offset_bytes: int, data: Sequence[Buffer]) -> bool:
        """As `write_now`, for data that the caller flushes next, together with that of others.

        Also returns False if a flush would take longer than to `write` only this data durably.
        """
        return self.write_now(offset_bytes, data)

    @abstractmethod
    async def write(
        self, offset_bytes: int, data: Sequence[Buffer], *, durable: bool = False
    ) -> None:
        """Write the buffers; `durable`: return when they are on the medium (FUA).

        The caller must not change `data` until this returns. Raises StorageError.
        """

    def submit_read(
        self, offset_bytes: int, length_bytes: int, on_complete: OnComplete, token: object
    ) -> bool:
        """Queue a read for which `read_now` has returned False, without a task or a future.

        Returns False, and does nothing, if the caller must use `read` instead. Otherwise
        `on_complete` receives `(token, result)` exactly once, on the event loop, and never during
        this call or `start_submitted`. The request cannot be cancelled. Does not raise.

        By default, nothing can be submitted, so a store that wraps another one cannot be bypassed
        by accident.
        """
        return False

    def submit_write(
        self,
        offset_bytes: int,
        data: Sequence[Buffer],
        durable: bool,
        on_complete: OnComplete,
        token: object,
    ) -> bool:
        """Queue a durable (FUA) write, or one that `write_now` has declined; see `submit_read`.

        The data is copied, so the caller may reuse its buffers immediately. The write can reach
        the medium at any time until it completes.
        """
        return False

    @abstractmethod
    async def flush(self) -> None:
        """Return when every completed write is on the medium (fdatasync). Raises StorageError.

        After a failed flush all later ones fail too, until the store is opened again: the host
        reports a failed write-back only once, so a later success proves nothing. Reads and writes
        go on, and a durable write that succeeds is on the medium.
        """

    @abstractmethod
    async def deallocate(self, offset_bytes: int, length_bytes: int) -> None:
        """Make the range read as zeroes, and free its space if the store can."""

    @abstractmethod
    async def write_zeroes(self, offset_bytes: int, length_bytes: int) -> None:
        """Make the range read as zeroes, and keep it allocated if the store can."""

    @abstractmethod
    async def anchor(self, offset_bytes: int, length_bytes: int) -> None:
        """Make the range read as zeroes and allocate all its space. Only called with `anchors`.

        Raises StorageError: OUT_OF_SPACE if there is none; part of the range may be zeroes then.
        """

    @abstractmethod
    async def extents(self, offset_bytes: int, length_bytes: int, limit: int) -> list[Extent]:
        """The first `limit` extents of the range, in order, without gaps, adjacent ones merged.

        At least one, in whole blocks. They may cover less than the range, if there are more than
        `limit` or looking further would take long.
        """

    async def copy_to(
        self,
        offset_bytes: int,
        length_bytes: int,
        destination: "BackingStore",
        destination_offset_bytes: int,
        *,
        thin: bool,
    ) -> int:
        """Copy the beginning of the range to another disk, or to another place of this one, without
        its data passing through this process.

        Returns how many bytes were copied. 0: that is not possible here, so read and write them.
        The ranges do not overlap. As after `write`, a `flush` of the destination makes the copy
        durable. After an error, the destination's range is undefined. Raises StorageError.

        What holds no data is deallocated in the destination, and data may share its space with it.
        Overwriting what is shared takes new space. So if either disk is not `thin`, nothing is
        shared, and zeroes keep their space.
        """
        block_bytes = self.capabilities.logical_block_bytes
        if destination.capabilities.logical_block_bytes > block_bytes:
            return 0  # what the destination cannot change alone may be part data, part not
        copied = 0
        for extent in await self.extents(offset_bytes, length_bytes, COPIED_EXTENTS):
            at, length = destination_offset_bytes + copied, extent.length_bytes
            if extent.state is not Provisioning.MAPPED:
                await (destination.deallocate if thin else destination.write_zeroes)(at, length)
            elif not thin:
                break
            elif (done := await self.share(extent.offset_bytes, length, destination, at)) < length:
                return copied + done // block_bytes * block_bytes
            copied += length
        return copied

    async def share(
        self, offset_bytes: int, length_bytes: int, destination: "BackingStore", at_bytes: int
    ) -> int:
        """As `copy_to`, for a range with data. A store that has it in a file calls `receive`."""
        return 0

    async def receive(self, fd: int, from_bytes: int, offset_bytes: int, length_bytes: int) -> int:
        """Change the range to what the open file `fd` has from `from_bytes` on, like a write.

        Called by the source of a copy. Returns how many bytes were copied: 0 if the system cannot
        do that, and always in a store that has to see what is written. Raises StorageError.
        """
        return 0

    async def resize(self, size_bytes: int) -> None:
        """Make the disk larger (with zeroes), or smaller if there is no data after the new end.

        The new size is on the medium before `size_bytes` changes. Nobody may use the part that is
        cut off. Raises StorageError: INVALID, and nothing has changed, if that size is not
        possible.
        """
        raise StorageError(StorageFault.INVALID, "this kind of disk cannot be resized")

    def measure(self) -> int:
        """The size of the medium now: larger than `size_bytes` if somebody has extended it.

        Blocking. `resize` makes the disk as large. Raises StorageError.
        """
        return self.size_bytes

    async def available_bytes(self) -> int | None:
        """How much space the medium has for blocks that are not mapped; None if unknown."""
        return None

    async def prefetch(self, offset_bytes: int, length_bytes: int) -> None:  # noqa: B027
        """Read the range into the host's cache, if the store can."""

    @abstractmethod
    async def close(self) -> None:
        """Flush, unlock and close. Idempotent."""

    def close_blocking(self) -> None:  # noqa: B027
        """Close without a flush, for a store that was opened but not written."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close_blocking()
