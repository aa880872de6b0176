"""Calls that many wait for, and that serve all of them at once."""

import asyncio
from collections.abc import Awaitable, Callable
from itertools import takewhile
from typing import Generic, TypeVar

from ..base import StorageError

T = TypeVar("T")


class Batcher(Generic[T]):
    """One call at a time. Whoever comes while it runs is served by the next one, with all others.

    So each is served by a call that began after he came. `call` gets what they have brought.
    """

    __slots__ = ("_call", "_is_running", "_next", "_waiting")

    def __init__(self, call: Callable[[list[T]], Awaitable[None]]) -> None:
        self._call = call
        self._is_running = False
        self._waiting: list[tuple[T, bool, asyncio.Future[None]]] = []
        self._next: asyncio.Task[None] | None = None

    async def join(self, item: T, *, alone: bool = False) -> None:
        """Return when a call for this item has ended; `alone`: for no other.

        Raises the StorageError of the call.
        """
        if self._is_running:
            waiter = asyncio.get_running_loop().create_future()
            self._waiting.append((item, alone, waiter))
            await waiter
            return
        self._is_running = True
        try:  # the usual case: without a task, it takes less time
            await self._call([item])
        finally:
            self._go_on()

    def _go_on(self) -> None:
        """A call has ended. Begin the next one if somebody waits for it."""
        group = list(takewhile(lambda one: not one[1], self._waiting)) or self._waiting[:1]
        del self._waiting[: len(group)]
        self._is_running = bool(group)
        if group:
            self._next = asyncio.get_running_loop().create_task(self._serve(group))

    async def _serve(self, group: list[tuple[T, bool, asyncio.Future[None]]]) -> None:
        try:
            await self._call([item for item, _, _ in group])
        except (StorageError, asyncio.CancelledError) as error:
            for _, _, waiter in group:
                if not waiter.done():
                    waiter.set_exception(error)
        else:
            for _, _, waiter in group:
                if not waiter.done():
                    waiter.set_result(None)
        finally:
            self._go_on()
