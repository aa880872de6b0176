"""Reads and writes as the server's fast path makes them: inline, submitted, or as a coroutine."""

import asyncio

from pyiscsi_target.storage.base import StorageError


def _resolve(completions):
    for future, result in completions:
        if isinstance(result, StorageError):
            future.set_exception(result)
        else:
            future.set_result(result)


def submitted(submit, *arguments):
    """Call `submit_read` or `submit_write`. Returns a future, or None if the store declines."""
    future = asyncio.get_running_loop().create_future()
    return future if submit(*arguments, _resolve, future) else None


async def submit_read(store, offset, length):
    into = memoryview(bytearray(length))
    if not store.read_now(offset, into):
        if future := submitted(store.submit_read, offset, length):
            return await future
        await store.read(offset, into)
    return bytes(into)


async def submit_write(store, offset, data, *, durable):
    if durable or not store.write_now(offset, [data]):
        future = submitted(store.submit_write, offset, [data], durable)
        await (future or store.write(offset, [data], durable=durable))
