"""A submitted read or write, and what the parts of a request queue need of their file."""

from collections.abc import Callable, Sequence
from typing import Protocol

from ...base import Buffer, OnComplete, StorageError, StorageFault
from ..durability import Durability
from ..freeze.probe import FreezeProbe
from ..workers import Workers
from .aio import Operation
from .blocking_budget import BlockingBudget
from .device_queue import DeviceQueue
from .length import FileLength
from .page_cache import CachePolicy, WriteExclusion


class Request(Operation):
    """A read, or a write if it has `data`. It has no constructor, to save a call per request."""

    __slots__ = ("data", "durable", "load", "on_complete", "outcome", "started_s", "token")

    data: Buffer | None
    durable: bool  # of a write
    load: int  # its part of `DeviceQueue.room`
    on_complete: OnComplete
    outcome: bytes | StorageError | None  # once it is complete
    started_s: float
    token: object


Handler = Callable[[list[Request]], None]


class QueuedFile(Protocol):
    """`FileIo` documents the members."""

    name: str
    fd: int
    direct_fd: int
    direct_alignment_bytes: int
    device: DeviceQueue
    uses_aio: bool
    reads_nowait: bool
    cache: CachePolicy
    latency_s: float
    length: FileLength
    durability: Durability
    exclusion: WriteExclusion
    workers: Workers
    read_budget: BlockingBudget
    write_budget: BlockingBudget
    dirty_bytes: int
    freeze_probe: FreezeProbe | None
    may_write: Callable[[], bool]

    def can_share_sync(self, writes: int) -> bool: ...
    def write_before_sync(self, offset_bytes: int, data: Sequence[Buffer]) -> bool: ...
    def read_all(self, offset_bytes: int, into: memoryview) -> float: ...
    def write_all(self, offset_bytes: int, data: Sequence[Buffer]) -> float: ...
    def has_full_length(self) -> bool: ...
    async def read(self, offset_bytes: int, into: memoryview) -> None: ...
    async def write(
        self, offset_bytes: int, data: Sequence[Buffer], *, durable: bool = False
    ) -> None: ...


def as_storage_error(file: QueuedFile, error: BaseException) -> StorageError:
    """Return the outcome of a request that raised `error`."""
    if isinstance(error, StorageError):
        return error
    return StorageError(StorageFault.MEDIUM, f"{file.name}: {error!r}")
