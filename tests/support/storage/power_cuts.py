"""The rule for a power cut during maintenance: hosts see the old disk or the new one."""

import asyncio
from contextlib import asynccontextmanager, closing
from typing import NamedTuple
from zlib import crc32

from pyiscsi_target.storage.vhd.fixed import FixedVhd
from pyiscsi_target.util.event_loop import PollingEventLoop
from tests.support.storage.images import MIB
from tests.support.storage.recording_file import RecordingFile
from tests.support.storage.vhd_files import read_all

COMPARED_BYTES = 4 * MIB  # a larger disk has its data at the start
TIMEOUT_S = 30


class HostView(NamedTuple):
    """What a host sees of a disk."""

    size_bytes: int
    checksum: int


async def host_view(disk):
    content = await read_all(disk, 0, min(disk.size_bytes, COMPARED_BYTES))
    return HostView(disk.size_bytes, crc32(content))


@asynccontextmanager
async def surviving_power_cuts(file, open_disk):
    """Check each power cut of a `HistoryFile` during the block, and one after it.

    The last one must not undo anything: the content, a repair, or the return of space.
    """
    before = await host_view(open_disk(RecordingFile(file.content, read_only=True)))
    yield
    finished = open_disk(RecordingFile(file.content, read_only=True))
    after = await host_view(finished)

    restarted = open_disk(RecordingFile(file.durable, read_only=True))
    assert await host_view(restarted) == after
    assert restarted.file.size_bytes == finished.file.size_bytes
    if not isinstance(finished, FixedVhd):
        assert await restarted.findings() == await finished.findings()

    for state in file.states_at_any_time():
        assert await host_view(open_disk(RecordingFile(state))) in (before, after)


def run_or_abandon(coroutine):
    """Run on a new event loop. A write that never gets its sync cannot even be cancelled."""
    with closing(PollingEventLoop()) as loop:
        task = loop.create_task(coroutine)
        loop.run_until_complete(asyncio.wait([task], timeout=TIMEOUT_S))
        assert task.done(), "a request never completed"
        return task.result()
