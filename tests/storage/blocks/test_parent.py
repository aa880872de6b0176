"""Reading a parent: zeroes follow its end."""

import pytest

from pyiscsi_target.storage.base import Extent, Provisioning
from pyiscsi_target.storage.blocks.content import ExtentCursor
from pyiscsi_target.storage.blocks.owners import OwnerMap
from pyiscsi_target.storage.blocks.parent import parent_is_zero, parent_zeroes
from tests.support.storage.store import MemoryStore

MAPPED, DEALLOCATED = Provisioning.MAPPED, Provisioning.DEALLOCATED


@pytest.mark.parametrize("offset", [0, 512, 1024, 4096])
async def test_zeroes_follow_the_end(offset):
    parent = MemoryStore(1024)
    parent.content[:] = b"p" * 1024
    expected = (b"p" * 1024 + bytes(8192))[offset : offset + 2048]
    into = memoryview(bytearray(b"x" * 2048))
    assert OwnerMap(parent).read_now(offset, into)
    assert into == expected
    into[:] = b"x" * 2048
    await OwnerMap(parent).read(offset, into)
    assert into == expected


async def test_no_parent_is_like_an_empty_one():
    into = memoryview(bytearray(b"x" * 512))
    assert OwnerMap(None).read_now(0, into)
    assert into == bytes(512)
    assert await parent_is_zero(None, 0, 512)


async def test_anchored_parent_extents_count_as_zeroes():
    parent = MemoryStore(4096)
    parent.provisioning = [
        Extent(0, 1024, Provisioning.ANCHORED),
        Extent(1024, 1024, DEALLOCATED),
        Extent(2048, 2048, MAPPED),
    ]
    assert await parent_zeroes(parent, 0, 8192, ExtentCursor()) == 2048
    assert await parent_is_zero(parent, 0, 2048)
    assert not await parent_is_zero(parent, 0, 2049)
