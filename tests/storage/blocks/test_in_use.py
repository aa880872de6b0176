"""Waiting for the requests that use blocks."""

import asyncio

from pyiscsi_target.storage.blocks.in_use import BlocksInUse
from tests.support.storage.recording_file import RecordingFile


async def test_later_requests_are_not_waited_for():
    """Otherwise, an UNMAP would never complete on a block that is written continuously."""
    in_use = BlocksInUse(RecordingFile().drain)
    first, later = in_use.using(0), in_use.using(0)
    first.__enter__()
    waiting = asyncio.ensure_future(in_use.wait([0, 1]))
    await asyncio.sleep(0)
    later.__enter__()
    assert not waiting.done()
    first.__exit__(None, None, None)
    await asyncio.wait_for(waiting, 10)
    assert 0 in in_use
    later.__exit__(None, None, None)
    assert 0 not in in_use
    await in_use.wait([0])
