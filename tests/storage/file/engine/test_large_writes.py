"""Large writes that bypass the page cache while their drive has commits, on a real ext4."""

import asyncio
import errno
import os
import random
from math import inf
from pathlib import Path

import pytest

from pyiscsi_target.storage import commits
from pyiscsi_target.storage.base import (
    LARGE_WRITE_BYTES,
    FlushFailed,
    IoRoute,
    StorageError,
    StorageFault,
)
from pyiscsi_target.storage.file.engine import FileIo, aio, blocking
from tests.support.storage import turns as watching
from tests.support.storage.cold_file import PAGE, SIZE, cold_file
from tests.support.storage.images import MIB
from tests.support.storage.logical_unit import settle
from tests.support.storage.submitted import submit_write, submitted
from tests.support.storage.turns import TURN_BYTES, serve
from tests.support.system.io_engines import without_aio
from tests.support.system.power_cut import cut_power
from tests.support.system.small_file_system import fill_up, remount, small_file_system

turns = watching.turns
LARGE = b"b" * LARGE_WRITE_BYTES


@pytest.fixture
async def file(turns, direct_file):
    serve(direct_file)
    yield direct_file
    turns.release()


@pytest.fixture
async def other(turns, file):
    """Another served file on the same drive."""
    opened = cold_file(Path(file.name).parent, "other.img")
    serve(opened)
    yield opened
    turns.release()
    await opened.close()


def start(file, offset_bytes, data):
    return submitted(file.submit_write, offset_bytes, [data], False)


def fail_requests(monkeypatch, code):
    """Report this error for every AIO write from now on."""
    complete = aio.AioContext._complete

    def failing(context, results):
        failed = []
        for tag, result in results:
            is_write = context._in_flight[tag][0].opcode == aio.WRITE
            failed.append((tag, -code if is_write else result))
        complete(context, failed)

    monkeypatch.setattr(aio.AioContext, "_complete", failing)


# Which writes take turns


@pytest.mark.parametrize("kind", ["submitted FUA", "FUA", "flush", "large FUA", "large flush"])
async def test_only_small_commits_to_the_drive_start_turns(turns, direct_file, monkeypatch, kind):
    monkeypatch.setattr(commits, "FREQUENT_GAP_S", inf)
    monkeypatch.setattr(watching, "commit_frequently", lambda file: None)
    serve(direct_file)
    assert not direct_file.commits.are_frequent()
    log = cold_file(Path(direct_file.name).parent, "log.img")
    data = LARGE if "large" in kind else bytes(PAGE)
    if kind == "FUA":
        await log.write(0, [data], durable=True)
    else:
        await submit_write(log, 0, data, durable="FUA" in kind)
    await log.close()
    assert direct_file.commits.are_frequent() == ("large" not in kind)


async def test_writes_are_split_and_joined_into_turns(file, turns):
    estimate = serve(file)
    data = random.randbytes(TURN_BYTES + len(LARGE))
    assert not file.write_now(0, [data])
    writes = [
        submitted(file.submit_write, 0, [data[:100], data[100:]], False),
        file.write(2 * MIB, [LARGE]),
    ]
    await asyncio.gather(*writes)
    assert [pieces for _, pieces in turns.taken] == [
        [(0, TURN_BYTES)],
        [(TURN_BYTES, len(LARGE)), (2 * MIB, len(LARGE))],
    ]
    assert file.read_blocking(0, len(data) + 1) == data + b"a"
    assert file.read_blocking(2 * MIB, len(LARGE)) == LARGE
    assert estimate.batch.size_bytes == len(data) + len(LARGE)


async def test_small_unaligned_and_extending_writes_use_the_page_cache(file, turns):
    for offset_bytes, data in (0, LARGE[PAGE:]), (512, LARGE), (SIZE - PAGE, LARGE):
        await submit_write(file, offset_bytes, data, durable=False)
        assert file.read_blocking(offset_bytes, len(data)) == data
    assert not turns.taken


@pytest.mark.parametrize("reason", ["not served", "no direct I/O", "no AIO", "thread route"])
async def test_other_files_have_no_direct_turns(file, turns, monkeypatch, reason):
    if reason == "no direct I/O":
        monkeypatch.setattr(blocking, "direct_alignment", lambda fd: 0)
    route = IoRoute.THREADS if reason == "thread route" else IoRoute.AUTO
    opened = FileIo(os.open(file.name, os.O_RDWR), "other", io_route=route)
    opened._inline.is_thawed = lambda: True
    if reason == "no AIO":
        with without_aio():
            opened.describe_route()
    if reason != "not served":
        serve(opened)
    assert not opened.has_direct_turns()
    assert opened.commits is file.commits
    assert opened.write_now(0, [LARGE]) == (route is IoRoute.AUTO)
    await opened.write(0, [LARGE])
    await opened.close()
    assert not turns.taken


# Turns


async def test_next_turn_waits_for_the_time_that_the_file_has_booked(file, turns, monkeypatch):
    timers, kinds = [], []

    def book_turn(_, began_s, *, is_flush):
        kinds.append(is_flush)
        return 123.0

    monkeypatch.setattr(commits.Commits, "begin_direct_turn", lambda _, previous_s: 0.0)
    monkeypatch.setattr(commits.Commits, "book_turn", book_turn)
    with monkeypatch.context() as patched:
        patched.setattr(asyncio.get_running_loop(), "call_later", lambda *call: timers.append(call))
        await start(file, 0, LARGE)
    (end_pause,) = (callback for delay_s, callback, *_ in timers if delay_s == 123.0)
    assert kinds == [False]
    write = start(file, MIB, LARGE)
    await settle()
    assert len(turns.taken) == 1
    end_pause()
    assert len(turns.taken) == 2
    await write


async def test_file_does_not_begin_a_turn_during_another_files(file, other, turns, monkeypatch):
    now_s = commits.monotonic()
    monkeypatch.setattr(commits, "monotonic", lambda: now_s)
    writes = [start(file, 0, LARGE), start(other, 0, LARGE)]
    assert [taker for taker, _ in turns.taken] == [file]
    await asyncio.gather(*writes)


async def test_file_that_hangs_does_not_keep_the_turn(file, other, turns):
    turns.held_files.add(file)
    hung = [start(file, 0, LARGE), start(file, MIB, LARGE)]
    await asyncio.wait_for(start(other, 0, bytes(2 * TURN_BYTES)), 60)
    assert [taker for taker, _ in turns.taken] == [file, other, other]
    turns.release()
    await asyncio.gather(*hung)


async def test_cancelled_write_ends_before_its_caller_continues(file, turns):
    turns.held_files.add(file)
    write = asyncio.create_task(file.write(0, [LARGE]))
    await turns.reach(1)
    write.cancel()
    await settle()
    assert not write.done()
    turns.release()
    await asyncio.wait([write])
    assert file.read_blocking(0, len(LARGE)) == LARGE


# The page cache


async def test_buffered_write_waits_for_a_direct_one_in_its_folio(file, turns):
    turns.held_files.add(file)
    direct = start(file, 0, LARGE)
    near = asyncio.create_task(submit_write(file, MIB, bytes(PAGE), durable=False))
    await submit_write(file, 3 * MIB, bytes(PAGE), durable=False)
    await file.write(3 * MIB, [bytes(PAGE)])
    assert not near.done()
    turns.release()
    await asyncio.gather(direct, near)


async def test_write_stays_buffered_next_to_a_buffered_one_in_its_folio(file, turns):
    async with file._threaded.exclusion.buffered_write(MIB, PAGE):
        await submit_write(file, 0, LARGE, durable=False)
        await submit_write(file, 2 * MIB, LARGE, durable=False)
    assert turns.taken == [(file, [(2 * MIB, len(LARGE))])]


# Errors


async def test_io_error_fails_every_later_flush(file, monkeypatch):
    fail_requests(monkeypatch, errno.EIO)
    await start(file, 0, LARGE)  # its repetition succeeds
    with pytest.raises(FlushFailed):
        await file.flush()


async def test_rejected_write_is_repeated_and_turns_the_route_off(file, turns, monkeypatch):
    fail_requests(monkeypatch, errno.EINVAL)
    data = random.randbytes(2 * TURN_BYTES)
    await start(file, 0, data)
    await file.flush()
    assert file.read_blocking(0, len(data)) == data
    assert not file.has_direct_turns()
    assert file.describe_route().name == "buffered"


async def test_full_drive_fails_the_write_but_no_flush(file, turns):
    await file.set_size(2 * SIZE)
    await file.flush()
    fill_up(Path(file.name).parent)
    with pytest.raises(StorageError) as caught:
        await file.write(SIZE + MIB, [bytes(MIB)])
    assert caught.value.fault is StorageFault.OUT_OF_SPACE
    assert turns.taken
    await file.write(0, [LARGE])
    await file.flush()


async def test_truncation_between_two_turns_is_not_hidden(file, monkeypatch):
    add = file._dirty.watcher.add

    def truncating(*arguments):
        os.truncate(file.name, MIB)
        add(*arguments)

    monkeypatch.setattr(file._dirty.watcher, "add", truncating)
    with pytest.raises(StorageError) as caught:
        await start(file, SIZE - 2 * TURN_BYTES, bytes(2 * TURN_BYTES))
    assert caught.value.fault is StorageFault.SHORT
    assert file.measure_blocking() == MIB


@pytest.mark.parametrize("kind", ["ext4", pytest.param("xfs", marks=pytest.mark.slow)])
async def test_flushed_write_survives_a_power_cut(tmp_path, turns, kind):
    """The write goes into a hole, so it is lost unless the file system's journal is synced."""
    with small_file_system(tmp_path, kind) as mounted:
        file = cold_file(mounted)
        await file.set_size(2 * SIZE)
        await file.flush()
        serve(file)
        await submit_write(file, SIZE, LARGE, durable=False)
        await file.flush()
        cut_power(mounted)
        await asyncio.gather(file.close(), return_exceptions=True)
        remount(mounted)
        assert turns.taken
        assert (mounted / "disk.img").read_bytes()[SIZE : SIZE + len(LARGE)] == LARGE
