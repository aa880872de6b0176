"""A write that is waiting when its node is fenced never runs, even if the node regains access.

Each wait is a context manager that sends the write, and ends the wait when its block ends.
"""

import asyncio
from contextlib import asynccontextmanager

import pytest

from pyiscsi_target.client.cdbs import read_16, write_16
from pyiscsi_target.iscsi.constants import FINAL
from pyiscsi_target.scsi.reservations import Reservation, ReservationType, State
from pyiscsi_target.scsi.scheduling.fault_injection import Fault
from pyiscsi_target.scsi.scheduling.queue_slots import SLOTS_MIN
from pyiscsi_target.scsi.task import Status
from pyiscsi_target.server.limits import memory_budget
from tests.support.protocol.extended_copy import copy_list, extended_copy, named, segment
from tests.support.protocol.pdus import data_out, frame
from tests.support.protocol.reserving import (
    CLEAR,
    PREEMPT,
    REGISTER,
    REGISTER_AND_IGNORE,
    RESERVE,
    reserve_out,
)
from tests.support.servers.live import MIB, config_of, serving

OLD, NEW = "iqn.2026-11.lab.example:old", "iqn.2026-11.lab.example:new"
OLD_KEY, NEW_KEY = 1, 2
BLOCKS = 16
DATA = b"o" * BLOCKS * 512
ZEROES = bytes(len(DATA))
RESERVE_6, RELEASE_6 = b"\x16", b"\x17"
READ_16, WRITE_16, EXTENDED_COPY = (0x88, 0), (0x8A, 0), (0x83, 0)
DISKS = {name: {"path": f"{name}.img", "size": 8 * MIB} for name in ("disk", "other")}


class Cluster:
    """Two nodes that share LUN 0, from which the old one gets fenced, and LUN 1."""

    def __init__(self, live, old, new):
        self.live = live
        self.old = old
        self.new = new
        self.unit = live.app._units["disk"]
        self.other = live.app._units["other"]

    async def send(self, *pdus):
        """Send PDUs as the old node, and wait until the server has read them."""
        tag, ping = self.old.nop_out()
        await self.old.send(*pdus, ping)
        await self.old.finish(tag)

    def write(self, lba=0, **options):
        options.setdefault("immediate_bytes", len(DATA))
        return self.old.scsi(write_16(lba, BLOCKS), data=DATA, **options)

    async def content(self, lba=0, lun=0):
        await self.new.ready(lun=lun)
        read = await self.new.command(read_16(lba, BLOCKS), read_bytes=len(DATA), lun=lun)
        return read.data

    async def share(self):
        """Register both nodes, and let the new one reserve the disk for registrants."""
        await reserve_out(self.old, REGISTER, 0, OLD_KEY)
        await reserve_out(self.new, REGISTER, 0, NEW_KEY)
        await reserve_out(self.new, RESERVE, NEW_KEY)

    async def register_again(self):
        await self.old.ready()
        await reserve_out(self.old, REGISTER_AND_IGNORE, 0, OLD_KEY)


@pytest.fixture
async def cluster(tmp_path, monkeypatch):
    monkeypatch.setattr(memory_budget, "OWN_LENGTH", 4096)
    async with serving(config_of(tmp_path, disks=DISKS), tmp_path) as live:
        old = await live.log_in(initiator=OLD)
        await old.ready(lun=1)
        yield Cluster(live, old, await live.log_in(initiator=NEW))


# The waits


@asynccontextmanager
async def delaying(unit, command):
    fault = Fault(frozenset({command}), latency_s=None)
    unit.faults.add(fault)
    try:
        yield
    finally:
        unit.faults.remove(fault)


@asynccontextmanager
async def injected_fault(cluster):
    tag, write = cluster.write()
    async with delaying(cluster.unit, WRITE_16):
        await cluster.send(write)
        yield tag


@asynccontextmanager
async def rate_limit(cluster):
    limits = cluster.unit.rate_limits
    limits.change(None, 1, of_initiators=False)
    limits.disk.count(MIB)
    tag, write = cluster.write()
    try:
        await cluster.send(write)
        yield tag
    finally:
        limits.change(None, None, of_initiators=False)


@asynccontextmanager
async def range_lock(cluster):
    store = cluster.live.hold()
    _, read = cluster.old.scsi(read_16(0, 1), read_bytes=512)
    await cluster.send(read)
    await store.begun.get()
    tag, write = cluster.write()
    await cluster.send(write)
    yield tag
    store.gate.set()


@asynccontextmanager
async def solicited_data(cluster):
    tag, write = cluster.write(immediate_bytes=0, serve=False)
    await cluster.send(write)
    r2t = await cluster.old.r2t()
    yield tag
    await cluster.send(cluster.old.data_out(r2t, DATA))


@asynccontextmanager
async def unsolicited_data(cluster):
    tag, write = cluster.write(immediate_bytes=512)
    await cluster.send(bytes((write[0], write[1] & ~FINAL)) + write[2:])
    yield tag
    await cluster.send(frame(data_out(tag, 512), DATA[512:]))


@asynccontextmanager
async def missing_cmd_sn(cluster, **options):
    _, earlier = cluster.old.scsi(bytes(6), lun=1)
    tag, write = cluster.write(**options)
    await cluster.send(write)
    yield tag
    await cluster.send(earlier)


def missing_cmd_sn_before_r2t(cluster):
    return missing_cmd_sn(cluster, immediate_bytes=0)


@asynccontextmanager
async def backlog(cluster):
    live = cluster.live
    live.exhaust_memory()
    store = live.hold("other")
    _, read = cluster.old.scsi(read_16(0, 128), read_bytes=65536, lun=1)
    tag, write = cluster.write()
    await cluster.old.send(read, write)
    await live.until(lambda: any(connection._backlog for connection in live.app.connections.open))
    yield tag
    store.gate.set()


# The ways to lose access and regain it


async def spc_2_reserve(cluster):
    assert (await cluster.new.command(RESERVE_6)).status == Status.GOOD
    assert (await cluster.new.command(RELEASE_6)).status == Status.GOOD


async def persistent_reserve(cluster):
    await reserve_out(cluster.new, REGISTER, 0, NEW_KEY)
    await reserve_out(cluster.new, RESERVE, NEW_KEY)
    await reserve_out(cluster.new, CLEAR, NEW_KEY)


async def preempt(cluster):
    await cluster.share()
    await reserve_out(cluster.new, PREEMPT, NEW_KEY, OLD_KEY)
    await cluster.register_again()


async def preempt_with_pending_attention(cluster):
    """The node would retry a write that ended with the unit attention."""
    await cluster.share()
    await reserve_out(cluster.new, PREEMPT, NEW_KEY, OLD_KEY)
    await reserve_out(cluster.new, CLEAR, NEW_KEY)


async def unregister(cluster):
    await cluster.share()
    await reserve_out(cluster.old, REGISTER, OLD_KEY, 0)
    await cluster.register_again()


async def restore(cluster):
    holder = ("iqn.2026-11.lab.example:absent,i,0x400001370000", 1)
    reservation = Reservation(ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY, holder)
    await cluster.unit.restore_reservations(State({holder: NEW_KEY}, reservation))
    await cluster.register_again()


async def assert_never_runs(cluster, tag):
    assert (await cluster.old.finish(tag)).status == Status.RESERVATION_CONFLICT
    assert await cluster.content() == ZEROES
    await cluster.old.ready()
    tag, write = cluster.write()
    await cluster.old.send(write)
    assert (await cluster.old.finish(tag)).status == Status.GOOD, "a new write must work"


@pytest.mark.parametrize(
    "wait",
    [
        injected_fault,
        rate_limit,
        range_lock,
        solicited_data,
        unsolicited_data,
        missing_cmd_sn,
        missing_cmd_sn_before_r2t,
        backlog,
    ],
)
async def test_fenced_write_never_runs_wherever_it_waits(cluster, wait):
    async with wait(cluster) as tag:
        await spc_2_reserve(cluster)
    await assert_never_runs(cluster, tag)


@pytest.mark.parametrize(
    "fence", [persistent_reserve, preempt, preempt_with_pending_attention, unregister, restore]
)
async def test_waiting_write_never_runs_however_it_was_fenced(cluster, fence):
    async with solicited_data(cluster) as tag:
        await fence(cluster)
    await assert_never_runs(cluster, tag)


async def test_writes_behind_a_stalled_drive_never_run_after_a_preempt(cluster):
    await cluster.share()
    store = cluster.live.hold(held_from=MIB)
    for number in range(SLOTS_MIN):
        _, running = cluster.write(MIB // 512 + number * BLOCKS)
        await cluster.send(running)
    tag, queued = cluster.write(4 * MIB // 512)
    await cluster.send(queued)
    keys = NEW_KEY.to_bytes(8) + OLD_KEY.to_bytes(8) + bytes(8)
    cdb = bytes.fromhex("5f 04 05 0000 00000018")
    preempting = asyncio.create_task(cluster.new.command(cdb, data=keys, immediate_bytes=24))
    await cluster.live.until(lambda: len(cluster.unit.reservations.registrations) == 1)
    await cluster.register_again()
    store.gate.set()
    assert (await preempting).status == Status.GOOD
    assert (await cluster.old.finish(tag)).status == Status.RESERVATION_CONFLICT
    assert await cluster.content(4 * MIB // 512) == ZEROES


async def test_waiting_write_runs_if_its_node_keeps_access(cluster):
    await cluster.share()
    async with injected_fault(cluster) as tag:
        await reserve_out(cluster.new, REGISTER, NEW_KEY, NEW_KEY + 1)
    assert (await cluster.old.finish(tag)).status == Status.GOOD
    assert await cluster.content() == DATA


async def test_fence_spares_reads_and_the_writes_to_other_disks(cluster):
    _, earlier = cluster.old.scsi(bytes(6))
    write_tag, write = cluster.write(lun=1)
    read_tag, read = cluster.old.scsi(read_16(0, 1), read_bytes=512)
    await cluster.send(write, read)
    await spc_2_reserve(cluster)
    await cluster.send(earlier)
    assert (await cluster.old.finish(write_tag)).status == Status.GOOD
    assert (await cluster.old.finish(read_tag)).status == Status.GOOD


# Offloaded copies


async def prepare_copy(cluster, source, destination):
    """Fill the source, and return a copy command for LUN 1, which never fences the node."""
    tag, write = cluster.write(lun=int(source is cluster.other))
    await cluster.old.send(write)
    assert (await cluster.old.finish(tag)).status == Status.GOOD
    names = [named(source.identity.naa), named(destination.identity.naa)]
    data = copy_list(names, [segment(0, 0, BLOCKS)])
    return cluster.old.scsi(extended_copy(data), data=data, immediate_bytes=len(data), lun=1)


@pytest.mark.parametrize(
    ("disk", "command"),
    [("other", EXTENDED_COPY), ("other", READ_16), ("disk", WRITE_16)],
    ids=["before it begins", "for its source", "for its destination"],
)
async def test_waiting_copy_never_writes_to_a_disk_that_fenced_its_node(cluster, disk, command):
    tag, copy = await prepare_copy(cluster, cluster.other, cluster.unit)
    unit = cluster.live.app._units[disk]
    async with delaying(unit, command):
        await cluster.send(copy)
        await cluster.live.until(lambda: bool(unit.tasks._blocked))
        await spc_2_reserve(cluster)
    assert (await cluster.old.finish(tag)).status != Status.GOOD
    assert await cluster.content() == ZEROES


async def test_waiting_copy_may_read_a_disk_that_fenced_its_node(cluster):
    tag, copy = await prepare_copy(cluster, cluster.unit, cluster.other)
    async with delaying(cluster.other, EXTENDED_COPY):
        await cluster.send(copy)
        await spc_2_reserve(cluster)
    assert (await cluster.old.finish(tag)).status == Status.GOOD
    assert await cluster.content(lun=1) == DATA
