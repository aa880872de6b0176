"""A large buffer is reused only after its read has completed and its response is sent."""

import random
import socket
from unittest.mock import Mock

import pytest

from pyiscsi_target.client.cdbs import read_16
from pyiscsi_target.iscsi.constants import TaskManagement
from pyiscsi_target.iscsi.framing import BufferPool
from pyiscsi_target.server.limits.connection_memory import (
    ARENA_LENGTH,
    ARENAS_KEPT,
    ConnectionMemory,
)
from pyiscsi_target.server.limits.memory_budget import MemoryBudget
from tests.support.servers.live import MIB, config_of, serving

OTHER_ISID = bytes(5) + b"\x01"
DISKS = {"disk": {"path": "disk.img"}}
BLOCKS = MIB // 512


def fill(directory):
    """Write the disk image, and return its content in 1 MiB pieces."""
    content = [random.Random(n).randbytes(MIB) for n in range(32)]
    (directory / "disk.img").write_bytes(b"".join(content))
    return content


def request(peer, number):
    return peer.scsi(read_16(number * BLOCKS, BLOCKS), read_bytes=MIB)


async def read(peer, number):
    tag, pdu = request(peer, number)
    await peer.send(pdu)
    return (await peer.finish(tag)).data


def free_buffers(live):
    return len(live.app.connections._arenas._free)


@pytest.mark.slow
async def test_unsent_responses_keep_their_buffers(tmp_path):
    content = fill(tmp_path)
    async with serving(config_of(tmp_path, disks=DISKS), tmp_path) as live:
        for listener in live.app._portals.listeners.values():
            listener.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 65536)
        slow, other = await live.connect(receive_buffer=65536), await live.log_in(isid=OTHER_ISID)
        await slow.log_in()
        await slow.ready()
        store = live.hold()
        requests = [request(slow, n) for n in range(4)]
        slow.send_now(*[pdu for _, pdu in requests])
        for _ in requests:
            await store.begun.get()
        store.gate.set()
        tasks = live.app._units["disk"].tasks
        await live.until(lambda: not tasks.unfinished)
        store.gate.clear()  # the other host's reads run as tasks, too
        for n in range(8, 12):
            tag, pdu = request(other, n)
            await other.send(pdu)
            await store.begun.get()
            store.gate.set()
            assert (await other.finish(tag)).data == content[n]
            await live.until(lambda: free_buffers(live) > 0)  # the next read reuses it
            store.gate.clear()
        store.gate.set()
        for n, (tag, _) in enumerate(requests):
            assert (await slow.finish(tag)).data == content[n]


@pytest.mark.slow
@pytest.mark.parametrize("lost", [False, True], ids=["aborted", "lost connection"])
async def test_abandoned_reads_keep_their_buffers(tmp_path, lost):
    """The disk still writes to them."""
    content = fill(tmp_path)
    async with serving(config_of(tmp_path, disks=DISKS), tmp_path) as live:
        peer, other = await live.log_in(), await live.log_in(isid=OTHER_ISID)
        store = live.hold(held_from=16 * MIB)
        tag, pdu = request(peer, 16)
        await peer.send(pdu)
        await store.begun.get()
        if lost:
            peer.reset()
            await live.until(lambda: len(live.app.connections.sessions.by_tsih) == 1)
        else:
            assert await peer.manage(TaskManagement.ABORT_TASK, tag=tag) == 0
        reads = [request(other, n) for n in range(4)]
        await other.send(*[pdu for _, pdu in reads])
        store.gate.set()
        await live.until(lambda: not live.app._units["disk"].tasks.unfinished)
        for n, (tag, _) in enumerate(reads):
            assert (await other.finish(tag)).data == content[n]


async def test_a_reader_that_never_catches_up_keeps_few_buffers():
    pool = BufferPool(ARENA_LENGTH, keep=1000)
    memory = ConnectionMemory(pool, MemoryBudget(64 * MIB), retry=Mock(), disk_in_use=Mock())
    for _ in range(3 * ARENAS_KEPT):
        memory.hold_until_sent(MIB, pool.take())
        memory.some_unsent(MIB)
    memory.all_sent()
    assert len(pool._free) == ARENAS_KEPT
