"""The turns of files that have no direct route, on simulated drives and a simulated clock."""

import asyncio
import errno
import random
from dataclasses import astuple

import pytest

from pyiscsi_target.client.cdbs import synchronize_cache_10
from pyiscsi_target.scsi.reservations import Reservation, ReservationType, State
from pyiscsi_target.scsi.task import Status, TaskState
from pyiscsi_target.storage.base import LARGE_WRITE_BYTES
from pyiscsi_target.storage.commits import LONGEST_PAUSE_S, MIN_FLUSHED_BYTES
from tests.support.storage.images import KIB, MIB
from tests.support.storage.limited_disk import BLOCK, HOST, MEGABYTE, PAGE
from tests.support.storage.logical_unit import make_nexus, settle
from tests.support.storage.simulated_drive import Disk, Drive, mib_per_s, now_s, simulated

OTHER = make_nexus("iqn.2026-11.lab.example:node2")
LARGE = MEGABYTE[:LARGE_WRITE_BYTES]
LARGEST_TURN_BYTES = 7 * MIB  # on the hard disk
FULL_MIB_PER_S, FULL_COMMITS_PER_S = 112, 124  # what the hard disk achieves for either load alone


async def busy_drive(*arguments, **options):
    drive = Drive(*arguments, **options)
    await drive.start_database()
    return drive


async def reach_pause(disk):
    """Wait until a pause has just begun."""
    for _ in range(1000):
        await asyncio.sleep(0.005)
        if disk.limit._pause is not None and disk.limit._pause.when() > now_s() + 0.01:
            return
    pytest.fail("no pause has begun")


# Shares of the drive


@pytest.mark.parametrize("count", [1, 2, 8])
@simulated
async def test_copies_get_equal_shares_and_leave_half_of_the_drive_to_the_commits(count):
    drive = await busy_drive()
    disks = [Disk(drive).load() for _ in range(count)]
    await asyncio.sleep(2)
    shares, commits = await asyncio.gather(mib_per_s(disks, 5), drive.commits_per_s(5))
    assert min(shares) > 0.8 * max(shares)
    assert sum(shares) > 0.4 * FULL_MIB_PER_S
    assert commits > 0.45 * FULL_COMMITS_PER_S
    assert max(disk.longest_s for disk in disks) < 0.3 * count


@pytest.mark.parametrize(
    ("count", "bytes_per_s", "depth"),
    [(1, 120e6, 8), (3, 20e6, 8), (1, 120e6, 128), (8, 120e6, 8), (1, 10e6, 32)],
)
@pytest.mark.slow(after=2)
@simulated
async def test_commits_that_begin_during_a_copy_get_turns(count, bytes_per_s, depth):
    drive = Drive(bytes_per_s)
    for _ in range(count):
        Disk(drive).load(depth=depth)
    await asyncio.sleep(2)
    await drive.start_database()
    await asyncio.sleep(10 + 3 * count)
    assert await drive.commits_per_s(3) > 10


@pytest.mark.slow
@simulated
async def test_eight_copies_do_not_book_the_time_of_their_last_full_batches():
    drive = Drive()
    disks = [Disk(drive).load() for _ in range(8)]
    await asyncio.sleep(20)
    await drive.start_database()
    await asyncio.sleep(15)
    assert await drive.commits_per_s(3) > 0.45 * FULL_COMMITS_PER_S
    assert max(disk.longest_s for disk in disks) < 5


@simulated
async def test_slow_commits_of_an_idle_cluster_do_not_count_as_the_drives_latency():
    drive = Drive(20e6)
    Disk(drive).load()
    await drive.start_database(burst=1, rest_s=0.2)
    await asyncio.sleep(30)
    await drive.start_database()
    await asyncio.sleep(10)
    assert await drive.commits_per_s(3) > 20


# When there are no turns, or no pauses


@pytest.mark.parametrize(("burst", "share"), [(6, 0.8), (1, 0.95), (20, 0.75)])
@pytest.mark.slow(after=1)
@simulated
async def test_copy_loses_little_more_than_the_time_of_occasional_commits(burst, share):
    drive = Drive()
    await drive.start_database(burst, rest_s=0.4)
    disk = Disk(drive).load()
    await asyncio.sleep(3)
    (rate,) = await mib_per_s([disk], 25)  # long enough for whole batches to average out
    assert rate > share * FULL_MIB_PER_S


@simulated
async def test_no_pause_follows_a_turn_that_has_not_delayed_the_commits():
    """As on a share that pools separate drives."""
    disk = Disk(await busy_drive(is_parallel=True)).load()
    await asyncio.sleep(0.5)
    (rate,) = await mib_per_s([disk], 2)
    assert rate > 0.85 * FULL_MIB_PER_S


@simulated
async def test_turns_grow_into_whole_batches_if_even_undisturbed_commits_are_slow():
    disk = Disk(await busy_drive(30e6, flush_s=0.15)).load()
    await asyncio.sleep(10)
    (rate,) = await mib_per_s([disk], 10)
    assert rate > 15


@simulated
async def test_large_writes_that_their_host_flushes_cause_no_other_flush_and_never_wait():
    """As a log or a package manager makes them."""
    disk = Disk(await busy_drive())
    for _ in range(20):
        assert all(disk.write().done() for _ in range(2))
        await disk.send(synchronize_cache_10())
    assert disk.file.flushes == 20


@simulated
async def test_commands_that_leave_no_dirty_data_take_no_turn():
    """As mkfs zeroes a new disk, or a copy shares blocks."""
    disk = Disk(await busy_drive())
    disk.file.empty_bytes, disk.file.shares_blocks = disk.file.size_bytes, True
    await asyncio.gather(*(disk.write_same(16, 16 * number, bytes(512)) for number in range(8)))
    await disk.extended_copy(7)
    assert disk.write().done()
    assert not disk.file.flushes


@simulated
async def test_offloaded_copy_takes_turns_if_the_server_writes_its_data():
    disk = Disk(await busy_drive())
    assert (await disk.extended_copy(24)).status == Status.GOOD
    assert len(disk.file.batches_bytes) >= 3
    assert max(disk.file.batches_bytes) <= LARGEST_TURN_BYTES


@simulated
async def test_commits_whose_syncs_write_the_copy_admit_none_of_it_during_a_pause():
    """As on Windows, if the log and the copy are on one disk."""
    disk = Disk(await busy_drive()).load()
    await reach_pause(disk)
    written_mib = disk.written_mib
    flush = disk.send(synchronize_cache_10())
    await settle()
    assert disk.file.running_sync
    assert disk.written_mib == written_mib
    await flush


@simulated
async def test_batch_of_mostly_small_writes_takes_no_turn():
    drive = await busy_drive()
    disk = Disk(drive).load(MEGABYTE[: 64 * KIB], depth=4).load(LARGE, depth=1, rest_s=0.2)
    for _ in range(100):
        await asyncio.sleep(0.02)
        assert disk.limit._pause is None
    assert disk.file.flushes > 2


@simulated
async def test_full_batch_of_a_file_with_direct_turns_is_no_turn():
    disk = Disk(await busy_drive())
    disk.file.is_direct = True
    await disk.fill()
    await disk.limit.wait_until_idle()
    assert disk.write().done()


@simulated
async def test_small_write_needs_only_room():
    disk = Disk(await busy_drive()).load()
    await reach_pause(disk)
    assert disk.write(PAGE).done()


@simulated
async def test_small_write_that_has_waited_for_room_overtakes_those_that_need_a_turn():
    drive = Drive()
    disk = Disk(drive)
    disk.file.stall_s = 0.3
    await disk.block()
    large = [disk.write() for _ in range(64)]
    small = disk.write(PAGE)
    await drive.start_database()
    flushes = disk.file.flushes
    await small
    assert disk.file.flushes <= flushes + 2
    assert not large[-1].done()


# How long the limit lasts


@simulated
async def test_limit_lasts_through_a_turn_that_stops_the_commits_for_long():
    disk = Disk(await busy_drive(6e6, flush_s=0.006)).load(depth=2)
    for _ in range(100):
        disk.write(LARGE, nexus=OTHER)
        await asyncio.sleep(0.1)
    assert max(disk.file.batches_bytes[3:]) <= LARGEST_TURN_BYTES


@simulated
async def test_limit_lasts_through_a_flush_even_if_no_commit_is_known_to_wait():
    """A commit does not show as waiting if its sync also writes the copy's data."""
    drive = await busy_drive(flush_s=0.003)
    disk = Disk(drive)
    disk.file.stall_s = 2
    drive.stop_database()
    disk.load(depth=2)
    await asyncio.sleep(1)
    assert not disk.write(nexus=OTHER).done()
    assert disk.file.dirty_bytes == MIN_FLUSHED_BYTES


@simulated
async def test_batches_regain_their_size_after_the_commits():
    drive = await busy_drive()
    disk = Disk(drive).load()
    await asyncio.sleep(2)
    assert max(disk.file.batches_bytes) <= LARGEST_TURN_BYTES
    drive.stop_database()
    await asyncio.sleep(4)
    assert 50 * MIB < max(disk.file.batches_bytes) < 130 * MIB


# What never waits


@simulated
async def test_flush_that_hangs_does_not_delay_another_disk():
    drive = await busy_drive()
    hung, other = Disk(drive).load(), Disk(drive).load()
    await asyncio.sleep(1)
    hung.file.stall_s = 3
    await asyncio.sleep(0.5)
    hung.file.stall_s = 0
    (rate,) = await mib_per_s([other], 2)
    assert rate > 0.4 * FULL_MIB_PER_S
    await asyncio.sleep(2)
    assert other.longest_s < 0.6


@simulated
async def test_quiesce_does_not_wait_for_a_pause_and_no_turn_begins_during_it():
    disk = Disk(await busy_drive()).load()
    await reach_pause(disk)
    began_s, flushes = now_s(), disk.file.flushes
    assert disk.lu.tasks.oldest_s() is None
    async with disk.lu.tasks.quiesce():
        assert now_s() == began_s
        await asyncio.sleep(2 * LONGEST_PAUSE_S)
        assert disk.file.flushes == flushes
    (rate,) = await mib_per_s([disk], 1)
    assert rate > 0.4 * FULL_MIB_PER_S


@simulated
async def test_requested_flush_does_not_wait_for_a_pause():
    disk = Disk(await busy_drive()).load()
    await reach_pause(disk)
    disk.limit.request_flush(disk.file.flush)
    await settle()
    assert disk.file.running_sync


@pytest.mark.parametrize("action", ["04", "05"], ids=["PREEMPT", "PREEMPT AND ABORT"])
@simulated
async def test_fence_does_not_wait_for_a_turn_and_the_waiting_writes_never_run(action):
    held = Reservation(ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY, HOST.key)
    disk = Disk(await busy_drive(), reservations=State({HOST.key: 1, OTHER.key: 2}, held))
    writes = [disk.write() for _ in range(32)]
    await reach_pause(disk)
    waiting = [write for write in writes if not write.done()]
    assert [task.state for task in disk.lu.tasks.unfinished] == [TaskState.QUEUED] * len(waiting)
    began_s, written_mib = now_s(), disk.written_mib
    keys = (2).to_bytes(8) + (1).to_bytes(8) + bytes(8)
    result = await disk.send(f"5f {action} 05 0000 00000018", keys, nexus=OTHER)
    assert result.status == Status.GOOD
    assert now_s() == began_s
    await asyncio.gather(*waiting)
    assert disk.written_mib == written_mib < 32


# Errors


@simulated
async def test_error_of_a_turn_fails_the_next_flush_and_no_write_waits():
    disk = Disk(await busy_drive())
    disk.file.sync_error = OSError(errno.EIO, "lost")
    await asyncio.gather(*(disk.write() for _ in range(32)))
    (batch_bytes,) = disk.file.batches_bytes
    assert batch_bytes <= LARGEST_TURN_BYTES
    disk.file.sync_error = None
    assert (await disk.send(synchronize_cache_10())).status == Status.CHECK_CONDITION


async def take_random_step(chance, drive, disk, commands):
    match chance.choice(["write"] * 5 + ["commit", "rest", "abort", "quiesce", "other", "other"]):
        case "write":
            for _ in range(chance.choice([1, 3, 20])):
                data = chance.choice([BLOCK, PAGE, LARGE, MEGABYTE, MEGABYTE])
                commands.append(disk.write(data, nexus=chance.choice([HOST, OTHER])))
        case "commit":
            await drive.start_database(chance.choice([8, 1000]), rest_s=0.3)
        case "rest":
            drive.stop_database()
        case "abort":
            disk.lu.abort([task for task in disk.lu.tasks.unfinished if chance.random() < 0.5])
        case "quiesce":
            with disk.lu.tasks.paused():
                await disk.limit.wait_until_idle()
                await asyncio.sleep(chance.choice([0, 0.7]))
        case "other":
            await take_rare_step(chance, disk, commands)


async def take_rare_step(chance, disk, commands):
    match chance.choice(["zero", "flush", "request", "fail", "reopen", "route", "slow"]):
        case "zero":
            disk.file.empty_bytes = chance.choice([0, disk.file.size_bytes])
            commands.append(disk.write_same(32, first_mib=0))
        case "flush":
            commands.append(disk.send(synchronize_cache_10()))
        case "request":
            disk.limit.request_flush(disk.limit._flush)
        case "fail":
            disk.file.sync_error = OSError(errno.EIO, "lost")
        case "reopen":
            await disk.limit.stop()
            await disk.file.wait_until_idle()
            disk.reopen()
        case "route":
            disk.file.is_direct = not disk.file.is_direct
        case "slow":
            disk.file.slow = {"write"}
            disk.file.gate.clear()
            asyncio.get_running_loop().call_later(chance.choice([0.001, 0.3]), disk.file.gate.set)


@pytest.mark.parametrize("first_seed", range(0, 400, 10))
@pytest.mark.exhaustive(after=8)
@pytest.mark.slow(after=2)
@simulated
async def test_every_waiting_write_ends_whatever_happens(first_seed):
    for seed in range(first_seed, first_seed + 10):
        chance = random.Random(seed)
        drive = Drive(chance.choice([20e6, 120e6, 2e9]), chance.choice([0.003, 0.008, 0.6]))
        await drive.start_database()
        disks = [Disk(drive) for _ in range(chance.randint(1, 3))]
        commands = []
        for _ in range(chance.randint(3, 30)):
            await take_random_step(chance, drive, chance.choice(disks), commands)
            await asyncio.sleep(chance.choice([0, 0, 0, 0.001, 0.05, 0.499]))
        asyncio.get_running_loop().call_later(chance.choice([0, 1]), drive.stop_database)
        await asyncio.gather(*commands)
        drive.stop_database()
        for disk in disks:
            assert disk.limit._reserved_bytes == disk.limit._large_bytes == 0, seed


# Servers in threads


@simulated
async def test_what_the_files_of_a_drive_share_belongs_to_no_event_loop():
    drive = await busy_drive()
    disks = [Disk(drive).load() for _ in range(2)]
    await reach_pause(disks[0])
    assert {type(value) for value in astuple(drive.commits)} == {float}
