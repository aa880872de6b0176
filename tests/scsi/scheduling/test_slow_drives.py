"""Whole workloads under the write-back limit, on simulated drives and a clock that they advance."""

import random
from functools import partial

import pytest

from pyiscsi_target.client.cdbs import synchronize_cache_10, write_16
from pyiscsi_target.scsi.task import Status
from tests.support.storage import limited_disk
from tests.support.storage.images import GIB, MIB
from tests.support.storage.limited_disk import BATCH_MIB, PAGE
from tests.support.storage.logical_unit import settle

disk, make_disk = limited_disk.disk, limited_disk.make_disk
without_probes = limited_disk.without_probes

FLASH_BYTES_PER_S, NAS_BYTES_PER_S = 20e6, 110e6
RUN_S = 0.007  # what flash takes for a write that does not continue another
LONGEST_S = 10


class Drive:
    """Runs the syncs of its disks in turn, while each host keeps its queue full."""

    def __init__(self, *disks, bytes_per_s=FLASH_BYTES_PER_S, fixed_s=0.0):
        self.disks, self.clock = list(disks), disks[0].clock
        self.bytes_per_s, self.fixed_s = bytes_per_s, fixed_s
        self.waits_s, self.syncs_s = [], []
        self._running = set()

    def start(self, command):
        sent_s = self.clock.now_s

        def ended(future):
            assert future.result().status == Status.GOOD
            self.waits_s.append(self.clock.now_s - sent_s)
            self._running.remove(future)

        self._running.add(future := command())
        future.add_done_callback(ended)

    async def run(self, commands, depth=32):
        """Run the commands, and return the time until the last has ended."""
        began_s, commands = self.clock.now_s, list(reversed(commands))
        while commands or self._running:
            while commands and len(self._running) < depth:
                self.start(commands.pop())
            progress = None
            while progress != (progress := [len(disk.file.log) for disk in self.disks]):
                await settle()
            if self._running and (not commands or len(self._running) == depth):
                await self._sync()
        return self.clock.now_s - began_s

    async def flush(self):
        return await self.run([partial(self.disks[0].send, synchronize_cache_10())])

    async def _sync(self):
        disk = next(disk for disk in self.disks if disk.file.running_sync)
        self.disks.remove(disk)
        self.disks.append(disk)
        _, size_bytes = disk.file.running_sync
        writing_s = size_bytes / self.bytes_per_s + disk.file.syncing_runs * RUN_S
        self.syncs_s.append(self.fixed_s + writing_s)
        await disk.end_sync(self.syncs_s[-1])


@pytest.mark.parametrize(("ranges", "longest_s"), [(16, LONGEST_S), (64, 2 * LONGEST_S)])
async def test_trim_that_writes_zeroes_leaves_a_short_flush(disk, ranges, longest_s):
    drive = Drive(disk)
    firsts_mib = range(0, 1280, 8 * ranges)
    await drive.run([partial(disk.unmap, ranges, 4, first) for first in firsts_mib], depth=1)
    assert max(drive.waits_s) <= longest_s
    assert await drive.flush() <= LONGEST_S / 2


async def test_zeroes_that_are_not_written_do_not_make_the_drive_look_fast(disk):
    drive = Drive(disk)
    disk.file.empty_bytes = 2 * GIB
    zeroes = [partial(disk.write_same, 16, first, bytes(512)) for first in range(0, 3328, 16)]
    await drive.run([*zeroes, partial(disk.write, PAGE)], depth=4)
    await drive.flush()
    assert max(drive.waits_s) <= LONGEST_S


@pytest.mark.parametrize("arrival", ["before", "during"])
async def test_writes_go_on_waiting_after_a_snapshot(disk, arrival):
    commands = [partial(disk.write_same, 16, 16 * n, bytes(512)) for n in range(32)]
    drive = Drive(disk)
    for command in commands if arrival == "before" else ():
        drive.start(command)
    await settle()
    with disk.lu.tasks.paused():
        if disk.file.running_sync:
            await disk.end_sync()
        await disk.limit.stop()
        for command in commands if arrival == "during" else ():
            drive.start(command)
        await settle()
        disk.reopen()
    await drive.run([])
    assert max(drive.syncs_s) < 1


@pytest.mark.parametrize(("fixed_s", "share"), [(0.02, 0.9), (0.3, 0.7), (0.6, 0.7), (1.2, 0.5)])
async def test_copy_is_not_starved_by_a_slow_sync(disk, fixed_s, share):
    drive = Drive(disk, bytes_per_s=NAS_BYTES_PER_S, fixed_s=fixed_s)
    copy_s = await drive.run([disk.write] * 2048) + await drive.flush()
    unlimited_s = fixed_s + 2048 * MIB / NAS_BYTES_PER_S
    assert unlimited_s / copy_s >= share
    assert max(drive.waits_s) <= LONGEST_S


async def test_batches_follow_another_program_that_starts_and_stops_writing(disk):
    drive = Drive(disk, bytes_per_s=FLASH_BYTES_PER_S)
    await drive.run([disk.write] * 100)
    drive.fixed_s = 0.6
    await drive.run([disk.write] * 200)
    assert drive.syncs_s[-1] > 3 * drive.fixed_s
    drive.fixed_s = 0.0
    await drive.run([disk.write] * 800)
    assert drive.syncs_s[-1] < 1


@pytest.mark.parametrize(("mib", "fixed_s"), [(96, 0.6), (30, 0.0)])
async def test_dense_random_writes_after_a_copy_leave_a_short_flush(disk, mib, fixed_s):
    drive = Drive(disk, fixed_s=fixed_s)
    await drive.run([disk.write] * mib)
    drive.fixed_s = 0.0
    lbas = random.Random(0).choices(range(0, mib * MIB // 512, 8), k=2000)
    await drive.run([partial(disk.send, write_16(lba, 8), PAGE) for lba in lbas])
    await drive.flush()
    assert max(drive.syncs_s) <= LONGEST_S / 2


async def test_small_writes_are_not_starved_while_the_fixed_cost_is_unknown(disk, without_probes):
    """The commits of another disk keep probes from measuring that cost."""
    drive = Drive(disk, fixed_s=0.6)
    writes = [partial(disk.send, write_16(64 * number, 16), 2 * PAGE) for number in range(1024)]
    await drive.run(writes)
    await drive.flush()
    assert len(drive.syncs_s) <= 5
    assert max(drive.syncs_s) <= LONGEST_S / 2


async def test_drive_that_is_merely_slow_keeps_short_syncs(disk):
    drive = Drive(disk, bytes_per_s=10e6, fixed_s=0.01)
    await drive.run([disk.write] * 300)
    assert max(drive.syncs_s) < 1


async def test_stall_during_a_probe_does_not_enlarge_the_batches(disk):
    await disk.fill()
    disk.write()
    await disk.end_sync()
    assert disk.file.running_sync[1] == MIB
    await disk.end_sync(2.0)
    drive = Drive(disk)
    await drive.run([disk.write] * 300)
    assert max(drive.syncs_s) < 1


@pytest.mark.parametrize("fixed_s", [0.01, 0.6])
async def test_two_busy_disks_keep_their_batches_short(make_disk, fixed_s):
    """Neither treats the other's sync as a fixed cost, because commits would wait for both."""
    first, second = make_disk(), make_disk()
    drive = Drive(first, second, fixed_s=fixed_s)
    await drive.run([first.write, second.write] * 300, depth=64)
    assert max(drive.syncs_s) < fixed_s + 1


async def test_sync_that_another_disk_has_slowed_down_is_not_followed_by_a_probe(make_disk):
    disk, log = make_disk(), make_disk()
    log.write(PAGE)
    log.send(synchronize_cache_10())
    drive = Drive(disk, fixed_s=1.2)
    await drive.run([disk.write] * 10 * BATCH_MIB)
    assert len(drive.syncs_s) <= 11


async def test_probe_is_not_written_until_the_previous_sync_has_ended(disk):
    await disk.fill()
    writes = [disk.write(), disk.write()]
    await settle()
    assert not writes[0].done()
    await disk.end_sync()
    assert disk.file.running_sync[1] == MIB
