"""The memory budget: pieces, fairness, the queue, and connections that exceed the budget."""

import asyncio
import contextlib
import gc
import math
import random
from collections import deque

import pytest

from pyiscsi_target.client.cdbs import read_16, write_16
from pyiscsi_target.config.model import MIN_MEMORY_LIMIT_BYTES
from pyiscsi_target.iscsi.target.data_out import Command
from pyiscsi_target.server import connections
from pyiscsi_target.server.limits.memory_budget import (
    MIB,
    OWN_LENGTH,
    RESERVE_LENGTH,
    MemoryBudget,
    Share,
    default_limit_bytes,
)
from pyiscsi_target.server.transport import liveness
from tests.support.servers.live import config_of, serving

FREE_LENGTH = 16 * MIB


class Client:
    """A share that counts how often it is told to retry."""

    def __init__(self, budget):
        self.retries = 0
        self.share = Share(budget, self._retry)

    def _retry(self):
        self.retries += 1


def budget_for(clients):
    """Return a budget with 16 MiB in addition to each client's guaranteed memory."""
    budget = MemoryBudget(RESERVE_LENGTH + FREE_LENGTH + clients * OWN_LENGTH)
    return budget, [Client(budget) for _ in range(clients)]


def exhausted_budget():
    """Return three clients, of which the first exceeds the budget and the others wait."""
    budget, clients = budget_for(3)
    budget.free_length = 0
    assert [client.share.ask(MIB, stuck=True) for client in clients] == [True, False, False]
    return budget, clients


def test_small_commands_always_have_memory():
    budget, (client,) = budget_for(1)
    budget.free_length = 0
    assert client.share.ask(OWN_LENGTH, stuck=False)
    assert not budget.short


def test_connection_takes_at_most_half_of_the_free_memory():
    budget, (greedy, other) = budget_for(2)
    length = MIB
    while greedy.share.ask(length, stuck=False):
        length += MIB
    assert budget.free_length >= FREE_LENGTH // 2
    assert not budget.short, "it can continue with what it has"
    assert other.share.ask(8 * MIB, stuck=True)


def test_stuck_connections_wait_or_exceed_the_budget():
    budget, (first, second, third) = budget_for(3)
    assert first.share.ask(FREE_LENGTH, stuck=True)
    assert second.share.ask(FREE_LENGTH, stuck=True), "one client may exceed the budget"
    assert not second.share.ask(2 * FREE_LENGTH, stuck=False), "one command only"
    assert not third.share.ask(FREE_LENGTH, stuck=True)
    assert list(budget.waiting) == [third.share]
    second.share.release_unused(0)
    assert third.retries
    assert third.share.ask(FREE_LENGTH, stuck=True)
    assert not budget.waiting


def test_the_queue_keeps_its_order():
    budget, clients = budget_for(5)
    assert clients[0].share.ask(FREE_LENGTH, stuck=True)
    assert clients[1].share.ask(FREE_LENGTH, stuck=True)
    for client in clients[2:]:
        assert not client.share.ask(MIB, stuck=True)
    clients[0].share.close()
    assert not clients[3].share.ask(MIB, stuck=True), "the one before it comes first"
    for client in clients[2:]:
        assert client.retries
        assert client.share.ask(MIB, stuck=True)
    clients[1].share.release_unused(0)
    assert not budget.short


def test_a_closed_connection_leaves_the_queue():
    budget, (first, second, third) = exhausted_budget()
    second.share.close()
    first.share.close()
    assert third.share.ask(MIB, stuck=True)
    third.share.close()
    third.share.close()
    assert not budget.short


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("seed", range(20))
def test_all_commands_finish_and_all_memory_is_returned(seed):
    """Clients begin and end commands in random order."""
    source = random.Random(seed)
    budget, clients = budget_for(6)
    free_length = budget.free_length
    to_do = dict.fromkeys(clients, 20)
    held = dict.fromkeys(clients, 0)
    wanted = dict.fromkeys(clients, MIB)
    for _ in range(5000):
        client = source.choice(clients)
        if held[client] and source.randrange(2):
            held[client] = 0
            client.share.release_unused(0)
        elif to_do[client] and client.share.ask(
            held[client] + wanted[client], stuck=not held[client]
        ):
            held[client] += wanted[client]
            wanted[client] = source.choice([4096, MIB, FREE_LENGTH])
            to_do[client] -= 1
        over = sum(max(0, held[c] - c.share.room) for c in clients)
        assert over <= FREE_LENGTH, "only one exceeds, by one command"
        assert budget.free_length >= 0
    assert not any(to_do.values())
    for client in clients:
        client.share.release_unused(0)
    assert budget.free_length == free_length
    assert not budget.short


def test_connection_that_stops_waiting_leaves_the_queue():
    _, (first, second, third) = exhausted_budget()
    second.share.stop_waiting()
    first.share.release_unused(0)
    assert third.share.ask(MIB, stuck=True)


def test_default_limit_is_half_the_memory_within_bounds():
    assert default_limit_bytes(512 * MIB) == 256 * MIB
    assert default_limit_bytes(64 * 1024 * MIB) == 1024 * MIB
    assert default_limit_bytes(64 * MIB) == MIN_MEMORY_LIMIT_BYTES


@pytest.mark.slow(after=1)
@pytest.mark.parametrize(
    ("host_mib", "settings", "needed_mib"),
    [
        (511, {}, [512]),
        (512, {}, []),
        (320, {"memory_limit": "64 MiB"}, []),
        (1024, {"memory_limit": "1 GiB"}, [1280]),
    ],
)
async def test_the_server_warns_if_it_starts_with_too_little_memory(
    tmp_path, monkeypatch, host_mib, settings, needed_mib
):
    monkeypatch.setattr(connections, "available_bytes", lambda: host_mib * MIB)
    async with serving(config_of(tmp_path, server=settings), tmp_path) as live:
        assert [event["needed_bytes"] // MIB for event in live.events("memory_low")] == needed_mib
        for event in live.events("memory_low"):
            assert f"at least {needed_mib[0] - host_mib} MiB" in event["hint"]


def test_a_peak_is_reported_once():
    budget = MemoryBudget(RESERVE_LENGTH + 64 * MIB)
    client = Client(budget)
    assert client.share.ask(32 * MIB, stuck=True)
    assert not budget.is_past_peak()
    client.share.release_unused(0)
    assert budget.is_past_peak()
    assert not budget.is_past_peak()


def test_exceeding_the_budget_is_a_peak():
    budget = MemoryBudget(RESERVE_LENGTH + 4 * MIB)
    client = Client(budget)
    assert client.share.ask(16 * MIB, stuck=True)
    assert not budget.is_past_peak()
    client.share.close()
    assert budget.is_past_peak()
    assert not budget.is_past_peak()


@pytest.mark.slow
async def test_protocol_error_frees_a_write_without_a_garbage_collection(tmp_path):
    """The budget no longer counts its data, so repeating the error would exceed the limit."""
    data = bytes(MIB)
    async with serving(config_of(tmp_path), tmp_path) as live:
        peer = await live.log_in()
        await peer.send(peer.scsi(write_16(0, 2048), data=data, serve=False)[1])
        r2t = await peer.r2t()
        r2t.desired_length -= 512
        gc.collect()
        gc.disable()
        try:
            before = sum(type(one) is Command for one in gc.get_objects())
            await peer.send(peer.data_out(r2t, data))
            await live.until(lambda: not live.app.connections.open)
            assert sum(type(one) is Command for one in gc.get_objects()) == before - 1
        finally:
            gc.enable()


FROZEN, GOOD = 0, 1  # LUNs


@pytest.fixture
def no_path_timeouts(monkeypatch):
    """Never mark a path as in doubt, however slow this machine is."""
    monkeypatch.setattr(liveness, "DOUBT_S", math.inf)


@contextlib.asynccontextmanager
async def server_out_of_memory(directory, *, memory_left):
    """Yield a server whose three sessions write more to a frozen disk than fits in memory.

    Afterwards, check that all writes succeed once the disk responds, and that all memory is freed.
    """
    disks = {name: {"path": f"{name}.img", "size": 64 * MIB} for name in ("frozen", "good")}
    config = config_of(directory, disks=disks, server={"memory_limit": MIN_MEMORY_LIMIT_BYTES})
    async with serving(config, directory) as live:
        budget = live.app.connections.memory
        if not memory_left:
            live.exhaust_memory()
        free_length = budget.free_length
        writers = [await live.log_in(isid=bytes(5) + bytes([n])) for n in range(3)]
        store = live.hold("frozen")
        writing = [asyncio.create_task(write_16_mib(writer, FROZEN)) for writer in writers]
        await live.until(lambda: bool(budget.waiting))
        yield live
        assert not any(task.done() for task in writing)
        store.gate.set()
        await asyncio.gather(*writing)
        for peer in live.peers:
            await peer.log_out()
        await live.until(lambda: not live.app.connections.open)
        assert budget.free_length == free_length
        assert not budget.short


async def write_16_mib(peer, lun):
    """Send sixteen 1 MiB writes together, each with the maximum of immediate data."""
    data = bytes(MIB)
    writes = [
        peer.scsi(write_16(n * 2048, 2048), data=data, immediate_bytes=262144, lun=lun)
        for n in range(16)
    ]
    await peer.send(*[pdu for _, pdu in writes])
    for tag, _ in writes:
        assert (await peer.finish(tag)).status == 0


@pytest.mark.slow
@pytest.mark.usefixtures("no_path_timeouts")
@pytest.mark.parametrize("memory_left", [True, False])
async def test_hung_disk_does_not_block_other_disks(tmp_path, memory_left):
    """Commands of every size work on the other disk, with immediate and solicited data."""
    async with server_out_of_memory(tmp_path, memory_left=memory_left) as live:
        peer = await live.log_in(isid=bytes(5) + b"\x10")
        await peer.ready(lun=GOOD)
        for length in (262144, 16 * MIB):
            blocks = length // 512
            for immediate_bytes in (0, 262144):
                data = random.Random(length + immediate_bytes).randbytes(length)
                write = write_16(0, blocks)
                done = await peer.command(
                    write, data=data, immediate_bytes=immediate_bytes, lun=GOOD
                )
                assert done.status == 0
                done = await peer.command(read_16(0, blocks), read_bytes=length, lun=GOOD)
                assert done.data == data


@pytest.mark.slow
@pytest.mark.usefixtures("no_path_timeouts")
async def test_a_busy_session_leaves_memory_for_others(tmp_path):
    """Another session can use the same disk, although the first one is always busy."""
    async with server_out_of_memory(tmp_path, memory_left=True) as live:
        busy, other = [await live.log_in(isid=bytes(5) + bytes([n])) for n in (16, 17)]
        for peer in (busy, other):
            await peer.ready(lun=GOOD)
        writing_forever = asyncio.create_task(write_forever(busy))
        await live.until(lambda: len(busy.finished) > 50)
        await write_16_mib(other, GOOD)
        assert not writing_forever.done()
        writing_forever.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await writing_forever
        busy.close()
        live.peers.remove(busy)


async def write_forever(peer):
    """Keep sixteen writes running."""
    tags: deque[int] = deque()
    while True:
        tag, pdu = peer.scsi(write_16(0, 2048), data=bytes(MIB), immediate_bytes=262144, lun=GOOD)
        tags.append(tag)
        await peer.send(pdu)
        if len(tags) == 16:
            assert (await peer.finish(tags.popleft())).status == 0
