"""Runs an operation on many disks with limited concurrency, because each needs a thread."""

import asyncio
from collections.abc import Awaitable, Callable, Collection

MAX_CONCURRENT = 16


async def for_each[T](items: Collection[T], work: Callable[[T], Awaitable[object]]) -> None:
    """Run `work` for all items. If one fails, cancel the others, and raise its error."""
    left = iter(items)

    async def run() -> None:
        for item in left:
            await work(item)

    running = [asyncio.create_task(run()) for _ in range(min(len(items), MAX_CONCURRENT))]
    if not running:
        return
    try:
        await asyncio.gather(*running)
    finally:
        for task in running:
            task.cancel()
        await asyncio.gather(*running, return_exceptions=True)
