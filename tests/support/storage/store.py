"""An in-memory store whose failures and delays the test controls."""

import asyncio
from collections.abc import Collection, Sequence
from typing import Literal

from pyiscsi_target.storage.base import (
    BackingStore,
    Buffer,
    Capabilities,
    Extent,
    Provisioning,
    StorageError,
    StorageFault,
)

Operation = Literal[
    "read",
    "write",
    "flush",
    "deallocate",
    "write_zeroes",
    "anchor",
    "extents",
    "resize",
    "prefetch",
]
LARGE_BYTES = 1 << 28  # a disk of this size or more has no content, only a size


class MemoryStore(BackingStore):
    """Keeps bytes in memory, and lists all requests in `log`. A test can set these options:

    - `failing`: the operations that fail, with `fault` at `fault_offset_bytes`.
    - `slow`: the operations that cannot finish at once. They wait while `gate` is cleared.
    - `provisioning`: the extents of the whole disk. If it is empty, the whole disk is mapped.
    """

    def __init__(self, size_bytes: int, capabilities: Capabilities | None = None) -> None:
        self.size_bytes = size_bytes
        self.capabilities = capabilities or Capabilities(deallocate_granularity_bytes=4096)
        self.content = bytearray(size_bytes if size_bytes < LARGE_BYTES else 0)
        self.failing: Collection[Operation] = ()
        self.fault = StorageFault.MEDIUM
        self.fault_offset_bytes: int | None = None
        self.slow: Collection[Operation] = ()
        self.gate = asyncio.Event()
        self.gate.set()
        self.provisioning: Sequence[Extent] = ()
        self.log: list[tuple[Operation, int, int]] = []  # operation, offset, length
        self.durable_writes: list[int] = []  # their offsets

    def requests(self, operation: Operation) -> list[tuple[int, int]]:
        """Return offset and length of each request for this operation."""
        return [(offset, length) for name, offset, length in self.log if name == operation]

    @property
    def flushes(self) -> int:
        return len(self.requests("flush"))

    def _fail_if_configured(self, operation: Operation) -> None:
        if operation in self.failing:
            raise StorageError(self.fault, "injected", self.fault_offset_bytes)

    def _begin_now(self, operation: Operation, offset_bytes: int, length_bytes: int) -> bool:
        if operation in self.slow:
            return False
        self.log.append((operation, offset_bytes, length_bytes))
        self._fail_if_configured(operation)
        return True

    async def _begin(self, operation: Operation, offset_bytes: int, length_bytes: int) -> None:
        self.log.append((operation, offset_bytes, length_bytes))
        if operation in self.slow:
            await self.gate.wait()
        self._fail_if_configured(operation)

    def _get(self, offset_bytes: int, into: memoryview) -> None:
        into[:] = self.content[offset_bytes : offset_bytes + len(into)]

    def _put(self, offset_bytes: int, data: Sequence[Buffer]) -> None:
        joined = b"".join(data)
        self.content[offset_bytes : offset_bytes + len(joined)] = joined

    def read_now(self, offset_bytes: int, into: memoryview) -> bool:
        if not self._begin_now("read", offset_bytes, len(into)):
            return False
        self._get(offset_bytes, into)
        return True

    async def read(self, offset_bytes: int, into: memoryview) -> None:
        await self._begin("read", offset_bytes, len(into))
        self._get(offset_bytes, into)

    def write_now(self, offset_bytes: int, data: Sequence[Buffer]) -> bool:
        if not self._begin_now("write", offset_bytes, sum(map(len, data))):
            return False
        self._put(offset_bytes, data)
        return True

    async def write(
        self, offset_bytes: int, data: Sequence[Buffer], *, durable: bool = False
    ) -> None:
        if durable:
            self.durable_writes.append(offset_bytes)
        await self._begin("write", offset_bytes, sum(map(len, data)))
        self._put(offset_bytes, data)

    async def flush(self) -> None:
        await self._begin("flush", 0, self.size_bytes)

    async def _clear(self, operation: Operation, offset_bytes: int, length_bytes: int) -> None:
        await self._begin(operation, offset_bytes, length_bytes)
        cleared = slice(offset_bytes, offset_bytes + length_bytes)
        self.content[cleared] = bytes(len(self.content[cleared]))

    async def deallocate(self, offset_bytes: int, length_bytes: int) -> None:
        await self._clear("deallocate", offset_bytes, length_bytes)

    async def write_zeroes(self, offset_bytes: int, length_bytes: int) -> None:
        await self._clear("write_zeroes", offset_bytes, length_bytes)

    async def anchor(self, offset_bytes: int, length_bytes: int) -> None:
        await self._clear("anchor", offset_bytes, length_bytes)

    async def extents(self, offset_bytes: int, length_bytes: int, limit: int) -> list[Extent]:
        await self._begin("extents", offset_bytes, length_bytes)
        found = []
        for extent in self.provisioning or [Extent(0, self.size_bytes, Provisioning.MAPPED)]:
            start = max(offset_bytes, extent.offset_bytes)
            end = min(offset_bytes + length_bytes, extent.offset_bytes + extent.length_bytes)
            if start < end:
                found.append(Extent(start, end - start, extent.state))
        return found[:limit]

    async def resize(self, size_bytes: int) -> None:
        await self._begin("resize", 0, size_bytes)
        self.content = self.content[:size_bytes].ljust(size_bytes, b"\0")
        self.size_bytes = size_bytes

    async def prefetch(self, offset_bytes: int, length_bytes: int) -> None:
        await self._begin("prefetch", offset_bytes, length_bytes)

    async def close(self) -> None:
        pass
