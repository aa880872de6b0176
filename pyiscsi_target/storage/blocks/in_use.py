"""Tracks the blocks that are being read or written, so that their space is not reused early."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import contextmanager
from itertools import count


class BlocksInUse:
    """Tracks which requests are using the file space of each block.

    Submitted requests are not tracked individually, to keep them cheap: `drain` waits for them all.
    """

    def __init__(self, drain: Callable[[], Awaitable[None]]) -> None:
        self._drain = drain
        self._users: dict[int, set[int]] = {}
        self._numbers = count()
        self._released = asyncio.Event()

    def __contains__(self, block: int) -> bool:
        return block in self._users

    @contextmanager
    def using(self, block: int) -> Iterator[None]:
        """Mark the block's space as in use until the `with` statement ends."""
        user = next(self._numbers)
        users = self._users.setdefault(block, set())
        users.add(user)
        try:
            yield
        finally:
            users.discard(user)
            if not users:
                del self._users[block]
            self._released.set()

    async def wait(self, blocks: Iterable[int]) -> None:
        """Wait for every request that uses these blocks now.

        Later requests are not waited for. Otherwise, an UNMAP of a busy block would never finish.
        """
        begun = {block: frozenset(self._users.get(block, ())) for block in blocks}
        await self._drain()
        while any(users & self._users.get(block, set()) for block, users in begun.items()):
            self._released.clear()
            await self._released.wait()
