"""An acknowledged first write survives a kill on every route, and a failed one changes nothing."""

import asyncio

import pytest

from pyiscsi_target.storage.base import StorageError, StorageFault
from pyiscsi_target.storage.vhdx import bitmaps
from pyiscsi_target.storage.vhdx.journal import records
from pyiscsi_target.storage.vhdx.journal.commits import load_per_write
from tests.support.storage.images import KIB, MIB
from tests.support.storage.submitted import submitted
from tests.support.storage.vhdx_disks import fill, read, reopened, write

PAGE = 4 * KIB
INHERITED, FIRST, SECOND = (fill(byte, PAGE) for byte in (200, 1, 2))
FAILURE = StorageError(StorageFault.MEDIUM, "the write has failed")


@pytest.fixture
def drive(steady_drive):
    return steady_drive


@pytest.fixture
async def disk(drive):
    """A child with an open journal, whose first page is pending."""
    async with drive.open() as disk:
        await write(disk, 0, FIRST)
        yield disk


async def write_submitted(disk, offset_bytes, data):
    await submitted(disk.submit_write, offset_bytes, [data], False)


async def write_in_coroutine(disk, offset_bytes, data):
    await disk.write(offset_bytes, [data])


on_each_route = pytest.mark.parametrize(
    "write_on_route", [write, write_submitted, write_in_coroutine]
)


async def after_kill(drive, offset_bytes, length_bytes):
    recovered = drive.after_kill().open(read_only=True)
    assert not recovered.has_lost_writes
    return await read(recovered, offset_bytes, length_bytes)


@on_each_route
@pytest.mark.parametrize("journal_is", ["fast", "slow", "full", "failing"])
async def test_acknowledged_write_survives_a_kill(drive, disk, write_on_route, journal_is):
    drive.journal.slow = journal_is == "slow"
    if journal_is == "full":
        disk._journaled.committer.accepting.used_bytes = records.HALF_BYTES
    elif journal_is == "failing":
        drive.journal.fail = FAILURE
    flushes = drive.image.flushes
    await write_on_route(disk, MIB - PAGE, SECOND)
    assert (drive.image.flushes == flushes) == (journal_is in ("fast", "slow"))
    assert (disk._journaled.committer.failure is FAILURE) == (journal_is == "failing")
    assert await read(disk, MIB - 2 * PAGE, 3 * PAGE) == INHERITED + SECOND + INHERITED
    assert await after_kill(drive, MIB - 2 * PAGE, 3 * PAGE) == INHERITED + SECOND + INHERITED


@on_each_route
async def test_failed_write_leaves_the_data_of_the_parent(drive, disk, write_on_route):
    drive.image.fail = FAILURE
    with pytest.raises(StorageError):
        await write_on_route(disk, PAGE, SECOND)
    assert await read(disk, 0, 2 * PAGE) == FIRST + INHERITED
    assert disk.tables.pending.blocks[0].writes == 0
    assert await after_kill(drive, 0, 2 * PAGE) == FIRST + INHERITED


@on_each_route
async def test_write_fails_if_it_can_be_neither_recorded_nor_committed(drive, disk, write_on_route):
    async def fail():
        raise FAILURE

    drive.journal.fail = FAILURE
    drive.image.flush = fail
    with pytest.raises(StorageError):
        await write_on_route(disk, PAGE, SECOND)
    del drive.image.flush


@on_each_route
async def test_write_counts_towards_the_next_commit(disk, write_on_route):
    await write_on_route(disk, PAGE, SECOND)
    assert disk._journaled.committer._load == 2 * (load_per_write(MIB) + PAGE)


async def test_first_write_completes_inline(disk):
    assert disk.write_now(PAGE, [SECOND])


async def test_write_that_the_image_declines_is_not_marked(drive, disk):
    drive.image.slow = True
    drive.image.submit_write = lambda *arguments: False
    assert not disk.write_now(PAGE, [SECOND])
    assert submitted(disk.submit_write, PAGE, [SECOND], False) is None
    assert await read(disk, PAGE, PAGE) == INHERITED
    await disk.write(PAGE, [SECOND])
    assert await after_kill(drive, PAGE, PAGE) == SECOND


@pytest.mark.parametrize(
    ("offset_bytes", "length_bytes"),
    [(PAGE, 512), (2 * PAGE - 512, 512), (MIB - PAGE, 2 * PAGE), (0, 512)],
    ids=["start of a page", "end of a page", "two blocks", "part of a pending page"],
)
async def test_fast_path_declines_all_but_whole_pages_of_one_block(
    drive, disk, offset_bytes, length_bytes
):
    data = fill(2, length_bytes)
    assert not disk.write_now(offset_bytes, [data])
    assert submitted(disk.submit_write, offset_bytes, [data], False) is None
    await disk.write(offset_bytes, [data])
    assert await after_kill(drive, offset_bytes, length_bytes) == data


async def test_first_write_loads_an_evicted_bitmap_inline(drive, disk, monkeypatch):
    monkeypatch.setattr(bitmaps, "_SECTORS_MAX", 0)
    monkeypatch.setattr(bitmaps, "_PINNED_MAX", 0)
    await disk._journaled.committer.commit()
    await disk.tables.flush()
    assert disk.tables.own_sectors(0, 0, PAGE) is None
    drive.image.slow = True
    assert submitted(disk.submit_write, PAGE, [SECOND], False) is None
    drive.image.slow = False
    assert disk.write_now(PAGE, [SECOND])
    assert await after_kill(drive, 0, 3 * PAGE) == FIRST + SECOND + INHERITED


@pytest.mark.parametrize("image_accepts", ["inline", "submitted", "neither"])
async def test_submitted_rewrite_survives_a_kill(drive, disk, image_accepts):
    drive.image.slow = image_accepts != "inline"
    if image_accepts == "neither":
        drive.image.submit_write = lambda *arguments: False
    flushes = drive.image.flushes
    rewrite = submitted(disk.submit_write, 0, [SECOND, SECOND], False)
    assert not rewrite.done()
    assert (SECOND in drive.image.content) == (image_accepts == "inline")
    await rewrite
    assert drive.image.flushes == flushes
    assert await after_kill(drive, 0, 3 * PAGE) == SECOND + SECOND + INHERITED


@pytest.mark.parametrize("is_submitted", [True, False])
async def test_failed_rewrite_is_reported(drive, disk, is_submitted):
    def fail(offset_bytes, data):
        raise FAILURE

    drive.image.write_blocking = fail
    if not is_submitted:
        drive.image.submit_write = lambda *arguments: False
    with pytest.raises(StorageError):
        await write_submitted(disk, 0, SECOND)
    del drive.image.write_blocking
    assert disk.tables.pending.blocks[0].writes == 0
    assert await after_kill(drive, 0, PAGE) == FIRST


async def test_rewrite_is_declined_unless_its_data_can_be_journaled_first(drive, disk):
    drive.journal.slow = True
    assert not disk.write_now(0, [SECOND])
    assert submitted(disk.submit_write, 0, [SECOND], False) is None
    assert await read(disk, 0, PAGE) == FIRST


@pytest.mark.parametrize("write_on_route", [write_submitted, write_in_coroutine])
async def test_rewrite_that_a_kill_interrupts_is_completed(drive, disk, write_on_route):
    def keep_torn_state(offset_bytes, data):
        killed.append(drive.after_kill())
        killed[0].image.write_blocking(offset_bytes, b"".join(data)[: PAGE + 512])
        del drive.image.write_now
        return False

    killed = []
    await write(disk, PAGE, FIRST, FIRST)
    drive.image.write_now = keep_torn_state
    await write_on_route(disk, PAGE, SECOND + fill(3, PAGE))
    for read_only in (True, False):
        recovered = killed[0].open(read_only=read_only)
        assert not recovered.has_lost_writes
        assert await read(recovered, 0, 3 * PAGE) == FIRST + SECOND + fill(3, PAGE)


async def test_rewrite_that_the_journal_cannot_protect_is_preceded_by_a_commit(drive, disk):
    def write_and_check(offset_bytes, data):
        type(drive.image).write_blocking(drive.image, offset_bytes, data)
        if data == SECOND:
            lost.append(drive.after_kill().open(read_only=True).has_lost_writes)

    lost = []
    drive.journal.fail = FAILURE
    drive.image.write_blocking = write_and_check
    await write(disk, 0, SECOND)
    assert lost == [False]
    assert await read(disk, 0, PAGE) == SECOND


async def test_flush_makes_pending_writes_durable_without_the_journal(drive, disk):
    await disk.flush()
    assert await read(reopened(drive.image.durable, drive.parent), 0, PAGE) == FIRST


@pytest.mark.parametrize("write_on_route", [write_submitted, write_in_coroutine])
@pytest.mark.parametrize("change", ["merge", "unmap"])
async def test_merge_and_unmap_wait_for_a_write_in_flight(drive, disk, write_on_route, change):
    async def write_later(offset_bytes, data, *, durable=False):
        del drive.image.write
        drive.image.slow = False
        started.set()
        await may_finish.wait()
        await drive.image.write(offset_bytes, data)

    started = asyncio.Event()
    may_finish = asyncio.Event()
    drive.image.slow = True
    drive.image.write = write_later
    writing = asyncio.create_task(write_on_route(disk, PAGE, SECOND))
    await started.wait()
    if change == "merge":
        changing = asyncio.create_task(disk.begin_merge())
    else:
        changing = asyncio.create_task(disk.deallocate(0, MIB))
    for _ in range(100):
        await asyncio.sleep(0)
    was_early = changing.done() or drive.journal is None
    may_finish.set()
    await asyncio.gather(writing, changing)
    assert not was_early
    assert disk.tables.pending.blocks == {}
