"""The order of a commit's steps, what a failed one leaves behind, and how much may be pending."""

import asyncio
from itertools import count

import pytest

from pyiscsi_target.storage.base import StorageError, StorageFault
from pyiscsi_target.storage.vhdx.journal import commits, records
from pyiscsi_target.storage.vhdx.journal.commits import LOAD_INITIAL, LOAD_MAX, LOAD_MIN
from tests.support.storage.images import KIB, MIB
from tests.support.storage.vhdx_disks import fill, read, reopened, write

PAGE = 4 * KIB
DATA = fill(1, PAGE)


@pytest.fixture
def drive(steady_drive):
    return steady_drive


@pytest.fixture
async def disk(drive):
    """A child with an open journal, whose first page is pending."""
    async with drive.open() as disk:
        await write(disk, 0, DATA)
        yield disk


@pytest.fixture
def committer(disk):
    return disk._journaled.committer


async def run_ready_tasks():
    for _ in range(50):
        await asyncio.sleep(0)


def hold_next_sync(file):
    """Return an event that the next sync of the file waits for."""

    async def flush():
        del file.flush
        await may_sync.wait()
        await file.flush()

    may_sync = asyncio.Event()
    file.flush = flush
    return may_sync


def fail_next_log_entry(disk):
    async def append(*arguments):
        del disk.tables.log.append
        raise StorageError(StorageFault.OUT_OF_SPACE, "no space")

    disk.tables.log.append = append


async def test_write_during_a_sync_stays_pending_until_the_next_commit(drive, disk, committer):
    may_sync = hold_next_sync(drive.image)
    first = asyncio.create_task(committer.commit())
    await run_ready_tasks()
    await write(disk, PAGE, DATA)
    may_sync.set()
    await first
    assert not disk.tables.is_pending(0, 0, PAGE)
    assert disk.tables.is_pending(0, PAGE, 2 * PAGE)


async def test_callers_that_arrive_during_a_commit_share_the_next_one(drive, disk, committer):
    may_sync = hold_next_sync(drive.image)
    callers = [asyncio.create_task(committer.commit())]
    await run_ready_tasks()
    await write(disk, PAGE, DATA)
    callers += [asyncio.create_task(committer.commit()) for _ in range(2)]
    await run_ready_tasks()
    may_sync.set()
    await asyncio.gather(*callers)
    assert disk.tables.pending.blocks == {}
    assert committer._completed == 2


async def test_commit_does_not_bring_back_a_block_that_was_freed(drive, disk, committer):
    may_sync = hold_next_sync(drive.image)
    committing = asyncio.create_task(committer.commit())
    await run_ready_tasks()
    await disk.deallocate(0, MIB)
    may_sync.set()
    await committing
    assert await read(disk, 0, 2 * PAGE) == bytes(2 * PAGE)


async def test_commits_use_the_halves_of_the_journal_in_turn(drive, disk, committer):
    for page in (1, 2):
        await committer.commit()
        await write(disk, page * PAGE, DATA)
    assert [record.epoch for record in records.parse(drive.read()).records] == [1, 2]


async def test_failed_commit_keeps_the_journal_and_is_reported_once(drive, disk, committer, caplog):
    for _ in range(2):
        fail_next_log_entry(disk)
        with pytest.raises(StorageError):
            await committer.commit()
    assert caplog.text.count("each first write waits for a sync") == 1
    assert not disk.write_now(PAGE, [DATA])
    assert not committer.may_open
    assert await read(drive.after_kill().open(read_only=True), 0, PAGE) == DATA


async def test_timer_repeats_a_failed_commit_and_then_opens_a_new_journal(
    drive, disk, committer, monkeypatch
):
    monkeypatch.setattr(commits, "RETRY_S", 0)
    fail_next_log_entry(disk)
    assert await committer._on_timer() is None
    assert committer.failure is not None
    assert await committer._on_timer() is commits.STOP
    assert drive.journal is None
    assert await read(reopened(drive.image.durable, drive.parent), 0, PAGE) == DATA
    await committer._stop_timer()
    await write(disk, PAGE, DATA)
    assert drive.journal is not None
    assert committer.failure is None


async def test_timer_closes_only_a_journal_that_was_idle_for_an_interval(drive, disk, committer):
    journal = drive.journal
    await committer._on_timer()
    assert disk.tables.pending.blocks == {}
    await write(disk, PAGE, DATA)
    await committer._on_timer()
    committer.begin_write()
    await committer._on_timer()
    committer.end_writes(1)
    assert drive.journal is journal
    await committer._on_timer()
    assert drive.journal is None
    assert not disk.write_now(2 * PAGE, [DATA])
    # A journal that cannot be removed must not seem to have records.
    assert (journal.size_bytes, journal.closed) == (0, True)


async def test_journal_that_cannot_be_committed_is_closed_and_kept(drive):
    disk = drive.open()
    await write(disk, 0, DATA)
    timer = disk._journaled.committer._timer
    fail_next_log_entry(disk)
    with pytest.raises(StorageError):
        await disk.close()
    assert drive.journal.closed
    assert timer.done()


async def test_concurrent_first_writes_share_one_journal(drive):
    async def create_slowly():
        await run_ready_tasks()
        return await type(drive).create(drive)

    drive.create = create_slowly
    async with drive.open() as disk:
        await asyncio.gather(write(disk, 0, DATA), write(disk, PAGE, DATA))
        assert len(records.parse(drive.read()).records) == 2


async def test_no_journal_is_opened_after_a_merge_has_begun(drive, disk):
    await disk.begin_merge()
    await write(disk, PAGE, DATA)
    assert drive.journal is None
    assert disk.tables.pending.blocks == {}


async def test_forgetting_lost_writes_spares_a_journal_in_use(drive, disk):
    await disk.forget_lost_writes()
    assert drive.journal is not None


@pytest.mark.parametrize("limit", ["load", "journal"])
@pytest.mark.parametrize(("quarters", "is_committed"), [(2, False), (3, True)])
async def test_commit_starts_at_three_quarters_of_a_limit(
    disk, committer, limit, quarters, is_committed
):
    if limit == "load":
        committer.add_load(committer.accepting, LOAD_INITIAL * quarters // 4 - committer._load)
    else:
        committer.accepting.used_bytes = records.HALF_BYTES * quarters // 4
        committer.add_load(committer.accepting, 0)
    await run_ready_tasks()
    assert (disk.tables.pending.blocks == {}) == is_committed


async def test_load_during_a_commit_is_measured_against_the_new_limit(
    drive, disk, committer, monkeypatch
):
    monkeypatch.setattr(commits, "monotonic", lambda: 0.0)
    may_sync = hold_next_sync(drive.image)
    committer.add_load(committer.accepting, LOAD_INITIAL)
    await run_ready_tasks()
    await write(disk, PAGE, DATA)
    committer.add_load(committer.accepting, LOAD_INITIAL)
    may_sync.set()
    await run_ready_tasks()
    assert (committer._started, committer._completed) == (1, 1)


async def test_write_at_the_load_limit_waits_for_a_commit(disk, committer):
    committer._load = LOAD_INITIAL
    assert not disk.write_now(PAGE, [DATA])
    await disk.write(PAGE, [DATA])
    assert committer._started == 1


async def test_slow_commit_lowers_the_load_limit(committer, monkeypatch):
    monkeypatch.setattr(commits, "monotonic", count(step=60).__next__)
    await committer.commit()
    assert committer._load_limit == LOAD_MIN


@pytest.mark.parametrize(
    ("load", "elapsed_s", "limits"),
    [
        (MIB, 1.0, [LOAD_INITIAL]),
        (LOAD_INITIAL // 2, 4.0, [LOAD_INITIAL // 4]),
        (LOAD_INITIAL // 2, 0.5, [2 * LOAD_INITIAL]),
        (MIB, 4.0, [LOAD_MIN]),
        (LOAD_MAX, 0.0, [LOAD_MAX, LOAD_MAX]),
    ],
)
async def test_load_limit_follows_the_speed_of_the_drive(committer, load, elapsed_s, limits):
    for limit in limits:
        committer._adapt_limit(load, elapsed_s)
        assert committer._load_limit == limit
