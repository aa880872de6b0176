"""`for_each`: running an operation on many disks concurrently."""

import asyncio

import pytest

from pyiscsi_target.disks.in_parallel import MAX_CONCURRENT, for_each


async def test_concurrency_is_limited():
    running, most, done = 0, 0, []

    async def work(number):
        nonlocal running, most
        running += 1
        most = max(most, running)
        await asyncio.sleep(0)
        running -= 1
        done.append(number)

    await for_each(range(100), work)
    assert sorted(done) == [*range(100)]
    assert most == MAX_CONCURRENT


async def test_error_cancels_the_other_operations():
    cancelled = []

    async def work(number):
        if number == 3:
            raise ValueError("the third")
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.append(number)

    with pytest.raises(ValueError, match="the third"):
        await for_each(range(100), work)
    assert cancelled == [number for number in range(MAX_CONCURRENT) if number != 3]
