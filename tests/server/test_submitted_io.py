"""Reads and writes that the fast path has submitted to the store, and what must wait for them."""

import asyncio
from unittest import mock

import pytest

from pyiscsi_target.client.cdbs import read_16, write_16
from pyiscsi_target.iscsi.constants import TaskManagement
from pyiscsi_target.scsi.task import Status
from pyiscsi_target.storage.base import THREADS_PER_STORE, StorageError, StorageFault
from pyiscsi_target.storage.filters import FilterStore
from tests.support.protocol.reserving import (
    PREEMPT,
    PREEMPT_AND_ABORT,
    REGISTER,
    RESERVE,
    reserve_out,
)
from tests.support.servers.live import MIB, config_of, serving
from tests.support.storage.logical_unit import settle

BLOCK = 512
OTHER = "iqn.2026-11.example.test:other"
DISKS = {"disk": {"path": "disk.img", "size": 16 * MIB}}


class SubmittingStore(FilterStore):
    """Submitted requests reach the medium, and complete, only in `complete`."""

    def __init__(self, inner):
        super().__init__(inner)
        self.requests = []
        self.is_cached = True

    def read_now(self, offset_bytes, into):
        return self.is_cached and super().read_now(offset_bytes, into)

    def submit_read(self, offset_bytes, length_bytes, on_complete, token):
        self.requests.append((offset_bytes, length_bytes, on_complete, token))
        return True

    def submit_write(self, offset_bytes, data, durable, on_complete, token):
        self.requests.append((offset_bytes, b"".join(data), on_complete, token))
        return True

    async def complete(self, error=None):
        requests, self.requests = self.requests, []
        batches = {}
        for offset, request, on_complete, token in requests:
            result = error
            if error is None and isinstance(request, bytes):
                await self.inner.write(offset, [request])
            elif error is None:
                await self.inner.read(offset, into := memoryview(bytearray(request)))
                result = bytes(into)
            batches.setdefault(on_complete, []).append((token, result))
        for on_complete, batch in batches.items():
            on_complete(batch)


class Rig:
    """Two nodes that share a disk with a `SubmittingStore`."""

    def __init__(self, live, one, two):
        self.live, self.one, self.two = live, one, two
        self.unit = live.app._units["disk"]
        self.store = self.unit.store = SubmittingStore(self.unit.store)

    async def submit(self, peer, lba=0, letter=b"o", blocks=1):
        """Send a FUA write, and return its tag once the store has it."""
        before, data = len(self.store.requests), letter * blocks * BLOCK
        tag, pdu = peer.scsi(write_16(lba, blocks, fua=True), data=data, immediate_bytes=len(data))
        await peer.send(pdu)
        await self.live.until(lambda: len(self.store.requests) > before)
        return tag

    async def waits_for_store(self, work, tasks=2):
        """Return the result of `work`, which must not finish before the store completes."""
        running = asyncio.ensure_future(work)
        await self.live.until(lambda: len(self.unit.tasks.unfinished) == tasks)
        await settle()
        assert not running.done()
        await self.store.complete()
        return await running


@pytest.fixture
async def rig(tmp_path, quiet_machine):
    async with serving(config_of(tmp_path, disks=DISKS), tmp_path) as live:
        rig = Rig(live, await live.log_in(), await live.log_in(initiator=OTHER))
        yield rig
        await rig.store.complete()
        await live.until(lambda: rig.unit.tasks.oldest_s() is None)


async def reserve(rig):
    await reserve_out(rig.one, REGISTER, 0, 1)
    await reserve_out(rig.two, REGISTER, 0, 2)
    await reserve_out(rig.one, RESERVE, 1, 0)


@pytest.mark.slow
async def test_nodes_that_write_a_reserved_disk_in_turn_need_no_coroutine(rig):
    await reserve(rig)
    peers = [rig.one, rig.two] * 3
    tags = [await rig.submit(peer, lba, bytes([lba + 1])) for lba, peer in enumerate(peers)]
    assert not any(connection._running for connection in rig.live.app.connections.open)
    await rig.store.complete()
    for peer, tag in zip(peers, tags, strict=True):
        assert (await peer.finish(tag)).status == Status.GOOD
    rig.store.is_cached = False
    done = await rig.waits_for_store(rig.one.command(read_16(0, 6), read_bytes=6 * BLOCK), 1)
    assert done.data[::BLOCK] == bytes(range(1, 7))
    assert sum(rig.unit.statistics.waits["write"].counts) == 6


async def test_compare_and_write_waits_for_a_submitted_write(rig):
    """Otherwise the older write, or its retry after a failed sync, could overwrite it."""
    tag = await rig.submit(rig.one)
    cdb = bytes.fromhex("89 00 0000000000000000 000000 01 00 00")
    done = await rig.waits_for_store(rig.two.command(cdb, data=b"o" * BLOCK + b"n" * BLOCK))
    assert done.status == (await rig.one.finish(tag)).status == Status.GOOD
    assert (await rig.one.command(read_16(0, 1), read_bytes=BLOCK)).data == b"n" * BLOCK


async def test_a_cached_read_waits_for_a_submitted_write_of_its_blocks(rig):
    """Otherwise it could copy a block from the page cache while the write is changing it."""
    await rig.submit(rig.one, 1)
    assert (await rig.two.command(read_16(2, 1), read_bytes=BLOCK)).data == bytes(BLOCK)
    done = await rig.waits_for_store(rig.two.command(read_16(0, 2), read_bytes=2 * BLOCK))
    assert done.data == bytes(BLOCK) + b"o" * BLOCK


async def test_a_write_back_write_waits_for_a_submitted_read_of_its_blocks(rig):
    rig.store.is_cached = False
    tag, pdu = rig.one.scsi(read_16(0, 1), read_bytes=BLOCK)
    await rig.one.send(pdu)
    await rig.live.until(lambda: bool(rig.store.requests))
    writing = rig.two.command(write_16(0, 1), data=b"n" * BLOCK, immediate_bytes=BLOCK)
    assert (await rig.waits_for_store(writing)).status == Status.GOOD
    assert (await rig.one.finish(tag)).data == bytes(BLOCK)


@pytest.mark.slow(after=1)
@pytest.mark.parametrize("how", ["preempt", "preempt and abort", "abort", "lost session"])
@pytest.mark.parametrize("is_submitted", [True, False])
async def test_a_hung_read_of_the_old_owner_does_not_block_a_write(rig, how, is_submitted):
    await reserve(rig)
    rig.store.is_cached = False
    held = rig.store if is_submitted else rig.live.hold()
    held.write = rig.store.write  # only the read hangs
    tag, pdu = rig.one.scsi(read_16(0, 1), read_bytes=BLOCK)
    await rig.one.send(pdu)
    await rig.live.until(lambda: bool(rig.unit.ranges.locks))
    try:
        written, pdu = rig.two.scsi(write_16(0, 1), data=b"n" * BLOCK, immediate_bytes=BLOCK)
        await rig.two.send(pdu)
        await rig.live.until(lambda: len(rig.unit.ranges.locks) == 2)
        if how == "abort":
            assert await rig.one.manage(TaskManagement.ABORT_TASK, tag=tag) == 0
        elif how == "lost session":
            rig.one.reset()
        else:
            await reserve_out(rig.two, PREEMPT if how == "preempt" else PREEMPT_AND_ABORT, 2, 1)
        assert (await rig.two.finish(written)).status == Status.GOOD
    finally:
        await rig.store.complete()
        if not is_submitted:
            held.gate.set()
    if how == "preempt":  # it must not return the new owner's data, or a torn block
        assert (await rig.one.finish(tag)).must_retry


async def test_a_read_of_a_preempted_node_succeeds_unless_a_write_overtakes_it(rig):
    await reserve(rig)
    rig.store.is_cached = False
    tag, pdu = rig.one.scsi(read_16(0, 1), read_bytes=BLOCK)
    await rig.one.send(pdu)
    await rig.live.until(lambda: bool(rig.store.requests))
    await reserve_out(rig.two, PREEMPT, 2, 1)
    await rig.store.complete()
    assert (await rig.one.finish(tag)).data == bytes(BLOCK)


async def test_preempt_waits_for_a_submitted_write(rig):
    await reserve(rig)
    await rig.submit(rig.one)
    preempting = asyncio.ensure_future(reserve_out(rig.two, PREEMPT, 2, 1))
    await rig.live.until(lambda: bool(rig.unit.slow_path))
    await rig.waits_for_store(preempting)


async def test_resize_waits_for_a_submitted_write(rig):
    """Snapshots and backups use the same quiesce."""
    await rig.submit(rig.one)
    await rig.waits_for_store(rig.unit.resize(32 * MIB), 1)


async def test_an_aborted_write_gets_no_response_and_later_commands_wait(rig):
    aborted = await rig.submit(rig.one)
    assert await rig.one.manage(TaskManagement.ABORT_TASK, tag=aborted) == 0
    rig.one._tag = aborted - 1  # the initiator may reuse the tag
    done = await rig.waits_for_store(rig.one.command(read_16(0, 1), read_bytes=BLOCK))
    assert done.data == b"o" * BLOCK
    assert rig.one.finished.count(aborted) == 1


@pytest.mark.slow
async def test_memory_counts_until_the_completion_after_a_lost_connection(rig):
    connections = rig.live.app.connections
    for number in range(8):
        await rig.submit(rig.one, number * 512, blocks=512)
    rig.one.reset()
    rig.two.close()
    await rig.live.until(lambda: len(connections.open) == 1 and not connections.limits.count)
    await settle()
    assert connections.memory.used_length >= 8 * 512 * BLOCK
    await rig.store.complete()
    await rig.live.until(lambda: not connections.open)
    assert connections.memory.used_length == 0


@pytest.mark.parametrize("writes", [True, False])
async def test_a_failed_completion_is_a_medium_error(rig, writes):
    rig.live.allowed_error = "disk_error"
    rig.store.is_cached = False
    if writes:
        tag = await rig.submit(rig.one)
    else:
        tag, pdu = rig.one.scsi(read_16(0, 1), read_bytes=BLOCK)
        await rig.one.send(pdu)
        await rig.live.until(lambda: bool(rig.store.requests))
    await rig.store.complete(StorageError(StorageFault.MEDIUM, "lost"))
    done = await rig.one.finish(tag)
    assert (done.status, done.asc) == (Status.CHECK_CONDITION, (0x03 if writes else 0x11, 0))


async def test_a_disk_gets_no_more_requests_than_it_has_slots(rig):
    for lba in range(THREADS_PER_STORE):
        await rig.submit(rig.one, lba)
    queued = rig.two.command(write_16(100, 1, fua=True), data=bytes(BLOCK), immediate_bytes=BLOCK)
    assert (await rig.waits_for_store(queued, THREADS_PER_STORE + 1)).status == Status.GOOD


@pytest.mark.parametrize(("write_cache", "fua"), [(True, True), (False, False), (False, True)])
async def test_a_write_is_submitted_as_durable_with_fua_or_without_a_write_cache(
    tmp_path, write_cache, fua
):
    disks = {"disk": {**DISKS["disk"], "write_cache": write_cache}}
    async with serving(config_of(tmp_path, disks=disks), tmp_path) as live:
        peer, store = await live.log_in(), live.app._units["disk"].store
        with mock.patch.object(store, "submit_write", wraps=store.submit_write) as submit:
            cdb = write_16(0, 1, fua=fua)
            done = await peer.command(cdb, data=b"w" * BLOCK, immediate_bytes=BLOCK)
        assert done.status == Status.GOOD
        assert [call.args[2] for call in submit.call_args_list] == [True]
