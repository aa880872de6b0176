"""A raw disk: one file or block device, byte for byte."""

from collections.abc import Sequence

from ..util.threads import run_in_thread
from .base import (
    BackingStore,
    Buffer,
    Capabilities,
    Extent,
    OnComplete,
    OpenFile,
    RouteInUse,
    whole_blocks,
)
from .blocks.content import require_no_data
from .blocks.image_file import ImageFile


class RawStore(BackingStore):
    """The first `size_bytes` of `file`, which it owns. `block_size` is for rounding extents."""

    def __init__(
        self, file: ImageFile, size_bytes: int, capabilities: Capabilities, block_size: int = 512
    ) -> None:
        self.size_bytes = size_bytes
        self.capabilities = capabilities
        self.file = file
        self._block_size = block_size

    @property
    def locked_fd(self) -> int | None:
        return self.file.locked_fd

    def open_files(self) -> list[OpenFile]:
        return [self.file.opened]

    def describe_route(self) -> RouteInUse:
        return self.file.describe_route()

    def read_now(self, offset_bytes: int, into: memoryview) -> bool:
        return self.file.read_now(offset_bytes, into)

    async def read(self, offset_bytes: int, into: memoryview) -> None:
        await self.file.read(offset_bytes, into)

    def write_now(self, offset_bytes: int, data: Sequence[Buffer]) -> bool:
        return self.file.write_now(offset_bytes, data)

    def submit_read(
        self, offset_bytes: int, length_bytes: int, on_complete: OnComplete, token: object
    ) -> bool:
        return self.file.submit_read(offset_bytes, length_bytes, on_complete, token)

    def submit_write(
        self,
        offset_bytes: int,
        data: Sequence[Buffer],
        durable: bool,
        on_complete: OnComplete,
        token: object,
    ) -> bool:
        return self.file.submit_write(offset_bytes, data, durable, on_complete, token)

    async def write(
        self, offset_bytes: int, data: Sequence[Buffer], *, durable: bool = False
    ) -> None:
        await self.file.write(offset_bytes, data, durable=durable)

    async def flush(self) -> None:
        await self.file.flush()

    async def deallocate(self, offset_bytes: int, length_bytes: int) -> None:
        await self.file.punch(offset_bytes, length_bytes)

    async def write_zeroes(self, offset_bytes: int, length_bytes: int) -> None:
        await self.file.zero(offset_bytes, length_bytes)

    async def anchor(self, offset_bytes: int, length_bytes: int) -> None:
        await self.file.zero(offset_bytes, length_bytes)

    async def extents(self, offset_bytes: int, length_bytes: int, limit: int) -> list[Extent]:
        end = offset_bytes + length_bytes
        found = await self.file.extents([(offset_bytes, end)], limit)
        return whole_blocks(found, self._block_size, end)[:limit]

    async def share(
        self, offset_bytes: int, length_bytes: int, destination: BackingStore, at_bytes: int
    ) -> int:
        return await self.file.send(offset_bytes, length_bytes, destination, at_bytes)

    async def receive(self, fd: int, from_bytes: int, offset_bytes: int, length_bytes: int) -> int:
        return await self.file.receive(fd, from_bytes, offset_bytes, length_bytes)

    async def resize(self, size_bytes: int) -> None:
        if size_bytes < self.size_bytes:
            await require_no_data(self, self.file.name, size_bytes, self.size_bytes)
        # Another program may have extended the file already.
        if await run_in_thread(self.measure) != size_bytes:
            await self.file.set_size(size_bytes)
        # Flush even if another program extended the file, because the server records the new size.
        await self.file.flush()
        self.size_bytes = size_bytes

    def measure(self) -> int:
        return self.file.measure_blocking()

    async def available_bytes(self) -> int | None:
        return await self.file.available_bytes()

    async def prefetch(self, offset_bytes: int, length_bytes: int) -> None:
        await self.file.prefetch(offset_bytes, length_bytes)

    async def close(self) -> None:
        await self.file.close()

    def close_blocking(self) -> None:
        self.file.close_blocking()
