"""A disk that is an image in Ceph.

Ceph's cache is off, so a write that has ended is durable, and a flush has nothing to do.
"""

import asyncio
import errno
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from ctypes import byref, c_char
from functools import partial
from typing import Any

from ...util.threads import run_in_thread
from ..base import (
    BackingStore,
    Buffer,
    Capabilities,
    Extent,
    Provisioning,
    StorageError,
    StorageFault,
)
from ..blocks.content import require_no_data
from .calls import libraries
from .image import Image
from .operations import Call, Operations
from .update_watch import UpdateWatch

_PHYSICAL_BLOCK_BYTES = 4096
_FREED_BYTES = 65536  # Ceph frees the space of smaller ranges only sometimes
_THICK = 1  # a flag of rbd_aio_write_zeroes

_FAULTS = {
    errno.ENOSPC: StorageFault.OUT_OF_SPACE,
    errno.EDQUOT: StorageFault.OUT_OF_SPACE,
    errno.EROFS: StorageFault.GONE,
    errno.ESHUTDOWN: StorageFault.GONE,
}
# Another server has fenced this client, or has broken the lock of the image.
_LOST = {-errno.EROFS, -errno.ESHUTDOWN}
_NO_ANSWER_S = 60.0

CLOSE_TIMEOUT_S = 5.0


class CephDisk(BackingStore):
    """`changed`: the size or the name of the image may be another one. It runs on any thread."""

    def __init__(
        self,
        image: Image,
        *,
        read_only: bool,
        changed: Callable[[], None] = lambda: None,
    ) -> None:
        """Blocking. Raises StorageError."""
        _, self._rbd = libraries()
        self.image = image
        self._handle = image.handle
        self.size_bytes = image.size_bytes
        self.capabilities = Capabilities(
            read_only=read_only,
            deallocate_granularity_bytes=_FREED_BYTES,
            physical_block_bytes=_PHYSICAL_BLOCK_BYTES,
        )
        # Ceph tells clients that cannot write nothing.
        self._watch = None if read_only else UpdateWatch(image.handle, image.name, changed)
        self._operations = Operations(image.handle)

    async def _run(self, action: str, offset_bytes: int, call: Call, buffers: object = None) -> int:
        result = await self._operations.run(call, buffers)
        if result >= 0:
            return result
        reason = f"{self.image.name}: {action} at byte {offset_bytes}: {os.strerror(-result)}"
        if result in _LOST:
            # An error would fail what the host can repeat elsewhere. The server ends its session.
            self.image.lost(reason)
            await asyncio.sleep(_NO_ANSWER_S)
        raise StorageError(_FAULTS.get(-result, StorageFault.MEDIUM), reason, offset_bytes)

    def read_now(self, offset_bytes: int, into: memoryview) -> bool:
        return False

    async def read(self, offset_bytes: int, into: memoryview) -> None:
        function, image, length = self._rbd.rbd_aio_read, self._handle, len(into)
        buffer = byref(c_char.from_buffer(into))

        def call(done: Any) -> int:
            return function(image, offset_bytes, length, buffer, done)  # type: ignore[no-any-return]

        count = await self._run("read", offset_bytes, call, buffer)
        if count < length:
            end = offset_bytes + count
            message = f"{self.image.name}: ends at byte {end}, because somebody has cut it short"
            raise StorageError(StorageFault.SHORT, message, end)

    def write_now(self, offset_bytes: int, data: Sequence[Buffer]) -> bool:
        return False

    async def write(
        self, offset_bytes: int, data: Sequence[Buffer], *, durable: bool = False
    ) -> None:
        function, image = self._rbd.rbd_aio_write, self._handle
        whole = data[0] if len(data) == 1 else b"".join(data)
        buffer, length = _address_of(whole), len(whole)

        def call(done: Any) -> int:
            return function(image, offset_bytes, length, buffer, done)  # type: ignore[no-any-return]

        await self._run("write", offset_bytes, call, buffer)

    async def flush(self) -> None:
        """Every write that has ended is durable."""

    async def deallocate(self, offset_bytes: int, length_bytes: int) -> None:
        await self._write_zeroes(offset_bytes, length_bytes, flags=0)

    async def write_zeroes(self, offset_bytes: int, length_bytes: int) -> None:
        await self._write_zeroes(offset_bytes, length_bytes, flags=_THICK)

    async def _write_zeroes(self, offset_bytes: int, length_bytes: int, *, flags: int) -> None:
        """`rbd_aio_discard` would leave the data of small ranges."""
        function, image = self._rbd.rbd_aio_write_zeroes, self._handle

        def call(done: Any) -> int:
            return function(image, offset_bytes, length_bytes, done, flags, 0)  # type: ignore[no-any-return]

        await self._run("write zeroes", offset_bytes, call)

    async def anchor(self, offset_bytes: int, length_bytes: int) -> None:
        raise NotImplementedError  # not in the capabilities

    async def extents(self, offset_bytes: int, length_bytes: int, limit: int) -> list[Extent]:
        end = offset_bytes + length_bytes
        used, known_end = await run_in_thread(
            partial(self.image.used_ranges, offset_bytes, end, limit)
        )
        return list(_with_holes(offset_bytes, used, known_end))[:limit]

    async def resize(self, size_bytes: int) -> None:
        if self.capabilities.read_only:  # another client has extended it
            await self._operations.all_ended()
            await run_in_thread(self.image.reopen)
            self._operations.attach()
            self.size_bytes = self.image.size_bytes
            return
        before_bytes = self.size_bytes
        if size_bytes < before_bytes:
            end_bytes = min(before_bytes, self.image.size_bytes)  # it may have been cut short
            if size_bytes < end_bytes:
                await require_no_data(self, self.image.name, size_bytes, end_bytes)
            self.size_bytes = size_bytes  # before a look could take the image for cut short
        try:
            await run_in_thread(partial(self.image.resize, size_bytes))
        except BaseException:
            self.size_bytes = before_bytes
            raise
        self.size_bytes = size_bytes

    def measure(self) -> int:
        return self.image.measure() if self.capabilities.read_only else self.image.size_bytes

    async def close(self) -> None:
        """Wait for all writes, but not for a silent cluster to note that the image has no user."""
        await self._operations.all_ended()
        with suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_TIMEOUT_S):
                with self._operations.stopped():
                    await run_in_thread(self._close)

    def close_blocking(self) -> None:
        with self._operations.stopped():
            self._close()

    def _close(self) -> None:
        if self._watch is not None:
            self._watch.close()
        self.image.close()


def _address_of(data: Buffer) -> Any:
    """A pointer for librbd. Only read-only views are copied."""
    if isinstance(data, memoryview) and data.readonly:
        data = bytes(data)
    return data if isinstance(data, bytes) else byref(c_char.from_buffer(data))


def _with_holes(start: int, used: Sequence[tuple[int, int]], end: int) -> Iterator[Extent]:
    for used_start, used_end in used:
        if start < used_start:
            yield Extent(start, used_start - start, Provisioning.DEALLOCATED)
        yield Extent(used_start, used_end - used_start, Provisioning.MAPPED)
        start = used_end
    if start < end:
        yield Extent(start, end - start, Provisioning.DEALLOCATED)
