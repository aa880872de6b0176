"""The placeholder store of a disk whose image cannot be opened yet.

The logical unit still exists: it responds to INQUIRY, keeps its reservations, and is NOT READY.
"""

from collections.abc import Sequence
from typing import NoReturn

from .base import BackingStore, Buffer, Capabilities, Extent, StorageError, StorageFault


class AbsentStore(BackingStore):
    """Fails every operation with `reason`. `like` is the store that it replaces.

    `fault` is why the image cannot be opened, such as MISSING.
    """

    is_ready = False

    def __init__(
        self,
        reason: str,
        like: BackingStore | None = None,
        fault: StorageFault = StorageFault.MISSING,
    ) -> None:
        self.size_bytes = like.size_bytes if like is not None else 0
        self.capabilities = like.capabilities if like is not None else Capabilities()
        self.reason = reason
        self.fault = fault

    def _fail(self) -> NoReturn:
        raise StorageError(self.fault, self.reason)

    def read_now(self, offset_bytes: int, into: memoryview) -> bool:
        self._fail()

    async def read(self, offset_bytes: int, into: memoryview) -> None:
        self._fail()

    def write_now(self, offset_bytes: int, data: Sequence[Buffer]) -> bool:
        self._fail()

    async def write(
        self, offset_bytes: int, data: Sequence[Buffer], *, durable: bool = False
    ) -> None:
        self._fail()

    async def flush(self) -> None:
        self._fail()

    async def deallocate(self, offset_bytes: int, length_bytes: int) -> None:
        self._fail()

    async def write_zeroes(self, offset_bytes: int, length_bytes: int) -> None:
        self._fail()

    async def anchor(self, offset_bytes: int, length_bytes: int) -> None:
        self._fail()

    async def extents(self, offset_bytes: int, length_bytes: int, limit: int) -> list[Extent]:
        self._fail()

    async def resize(self, size_bytes: int) -> None:
        self._fail()

    async def close(self) -> None:
        pass
