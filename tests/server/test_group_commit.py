"""Writes that must be on the medium before their answer share a flush."""

import asyncio

import pytest

from pyiscsi_target.client.cdbs import read_16, write_16
from pyiscsi_target.iscsi.constants import TaskManagement
from pyiscsi_target.storage.base import StorageError, StorageFault
from pyiscsi_target.storage.filters import FilterStore
from tests.support.servers.live import MIB, config_of, serving

BLOCK = 512
DISKS = {"disk": {"path": "disk.img", "size": MIB, "write_cache": False}}


class FlushedStore(FilterStore):
    """Each flush waits until `gate` lets it end."""

    def __init__(self, inner):
        super().__init__(inner)
        self.flushes = 0
        self.gate = asyncio.Semaphore(0)
        self.durable = []
        self.error = None

    async def flush(self):
        self.flushes += 1
        await self.gate.acquire()
        if self.error is not None:
            raise self.error
        await super().flush()

    async def write(self, offset_bytes, data, *, durable=False):
        self.durable.append((offset_bytes, durable))
        await super().write(offset_bytes, data, durable=durable)


@pytest.fixture
async def disk(tmp_path):
    async with serving(config_of(tmp_path, disks=DISKS), tmp_path) as live:
        unit = live.app._units["disk"]
        before, unit.store = unit.store, FlushedStore(unit.store)
        peer = await live.log_in()
        await peer.command(
            write_16(0, 1), data=bytes(BLOCK)
        )  # the first write of a host is special
        unit.store.durable.clear()
        yield live, peer, unit
        unit.store = before


def writes(peer, *places):
    return [
        peer.scsi(write_16(at, 1), data=bytes([at]) * BLOCK, immediate_bytes=BLOCK) for at in places
    ]


async def send(peer, *places):
    requests = writes(peer, *places)
    await peer.send(*[pdu for _, pdu in requests])
    return [tag for tag, _ in requests]


async def test_those_that_come_during_a_flush_share_the_next(disk):
    live, peer, unit = disk
    first = await send(peer, 1)
    await live.until(lambda: unit.store.flushes == 1)
    others = await send(peer, 2, 3, 4)
    await live.until(lambda: len(unit.tasks.unfinished) == 4)
    unit.store.gate.release()
    assert (await peer.finish(first[0])).status == 0
    await live.until(lambda: unit.store.flushes == 2)
    assert len(unit.tasks.unfinished) == 3  # none is answered before its flush has ended
    unit.store.gate.release()
    assert {(await peer.finish(tag)).status for tag in others} == {0}
    assert unit.store.flushes == 2
    assert not unit.store.durable
    assert sum(unit.statistics.waits["write"].counts) == 5


@pytest.mark.parametrize("error", [StorageError(StorageFault.MEDIUM, "lost"), ValueError()])
async def test_after_a_failed_flush_each_is_written_again(disk, error):
    _, peer, unit = disk
    unit.store.error = error
    tags = await send(peer, 1, 2)
    for _ in range(2):
        unit.store.gate.release()
    assert {(await peer.finish(tag)).status for tag in tags} == {0}
    assert sorted(unit.store.durable) == [(BLOCK, True), (2 * BLOCK, True)]


async def test_an_aborted_one_is_not_answered(disk):
    live, peer, unit = disk
    aborted, other = await send(peer, 1, 2)
    await live.until(lambda: len(unit.tasks.unfinished) == 2)
    await peer.manage(TaskManagement.ABORT_TASK, tag=aborted)
    tag, pdu = peer.scsi(read_16(1, 1), read_bytes=BLOCK)
    await peer.send(pdu)  # it waits for what may still change
    for _ in range(2):
        unit.store.gate.release()
    assert (await peer.finish(other)).status == 0
    assert (await peer.finish(tag)).data == b"\1" * BLOCK


async def test_a_connection_is_cut_meanwhile(disk):
    live, peer, unit = disk
    await send(peer, 1, 2)
    await live.until(lambda: len(unit.tasks.unfinished) == 2)
    peer.close()
    await live.until(lambda: all(task.aborted for task in unit.tasks.unfinished))
    for _ in range(2):
        unit.store.gate.release()
    await live.until(lambda: not unit.tasks.unfinished)
