"""The range ahead of a log is evicted and filled, without any change to the file's content."""

import asyncio
import os
import threading
from pathlib import Path
from unittest import mock

import pytest

from pyiscsi_target.storage.base import StorageError, StorageFault
from pyiscsi_target.storage.file.allocation import data_runs
from pyiscsi_target.storage.file.engine import direct_io
from pyiscsi_target.storage.file.engine.direct_io import DirectIo
from pyiscsi_target.storage.file.engine.late_completions import LateCompletions
from pyiscsi_target.storage.file.engine.sequential_writes import MIN_RUN_BYTES, SequentialWrites
from pyiscsi_target.storage.file.workers import Workers
from tests.support.storage.cold_file import PAGE, SIZE
from tests.support.storage.images import MIB
from tests.support.storage.submitted import submit_read, submit_write
from tests.support.system.small_file_system import fill_up

RUN = MIN_RUN_BYTES


@pytest.fixture(params=["aio", "late"])
async def thin_file(request, direct_file, monkeypatch):
    """An empty file. "late" makes its writes blocking calls, as on a slow drive or busy CPUs."""
    monkeypatch.setattr(LateCompletions, "prefers_thread", lambda self: request.param == "late")
    # A write that goes straight to a thread would end the run, and then nothing would be filled.
    monkeypatch.setattr(direct_io, "holds_all_disks", lambda drive: True)
    monkeypatch.setattr(direct_file._inline, "is_thawed", lambda: True)
    await direct_file.punch(0, SIZE)
    return direct_file


async def append(file, start, end):
    for at in range(start, end, PAGE):
        await submit_write(file, at, b"L" * PAGE, durable=True)


def allocated(file):
    return list(data_runs(file.fd, 0, 2 * SIZE))


@pytest.mark.slow
@pytest.mark.parametrize("thin_file", ["aio"], indirect=True)
@pytest.mark.parametrize("obstacle", ["holes", "cached pages"])
async def test_few_writes_of_a_log_need_a_thread(thin_file, monkeypatch, obstacle):
    if obstacle == "cached pages":
        for at in range(0, SIZE, PAGE):
            thin_file.write_blocking(at, bytes(PAGE))
        await thin_file.flush()
    threaded, start = [], DirectIo._start_in_thread
    monkeypatch.setattr(DirectIo, "_start_in_thread", lambda *it: threaded.append(start(*it)))
    await append(thin_file, 0, MIB)
    assert RUN // PAGE <= len(threaded) < MIB // PAGE // 2
    assert thin_file.read_blocking(0, SIZE) == (b"L" * MIB).ljust(SIZE, b"\0")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("pages", "new_pages"), [(2, 2), (7, 7), (4, 3)], ids=["even", "uneven", "overlapping"]
)
async def test_few_commits_of_a_log_allocate_blocks(thin_file, pages, new_pages):
    """Each of those costs the drive a second flush, for the file system's journal."""
    await submit_write(thin_file, 0, b"L" * RUN, durable=True)
    allocations = 0
    for at in range(RUN, 6 * RUN, new_pages * PAGE):
        before = allocated(thin_file)
        await submit_write(thin_file, at, b"L" * pages * PAGE, durable=True)
        allocations += allocated(thin_file) != before
    assert allocations == 3  # the prepared range doubles each time


@pytest.mark.slow
async def test_only_a_long_run_is_filled_and_by_no_more_than_its_length(thin_file):
    await append(thin_file, 0, RUN - PAGE)
    await append(thin_file, MIB, MIB + RUN)
    assert allocated(thin_file) == [(0, RUN - PAGE), (MIB, MIB + 2 * RUN - PAGE)]


@pytest.mark.slow
async def test_data_ahead_is_neither_rewritten_nor_scanned(direct_file, monkeypatch):
    monkeypatch.setattr(LateCompletions, "prefers_thread", lambda self: True)
    with (
        mock.patch.object(os, "pwrite", wraps=os.pwrite) as fill,
        mock.patch.object(os, "lseek", wraps=os.lseek) as seek,
    ):
        await append(direct_file, 0, RUN)
    assert {call.args[2] for call in seek.call_args_list} == {os.SEEK_END, os.SEEK_DATA}
    fill.assert_not_called()


@pytest.mark.slow
async def test_the_file_does_not_grow(thin_file):
    await append(thin_file, SIZE - RUN - PAGE, SIZE)
    assert thin_file.measure_blocking() == SIZE


@pytest.mark.slow
@pytest.mark.parametrize("is_seen", [True, False], ids=["reported", "reported as a hole"])
async def test_unflushed_data_ahead_is_kept(thin_file, monkeypatch, is_seen):
    if not is_seen:
        monkeypatch.setattr(os, "SEEK_DATA", os.SEEK_END)
    await thin_file.write(RUN + 2 * PAGE + 512, [b"d" * 512])
    await append(thin_file, 0, RUN)
    expected = (bytes(2 * PAGE + 512) + b"d" * 512).ljust(RUN, b"\0")
    assert thin_file.read_blocking(RUN, RUN) == expected


@pytest.mark.slow
async def test_every_other_write_waits_for_the_fill(thin_file, monkeypatch):
    """The fill is held between its read and its write, which would overwrite them."""
    loop, has_read, may_write = asyncio.get_running_loop(), asyncio.Event(), threading.Event()
    preadv = os.preadv

    def held(fd, *arguments):
        count = preadv(fd, *arguments)
        if fd == thin_file.direct_fd:
            loop.call_soon_threadsafe(has_read.set)
            may_write.wait()
        return count

    monkeypatch.setattr(os, "preadv", held)
    end = 2 * MIB  # so that the log's own write is in another folio
    log = asyncio.ensure_future(append(thin_file, end - RUN, end))
    await has_read.wait()
    writes = [
        submit_write(thin_file, end, b"a" * PAGE, durable=True),
        submit_write(thin_file, end + PAGE, b"b" * PAGE, durable=False),
        thin_file.write(end + 2 * PAGE, [b"c" * PAGE], durable=True),
        thin_file.set_size(end + 4 * PAGE),
    ]
    done, pending = await asyncio.wait(map(asyncio.ensure_future, writes), timeout=0.1)
    may_write.set()
    await asyncio.gather(log, *pending)
    assert not done
    assert thin_file.measure_blocking() == end + 4 * PAGE
    expected = b"".join(letter * PAGE for letter in (b"L", b"a", b"b", b"c", b"\0"))
    assert await submit_read(thin_file, end - PAGE, 5 * PAGE) == expected


@pytest.mark.slow
async def test_a_fill_that_finds_no_space_fails_no_write(thin_file):
    await append(thin_file, 0, RUN - PAGE)
    await thin_file.reserve(RUN - PAGE, PAGE)
    fill_up(Path(thin_file.name).parent)
    await append(thin_file, RUN - PAGE, RUN)
    await thin_file.flush()
    assert thin_file.read_blocking(0, 2 * RUN) == b"L" * RUN + bytes(RUN)


@pytest.mark.slow(after=1)
async def test_a_write_fails_if_the_threads_end_during_its_fill(thin_file, monkeypatch):
    closed = mock.Mock(side_effect=StorageError(StorageFault.GONE, "closed"))
    with monkeypatch.context() as patch:

        def end_threads(*arguments):
            patch.setattr(Workers, "require_thread", closed)

        patch.setattr(SequentialWrites, "_evict_and_fill", end_threads)
        with pytest.raises(StorageError, match="closed"):
            await append(thin_file, 0, RUN)
    await thin_file.write(0, [b"b" * PAGE])  # nothing has stayed locked


@pytest.mark.slow
async def test_a_fill_does_not_hide_a_truncation(thin_file, monkeypatch):
    fill = SequentialWrites._evict_and_fill

    def truncated_first(*arguments):
        os.truncate(thin_file.name, PAGE)
        fill(*arguments)

    monkeypatch.setattr(SequentialWrites, "_evict_and_fill", truncated_first)
    with pytest.raises(StorageError):
        await append(thin_file, 0, RUN)
    assert thin_file.measure_blocking() == PAGE
