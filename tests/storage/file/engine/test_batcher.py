import asyncio

import pytest

from pyiscsi_target.storage.base import StorageError, StorageFault
from pyiscsi_target.storage.file.engine.batcher import Batcher


async def test_who_comes_during_a_call_is_in_the_next_one_and_gets_its_error():
    groups: list[list[str]] = []

    async def call(items):
        groups.append(items)
        await asyncio.sleep(0)
        if "bad" in items:
            raise StorageError(StorageFault.MEDIUM, "x")

    calls = Batcher(call)
    names = ("first", "a", "b", "by itself", "c", "bad")
    ends = await asyncio.gather(
        *(calls.join(name, alone=name == "by itself") for name in names), return_exceptions=True
    )
    assert groups == [["first"], ["a", "b"], ["by itself"], ["c", "bad"]]
    assert [name for name, end in zip(names, ends, strict=True) if end] == ["c", "bad"]
    with pytest.raises(StorageError):
        await calls.join("bad")
    await calls.join("good")


async def test_an_unexpected_error_reaches_every_waiter():
    async def call(items):
        await asyncio.sleep(0)
        raise RuntimeError("can't start new thread")

    batcher = Batcher(call)
    joined = asyncio.gather(*(batcher.join(n) for n in range(3)), return_exceptions=True)
    assert [type(error) for error in await asyncio.wait_for(joined, 30)] == [RuntimeError] * 3
