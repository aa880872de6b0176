"""Filters: stores that wrap another store, including slow and failing disks for tests.

`delay:` and `error:` in a path differ from the faults of `fault add`, which apply before a command
starts and use no thread. Filters apply inside the store. A delay occupies a thread as a slow disk
does, which shows whether other disks are affected (`bench`, `tests.hostile`).
"""

import time
from abc import abstractmethod
from collections.abc import Callable, Sequence

from .base import BackingStore, Buffer, Extent, OpenFile, RouteInUse, StorageError, StorageFault
from .file.workers import Workers
from .schemes import delay_s, errors_in, split


class FilterStore(BackingStore):
    """Forwards operations to `inner`, the wrapped store.

    Submitted requests and kernel copies are not forwarded, because they would bypass a subclass's
    `read` and `write`. A subclass may forward them itself.
    """

    def __init__(self, inner: BackingStore) -> None:
        self.inner = inner
        self.size_bytes = inner.size_bytes
        self.capabilities = inner.capabilities

    @property
    def locked_fd(self) -> int | None:
        return self.inner.locked_fd

    def open_files(self) -> list[OpenFile]:
        return self.inner.open_files()

    def describe_route(self) -> RouteInUse:
        return self.inner.describe_route()

    def read_now(self, offset_bytes: int, into: memoryview) -> bool:
        return self.inner.read_now(offset_bytes, into)

    async def read(self, offset_bytes: int, into: memoryview) -> None:
        await self.inner.read(offset_bytes, into)

    def write_now(self, offset_bytes: int, data: Sequence[Buffer]) -> bool:
        return self.inner.write_now(offset_bytes, data)

    async def write(
        self, offset_bytes: int, data: Sequence[Buffer], *, durable: bool = False
    ) -> None:
        await self.inner.write(offset_bytes, data, durable=durable)

    async def flush(self) -> None:
        await self.inner.flush()

    async def settle(self) -> None:
        await self.inner.settle()

    async def deallocate(self, offset_bytes: int, length_bytes: int) -> None:
        await self.inner.deallocate(offset_bytes, length_bytes)

    async def write_zeroes(self, offset_bytes: int, length_bytes: int) -> None:
        await self.inner.write_zeroes(offset_bytes, length_bytes)

    async def anchor(self, offset_bytes: int, length_bytes: int) -> None:
        await self.inner.anchor(offset_bytes, length_bytes)

    async def extents(self, offset_bytes: int, length_bytes: int, limit: int) -> list[Extent]:
        return await self.inner.extents(offset_bytes, length_bytes, limit)

    @property
    def expands_in_use(self) -> bool:
        return self.inner.expands_in_use

    async def resize(self, size_bytes: int) -> None:
        await self.inner.resize(size_bytes)
        self.size_bytes = self.inner.size_bytes

    def measure(self) -> int:
        return self.inner.measure()

    async def available_bytes(self) -> int | None:
        return await self.inner.available_bytes()

    async def prefetch(self, offset_bytes: int, length_bytes: int) -> None:
        await self.inner.prefetch(offset_bytes, length_bytes)

    async def close(self) -> None:
        await self.inner.close()

    def close_blocking(self) -> None:
        self.inner.close_blocking()


def filtered(path: str, open_inner: Callable[[str], BackingStore]) -> BackingStore:
    """Open `path` without its filter prefixes, using `open_inner`, and then apply the filters.

    Raises StorageError.
    """
    scheme, argument, rest = split(path)
    if scheme == "delay":
        return DelayStore(filtered(rest, open_inner), delay_s(path, argument), path)
    if scheme == "error":
        return ErrorStore(filtered(rest, open_inner), errors_in(path, argument))
    return open_inner(path)


class _FaultyStore(FilterStore):
    """Calls `_inject` once before each read and write, none of which completes inline."""

    @abstractmethod
    async def _inject(self, operation: str, offset_bytes: int) -> None: ...

    def read_now(self, offset_bytes: int, into: memoryview) -> bool:
        return False

    async def read(self, offset_bytes: int, into: memoryview) -> None:
        await self._inject("read", offset_bytes)
        if not self.inner.read_now(offset_bytes, into):
            await self.inner.read(offset_bytes, into)

    def write_now(self, offset_bytes: int, data: Sequence[Buffer]) -> bool:
        return False

    async def write(
        self, offset_bytes: int, data: Sequence[Buffer], *, durable: bool = False
    ) -> None:
        await self._inject("write", offset_bytes)
        if durable or not self.inner.write_now(offset_bytes, data):
            await self.inner.write(offset_bytes, data, durable=durable)


class DelayStore(_FaultyStore):
    """A disk that blocks for `delay_s` in every read and write.

    It sleeps in dedicated threads, like the calls to a hung disk, so the number of concurrent
    delays is limited. `name` is for messages, and `sleep` is for tests.
    """

    def __init__(
        self,
        inner: BackingStore,
        delay_s: float,
        name: str = "delay",
        sleep: Callable[[float], None] = time.sleep,
    ) -> None:
        super().__init__(inner)
        self._delay_s = delay_s
        self._sleep = sleep
        self._workers = Workers(name)

    async def _inject(self, operation: str, offset_bytes: int) -> None:
        await self._workers.run(self._sleep, self._delay_s)

    async def close(self) -> None:
        await self._workers.close()
        await self.inner.close()


class ErrorStore(_FaultyStore):
    """A disk on which every `period`th read or write fails, and changes nothing."""

    def __init__(self, inner: BackingStore, period: int) -> None:
        super().__init__(inner)
        self._period = period
        self._seen = 0

    async def _inject(self, operation: str, offset_bytes: int) -> None:
        self._seen += 1
        if self._seen % self._period == 0:
            message = f"{operation} at byte {offset_bytes}: MEDIUM (injected)"
            raise StorageError(StorageFault.MEDIUM, message, offset_bytes)
