"""The backing store for an RBD image.

The librbd cache is disabled, so every completed write is durable and a flush does nothing.
"""

import asyncio
import errno
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from ctypes import CFUNCTYPE, byref, c_char, c_uint64, c_void_p
from functools import partial
from typing import Any

from ...util.threads import run_in_thread
from ..base import (
    BackingStore,
    Buffer,
    Capabilities,
    Extent,
    Provisioning,
    RouteInUse,
    StorageError,
    StorageFault,
)
from ..blocks.content import require_no_data
from .calls import check, libraries
from .image import Image
from .operations import Call, Operations

_PHYSICAL_BLOCK_BYTES = 4096
_FREED_BYTES = 65536  # Ceph does not reliably free smaller ranges
_THICK = 1  # the flag that makes rbd_aio_write_zeroes allocate the range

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

_OnUpdate = CFUNCTYPE(None, c_void_p)


class _UpdateWatch:
    """Calls `changed` on a librbd thread when an image's size, name or snapshots change."""

    def __init__(self, image: c_void_p, name: str, changed: Callable[[], None]) -> None:
        self._image = image
        self._callback = _OnUpdate(lambda _: changed())  # must outlive the watch
        self._handle = c_uint64()
        _, self._rbd = libraries()
        check(self._rbd.rbd_update_watch(image, byref(self._handle), self._callback, None), name)

    def close(self) -> None:
        """Stop watching. Call this before closing the image. Blocking."""
        self._rbd.rbd_update_unwatch(self._image, self._handle)


class CephDisk(BackingStore):
    """An open RBD image.

    `changed` is called, on any thread, when the image may have been resized or renamed.
    """

    def __init__(
        self,
        image: Image,
        *,
        read_only: bool,
        changed: Callable[[], None] = lambda: None,
    ) -> None:
        """Serve an image that is already open. Blocking. Raises StorageError."""
        _, self._rbd = libraries()
        self.image = image
        self._handle = image.handle
        self.size_bytes = image.size_bytes
        self.capabilities = Capabilities(
            read_only=read_only,
            deallocate_granularity_bytes=_FREED_BYTES,
            physical_block_bytes=_PHYSICAL_BLOCK_BYTES,
        )
        # Ceph does not notify read-only clients of changes, so they need no watch.
        self._watch = None if read_only else _UpdateWatch(image.handle, image.name, changed)
        self._operations = Operations(image.handle)

    async def _run(self, action: str, offset_bytes: int, call: Call, buffers: object = None) -> int:
        result = await self._operations.run(call, buffers)
        if result >= 0:
            return result
        reason = f"{self.image.name}: {action} at byte {offset_bytes}: {os.strerror(-result)}"
        if result in _LOST:
            # This client has been fenced or has lost the lock. Delay the error, so that the server
            # closes the session first and the initiator retries on another gateway.
            self.image.lost(reason)
            await asyncio.sleep(_NO_ANSWER_S)
        raise StorageError(_FAULTS.get(-result, StorageFault.MEDIUM), reason, offset_bytes)

    def describe_route(self) -> RouteInUse:
        return RouteInUse("ceph")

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
            message = f"{self.image.name}: ends at byte {end} because it has been truncated"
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
        """Do nothing, because every completed write is durable."""

    async def deallocate(self, offset_bytes: int, length_bytes: int) -> None:
        await self._write_zeroes(offset_bytes, length_bytes, flags=0)

    async def write_zeroes(self, offset_bytes: int, length_bytes: int) -> None:
        await self._write_zeroes(offset_bytes, length_bytes, flags=_THICK)

    async def _write_zeroes(self, offset_bytes: int, length_bytes: int, *, flags: int) -> None:
        """Zero a range. `rbd_aio_discard` is not used because it skips small ranges."""
        function, image = self._rbd.rbd_aio_write_zeroes, self._handle

        def call(done: Any) -> int:
            return function(image, offset_bytes, length_bytes, done, flags, 0)  # type: ignore[no-any-return]

        await self._run("write zeroes", offset_bytes, call)

    async def anchor(self, offset_bytes: int, length_bytes: int) -> None:
        raise NotImplementedError  # `capabilities` does not offer anchoring

    async def extents(self, offset_bytes: int, length_bytes: int, limit: int) -> list[Extent]:
        end = offset_bytes + length_bytes
        used, known_end = await run_in_thread(
            partial(self.image.used_ranges, offset_bytes, end, limit)
        )
        return list(_with_holes(offset_bytes, used, known_end))[:limit]

    async def resize(self, size_bytes: int) -> None:
        if self.capabilities.read_only:  # another client has already extended the image
            await self._operations.all_ended()
            await run_in_thread(self.image.reopen)
            self._operations.attach()
            self.size_bytes = self.image.size_bytes
            return
        before_bytes = self.size_bytes
        if size_bytes < before_bytes:
            # Another client may have shrunk the image already.
            end_bytes = min(before_bytes, self.image.size_bytes)
            if size_bytes < end_bytes:
                await require_no_data(self, self.image.name, size_bytes, end_bytes)
            # Lower the size before the image shrinks, or a probe could report the image
            # as truncated.
            self.size_bytes = size_bytes
        try:
            await run_in_thread(partial(self.image.resize, size_bytes))
        except BaseException:
            self.size_bytes = before_bytes
            raise
        self.size_bytes = size_bytes

    def measure(self) -> int:
        return self.image.measure() if self.capabilities.read_only else self.image.size_bytes

    async def close(self) -> None:
        """Wait for all writes, then close, giving up if the cluster does not respond."""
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
    """Return a pointer to the data for librbd. Only read-only views are copied."""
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
