"""The write-back limit, with a clock that the test sets and a store whose flushes it ends."""

import asyncio
import time
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pyiscsi_target.client.cdbs import read_16, synchronize_cache_10, write_16
from pyiscsi_target.scsi import limits
from pyiscsi_target.scsi.device_server import execute
from pyiscsi_target.scsi.reservations import Reservation, ReservationType, State
from pyiscsi_target.scsi.scheduling import write_back
from pyiscsi_target.scsi.scheduling.write_back import FLUSH_S, MAX_BYTES, MIN_BYTES, MIN_REGIONS
from pyiscsi_target.scsi.sense import Asc, SenseKey
from pyiscsi_target.scsi.settings import DiskSettings
from pyiscsi_target.scsi.task import Result, Status, TaskAttribute
from pyiscsi_target.storage.base import Extent, Provisioning, StorageError, StorageFault
from tests.support.protocol.extended_copy import (
    copy_list,
    extended_copy,
    make_named_disk,
    named,
    segment,
)
from tests.support.protocol.token_copy import (
    ZERO_TOKEN,
    parse_information,
    populate_token,
    receive_information,
    write_using_token,
)
from tests.support.storage.images import GIB, KIB, MIB
from tests.support.storage.logical_unit import data_of, make_nexus, sense_of, settle, task_for
from tests.support.storage.store import MemoryStore
from tests.support.system.clock import ManualClock

HOST, OTHER = make_nexus(), make_nexus("iqn.2026-11.lab.example:node2")
MIB_BLOCKS = MIB // 512
BATCH_MIB = MIN_BYTES // MIB
BLOCK, PAGE, MEGABYTE = b"x" * 512, b"x" * 4 * KIB, b"x" * MIB
ODX = DiskSettings(odx=True)


class Drive(MemoryStore):
    """A store without content. Each flush waits until the test ends it."""

    def __init__(self):
        super().__init__(1024 * GIB)
        self.running_flushes = []
        self.shares_blocks = False

    def _get(self, offset_bytes, into):
        into[:] = MEGABYTE[: len(into)]

    def _put(self, offset_bytes, data):
        pass

    async def flush(self):
        await super().flush()
        self.running_flushes.append(ended := asyncio.get_running_loop().create_future())
        await ended

    async def share(self, offset_bytes, length_bytes, destination, at_bytes):
        if not self.shares_blocks:
            return 0
        return await destination.receive(-1, offset_bytes, at_bytes, length_bytes)

    async def receive(self, fd, from_bytes, offset_bytes, length_bytes):
        self.log.append(("write", offset_bytes, length_bytes))
        return length_bytes


class Disk:
    """A limited disk on a `Drive`."""

    def __init__(self, settings=ODX, **options):
        self.now_s = 0.0
        self.lu = make_named_disk(1, settings, **options)
        self.drive = Drive()
        self.lu.take_store(self.drive, settings)
        self.limit = self.lu.tasks.write_back
        self.limit.start(self.lu.flush_in_background)
        self._next_mib = 0
        HOST.luns, HOST.copies = {0: self.lu}, {}

    def send(self, cdb, data=b"", *, nexus=HOST, attribute=TaskAttribute.SIMPLE):
        """Start a command, and return a future for its result."""
        self.last_task = task_for(nexus, cdb, [data] if data else (), attribute)
        outcome = execute(self.lu, self.last_task)
        if not isinstance(outcome, Result):
            return asyncio.ensure_future(outcome)
        done = asyncio.get_running_loop().create_future()
        done.set_result(outcome)
        return done

    def write(self, data=MEGABYTE, **options):
        """Write to a region that has not been written yet."""
        self._next_mib += 1
        return self.send(write_16(self._next_mib * MIB_BLOCKS, len(data) // 512), data, **options)

    async def fill(self, data=MEGABYTE):
        """Write until a flush begins, and return how many writes that took."""
        flushes, count = self.drive.flushes, 0
        while self.drive.flushes == flushes:
            assert count < 10_000, "no flush has begun"
            assert self.write(data).done()
            count += 1
            if not self.limit.has_room:
                await settle()
        return count

    async def block(self):
        """Fill one batch, whose flush keeps running, and then the next."""
        await self.fill()
        while self.limit.has_room:
            assert self.write().done()

    async def end_flush(self, after_s=FLUSH_S, error=None):
        await settle()
        self.now_s += after_s
        ended = self.drive.running_flushes.pop(0)
        ended.set_exception(error) if error else ended.set_result(None)
        await settle()

    async def drain(self):
        await settle()
        while self.drive.running_flushes:
            await self.end_flush()

    async def prove_to_be_an_ssd(self):
        for _ in range(2):
            await self.fill(PAGE)
            await self.end_flush(0.01)

    @property
    def written_mib(self):
        requests = self.drive.requests("write") + self.drive.requests("write_zeroes")
        return sum(length for _, length in requests) // MIB


@pytest.fixture
async def make_disk(monkeypatch):
    disks = []

    def make(*arguments, **options):
        disks.append(disk := Disk(*arguments, **options))
        monkeypatch.setattr(write_back, "monotonic", lambda: disk.now_s)
        return disk

    yield make
    for disk in disks:
        await disk.drain()
        assert not disk.lu.tasks.unfinished
        assert not disk.limit.admitted
        assert disk.limit.has_room
        assert disk.lu.tasks.oldest_s() is None


@pytest.fixture
async def disk(make_disk):
    return make_disk()


def write_same(mib, *, first_mib=0, flags=0):
    return f"93 {flags:02x} {first_mib * MIB_BLOCKS:016x} {mib * MIB_BLOCKS:08x}"


# The size of a batch


@pytest.mark.parametrize(
    ("data", "count"), [(MEGABYTE, BATCH_MIB), (PAGE, MIN_REGIONS)], ids=["bytes", "regions"]
)
@pytest.mark.parametrize("speedup", [1, 4])
async def test_batch_grows_to_what_the_drive_writes_in_time(disk, data, count, speedup):
    assert await disk.fill(data) == count
    await disk.end_flush(FLUSH_S / speedup)
    assert await disk.fill(data) == pytest.approx(count * speedup, abs=1)


async def test_batch_shrinks_after_a_slow_flush(disk):
    await disk.fill()
    await disk.end_flush(0)
    assert await disk.fill() == BATCH_MIB * write_back.MAX_GROWTH
    await disk.end_flush(8 * FLUSH_S)
    assert await disk.fill() == pytest.approx(2 * BATCH_MIB, abs=1)


async def test_batch_is_limited_even_on_the_fastest_drive(disk):
    for _ in range(3):
        count = await disk.fill()
        await disk.end_flush(0)
    assert count * MIB == MAX_BYTES


async def test_scattered_writes_do_not_raise_the_limit_for_a_copy(disk):
    await disk.fill(PAGE)
    await disk.end_flush(FLUSH_S / 8)
    assert await disk.fill() == BATCH_MIB


async def test_quick_flush_after_a_trickle_does_not_raise_the_limit(disk):
    disk.write()
    disk.now_s += 60  # the kernel writes the data back meanwhile
    await disk.fill()
    await disk.end_flush(0)
    assert await disk.fill() == BATCH_MIB


async def test_rewritten_pages_count_once(disk):
    for _ in range(3 * BATCH_MIB):
        disk.send(write_16(9, MIB_BLOCKS), MEGABYTE)
    await settle()
    assert not disk.drive.flushes


@pytest.mark.parametrize("how", ["WRITE SAME", "WRITE", "kernel copy"])
async def test_changes_that_may_be_free_do_not_raise_the_limit_for_data(disk, how):
    disk.drive.shares_blocks = True
    disk.drive.slow = {"write"}  # like an unallocated block, which declines inline writes
    if how == "WRITE SAME":
        await disk.send(write_same(BATCH_MIB), bytes(512))
    elif how == "WRITE":
        await disk.write(bytes(MIN_BYTES))
    else:
        await start_extended_copy(disk, BATCH_MIB)
    await disk.end_flush(0)
    disk.drive.slow = ()
    assert await disk.fill() == BATCH_MIB


async def test_failed_writes_are_not_counted(disk):
    disk.drive.failing = {"write"}
    for _ in range(3 * BATCH_MIB):
        assert (await disk.write()).status == Status.CHECK_CONDITION
    assert not disk.drive.flushes


async def test_failed_flush_is_reported_and_changes_no_limit(disk):
    await disk.block()
    waiting = disk.write()
    await disk.end_flush(0, StorageError(StorageFault.MEDIUM, "lost"))
    assert waiting.done()
    assert disk.lu.monitor.last_failure[0] == "lost"
    await disk.drain()
    assert await disk.fill() == BATCH_MIB - 1


async def test_flushes_of_a_node_empty_the_batch(disk):
    for _ in range(3):
        for _ in range(BATCH_MIB - 1):
            disk.write()
        flush = disk.send(synchronize_cache_10())
        await disk.end_flush()
        assert flush.done()
    assert disk.drive.flushes == 3


async def test_overlapping_flushes_of_a_node_do_not_lift_the_limit(disk):
    for _ in range(6):
        for _ in range(BATCH_MIB - 1):
            disk.write()
        disk.send(synchronize_cache_10())
        await settle()
    assert disk.written_mib <= 3 * BATCH_MIB


# SSDs


async def test_only_small_writes_to_an_ssd_are_exempt(disk):
    await disk.prove_to_be_an_ssd()
    await disk.fill()
    await disk.end_flush(0)
    await disk.block()
    assert disk.write(PAGE).done()
    assert not disk.write(PAGE * 16).done()


@pytest.mark.parametrize("reason", ["slow flush", "reopened"])
async def test_exemption_ends(disk, reason):
    await disk.prove_to_be_an_ssd()
    if reason == "reopened":
        disk.limit.start(disk.lu.flush_in_background)
    else:
        disk.send(synchronize_cache_10())
        await disk.end_flush(5)
    assert await disk.fill(PAGE) == MIN_REGIONS


@pytest.mark.parametrize(("pages", "write_s"), [(15, 0.001), (1, 0.0002)], ids=["seeks", "20 MB/s"])
async def test_slow_drive_is_never_exempt(disk, pages, write_s):
    for _ in range(4):
        count = await disk.fill(PAGE * pages)
        await disk.end_flush(count * write_s)
    assert count == write_back.SSD_REGIONS


# Which commands wait

CACHED = {
    "WRITE(6)": ("0A 080000 01", BLOCK),  # the bit that is FUA in the other forms
    "WRITE(10)": ("2A 00 00000000 00 0001", BLOCK),
    "WRITE(12)": ("AA 00 00000000 00000001", BLOCK),
    "WRITE(16)": (write_16(0, 1), BLOCK),
    "WRITE SAME(10)": ("41 00 00000000 00 0001", BLOCK),
    "WRITE SAME(16) of zeroes": (write_same(1), bytes(512)),
    "WRITE SAME(16) of a pattern with UNMAP": (write_same(1, flags=0x08), BLOCK),
    "COMPARE AND WRITE": ("89 00 0000000000000000 000000 01", BLOCK * 2),
    "ORWRITE(16)": ("8B 00 0000000000000000 00000001", BLOCK),
}
NOT_CACHED = {
    "READ": (read_16(0, 1), b""),
    "FUA": (write_16(0, 1, fua=True), BLOCK),
    "WRITE AND VERIFY": ("2E 00 00000000 00 0001", BLOCK),
    "WRITE SAME that unmaps": (write_same(1, flags=0x08), bytes(512)),
}


@pytest.mark.parametrize("name", [*CACHED, *NOT_CACHED])
async def test_only_commands_that_leave_dirty_data_wait(disk, name):
    await disk.block()
    command = disk.send(*(CACHED | NOT_CACHED)[name])
    await settle()
    assert command.done() == (name in NOT_CACHED)
    await disk.end_flush()
    assert command.result().status == Status.GOOD


@pytest.mark.parametrize("is_inline", [True, False])
@pytest.mark.parametrize("name", [*CACHED, *NOT_CACHED])
async def test_only_commands_that_leave_dirty_data_are_counted(make_disk, name, is_inline):
    disk = make_disk()
    for batch in disk.limit._batches:
        batch.max_regions = 1
    disk.drive.slow = () if is_inline else {"write"}
    await disk.send(*(CACHED | NOT_CACHED)[name])
    await settle()
    assert disk.drive.flushes == (name in CACHED)


async def test_burst_of_long_commands_is_admitted_one_batch_at_a_time(disk):
    commands = [disk.send(write_same(16, first_mib=16 * n), BLOCK) for n in range(4)]
    await commands[0]
    await settle()
    assert disk.written_mib == 16
    await disk.end_flush()
    await commands[1]
    await settle()
    assert disk.written_mib == 32
    while disk.lu.tasks.unfinished:
        await disk.drain()


async def test_waiting_writes_are_admitted_only_as_far_as_the_batch_has_room(disk):
    await disk.block()
    writes = [disk.write() for _ in range(3 * BATCH_MIB)]
    await disk.end_flush()
    assert [write.done() for write in writes] == [n < BATCH_MIB for n in range(len(writes))]


def start_extended_copy(disk, mib):
    copied = segment(GIB // 512, 0, mib * MIB_BLOCKS, destination=0)
    parameters = copy_list([named(disk.lu.identity.naa)], [copied])
    return disk.send(extended_copy(parameters), parameters)


@pytest.mark.parametrize("source", ["data", "shared data", "hole"])
async def test_extended_copy_waits_between_its_pieces(make_disk, source):
    disk = make_disk(replace(ODX, thin=source != "hole"))
    disk.drive.shares_blocks = source == "shared data"
    if source == "hole":
        disk.drive.provisioning = [Extent(0, disk.drive.size_bytes, Provisioning.DEALLOCATED)]
    copy = start_extended_copy(disk, 3 * BATCH_MIB)
    for _ in range(5):
        await settle()
    assert disk.written_mib == 2 * BATCH_MIB
    await disk.end_flush()
    assert (await copy).status == Status.GOOD


@pytest.mark.parametrize("is_zero", [True, False])
async def test_odx_stops_waiting_at_its_deadline(make_disk, monkeypatch, is_zero):
    disk = make_disk(replace(ODX, thin=False))
    token, blocks = ZERO_TOKEN, 3 * BATCH_MIB * MIB_BLOCKS
    if not is_zero:
        cdb, (parameters,) = populate_token([(GIB // 512, blocks)])
        await disk.send(cdb, parameters)
        *_, token = parse_information(data_of(await disk.send(receive_information(1))))
    clock = ManualClock(monkeypatch)
    for module in ("token_copy", "copying"):
        monkeypatch.setattr(f"pyiscsi_target.scsi.commands.{module}.monotonic", time.monotonic)
    cdb, (parameters,) = write_using_token(token, [(0, blocks)])
    copy = disk.send(cdb, parameters)
    for _ in range(5):
        await settle()
    assert not copy.done()
    clock.elapsed_s += limits.TOKEN_COPY_TIME_S
    await settle()
    result = copy.result()
    assert sense_of(result) == (SenseKey.COPY_ABORTED, Asc.COPY_TARGET_DEVICE_DATA_UNDERRUN)
    assert int.from_bytes(result.sense[3:7]) == 2 * BATCH_MIB * MIB_BLOCKS
    assert disk.written_mib == 2 * BATCH_MIB


# A waiting write is a queued task


@pytest.mark.parametrize("action", ["04", "05"], ids=["PREEMPT", "PREEMPT AND ABORT"])
async def test_fencing_does_not_wait_and_the_write_never_runs(make_disk, action):
    held = Reservation(ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY, HOST.key)
    disk = make_disk(reservations=State({HOST.key: 1, OTHER.key: 2}, held))
    await disk.block()
    disk.write()
    start_extended_copy(disk, 1)
    await settle()
    keys = (2).to_bytes(8) + (1).to_bytes(8) + bytes(8)
    preempt = disk.send(f"5F {action} 05 0000 00000018", keys, nexus=OTHER)
    await settle()
    assert preempt.result().status == Status.GOOD
    await disk.drain()
    assert disk.written_mib == 2 * BATCH_MIB


async def test_aborted_write_ends_immediately(disk):
    await disk.block()
    write = disk.write()
    await settle()
    disk.lu.abort([disk.last_task])
    await settle()
    assert write.done()
    await disk.drain()
    assert disk.written_mib == 2 * BATCH_MIB


async def test_quiesce_waits_only_for_the_running_flush_and_no_other_starts(disk):
    await disk.block()
    write = disk.write()
    quiesce = disk.lu.tasks.quiesce()
    entering = asyncio.ensure_future(quiesce.__aenter__())
    await settle()
    assert not entering.done()
    await disk.end_flush()
    assert entering.done()
    assert (disk.drive.flushes, write.done()) == (1, False)
    await quiesce.__aexit__(None, None, None)
    await settle()
    assert (disk.drive.flushes, write.done()) == (2, True)


async def test_blocked_writes_leave_their_room_to_the_write_that_blocks_them(disk):
    await disk.block()
    writes = [disk.write() for _ in range(BATCH_MIB)]
    await settle()
    with disk.lu.tasks.paused():
        disk.limit.start(disk.lu.flush_in_background)  # admits the waiting writes
        await settle()
        writes.append(disk.write(attribute=TaskAttribute.HEAD_OF_QUEUE))
    await settle()
    assert all(write.done() for write in writes)


async def test_background_flush_that_hangs_is_the_disks_oldest_request(disk):
    disk.now_s = 7.0
    await disk.block()
    disk.write()
    disk.now_s = 100.0
    assert disk.lu.tasks.oldest_s() == 7.0


@given(st.lists(st.tuples(st.integers(0, 8 * MIB_BLOCKS), st.integers(1, 3 * MIB_BLOCKS))))
def test_batch_counts_each_dirty_page_and_region_once(writes):
    batch, pages = write_back._Batch(), set()
    for lba, blocks in writes:
        batch.add(lba * 512, blocks * 512)
        pages.update(range(lba // 8, (lba + blocks - 1) // 8 + 1))
    assert batch.size_bytes == len(pages) * 4 * KIB
    assert batch.regions.keys() == {page // 256 for page in pages}
