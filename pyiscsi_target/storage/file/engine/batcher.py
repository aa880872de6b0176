"""Group commit: callers that arrive during a call share the next one."""

import asyncio
from collections.abc import Awaitable, Callable
from itertools import takewhile
from typing import Generic, TypeVar

T = TypeVar("T")


class Batcher(Generic[T]):
    """Runs one `call` at a time, with the items of all callers that were waiting for it.

    Every caller is therefore served by a call that started after it arrived.
    """

    __slots__ = ("_call", "_is_running", "_next", "_waiting")

    def __init__(self, call: Callable[[list[T]], Awaitable[None]]) -> None:
        self._call = call
        self._is_running = False
        self._waiting: list[tuple[T, bool, asyncio.Future[None]]] = []
        self._next: asyncio.Task[None] | None = None

    async def join(self, item: T, *, alone: bool = False) -> None:
        """Wait for a call that includes `item`, and no other item if `alone`.

        Raises what the call raises.
        """
        if self._is_running:
            waiter = asyncio.get_running_loop().create_future()
            self._waiting.append((item, alone, waiter))
            await waiter
            return
        self._is_running = True
        try:  # the common case is faster without a task
            await self._call([item])
        finally:
            self._start_next()

    def _start_next(self) -> None:
        group = list(takewhile(lambda one: not one[1], self._waiting)) or self._waiting[:1]
        del self._waiting[: len(group)]
        self._is_running = bool(group)
        if group:
            self._next = asyncio.get_running_loop().create_task(self._serve(group))

    async def _serve(self, group: list[tuple[T, bool, asyncio.Future[None]]]) -> None:
        try:
            await self._call([item for item, _, _ in group])
        except (Exception, asyncio.CancelledError) as error:
            for _, _, waiter in group:
                if not waiter.done():
                    waiter.set_exception(error)
        else:
            for _, _, waiter in group:
                if not waiter.done():
                    waiter.set_result(None)
        finally:
            self._start_next()
