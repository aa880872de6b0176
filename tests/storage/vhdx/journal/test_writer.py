"""A record that the writer has accepted is in the file until its commit has ended."""

import asyncio
from uuid import UUID

import pytest

from pyiscsi_target.storage.base import StorageError, StorageFault
from pyiscsi_target.storage.vhdx.journal import records
from pyiscsi_target.storage.vhdx.journal.records import HALF_BYTES, JOURNAL_BYTES, PAGE_BYTES
from pyiscsi_target.storage.vhdx.journal.writer import JournalWriter
from tests.support.storage.recording_file import RecordingFile


@pytest.fixture
def writer():
    return JournalWriter(RecordingFile(), UUID(int=1))


def body(page):
    return records.written(page * PAGE_BYTES, 0, [bytes(PAGE_BYTES)])


def recorded_pages(writer):
    contents = records.parse(writer.file.killed().ljust(JOURNAL_BYTES, b"\0"))
    assert not contents.is_damaged
    return [record.offset_bytes // PAGE_BYTES for record in contents.records]


@pytest.mark.parametrize("is_slow", [False, True])
async def test_records_are_appended_without_gaps_in_whole_pages(writer, is_slow):
    writer.file.slow = is_slow
    for page in range(150):  # more than two pages of records
        assert await writer.append([body(page)])
    assert recorded_pages(writer) == [*range(150)]
    for change in writer.file.changes:
        assert change.offset_bytes % PAGE_BYTES == len(change.data) % PAGE_BYTES == 0


async def test_no_record_overtakes_one_that_is_being_written(writer):
    async def write_later(offset_bytes, data):
        started.set()
        await may_finish.wait()
        writer.file.write_blocking(offset_bytes, b"".join(data))

    started = asyncio.Event()
    may_finish = asyncio.Event()
    writer.file.write = write_later
    writer.file.slow = True
    first = asyncio.create_task(writer.append([body(1)]))
    await started.wait()
    writer.file.slow = False
    assert not writer.append_now([body(2)])
    second = asyncio.create_task(writer.append([body(3)]))
    for _ in range(5):
        await asyncio.sleep(0)
    assert not second.done()
    first.cancel()
    may_finish.set()
    assert await second
    assert writer.append_now([body(4)])
    assert recorded_pages(writer) == [1, 3, 4]


@pytest.mark.parametrize("is_slow", [False, True])
async def test_nothing_is_appended_after_a_failed_write(writer, is_slow):
    writer.file.slow = is_slow
    writer.file.fail = error = StorageError(StorageFault.MEDIUM, "the write has failed")
    assert not await writer.append([body(1)])
    assert writer.failure is error
    assert not await writer.append([body(2)])
    assert writer.file.changes == []


async def test_full_half_does_not_spill_into_the_other(writer):
    assert writer.append_now([body(1)])
    writer.used_bytes = HALF_BYTES - writer.used_bytes
    assert writer.append_now([body(2)])
    assert not await writer.append([body(3)])
    assert writer.failure is None


def test_half_is_reused_only_after_its_commit_has_ended(writer):
    writer.append_now([body(1)])
    assert writer.begin_commit()
    writer.append_now([body(2)])
    assert not writer.begin_commit()
    writer.append_now([body(3)])
    assert recorded_pages(writer) == [1, 2, 3]
    writer.end_commit()
    assert writer.begin_commit()
    writer.append_now([body(4)])
    assert recorded_pages(writer) == [2, 3, 4]
