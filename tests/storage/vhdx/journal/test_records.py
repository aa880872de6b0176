"""Which records a journal yields, in which order, and when it counts as damaged."""

from uuid import UUID

import pytest

from pyiscsi_target.storage.vhdx.journal import records
from pyiscsi_target.storage.vhdx.journal.records import HALF_BYTES, PAGE_BYTES

GUID = UUID(int=1)


def record(epoch, page):
    body = records.written(page * PAGE_BYTES, 0, [bytes(PAGE_BYTES)])
    return records.seal(records.prefix_of(GUID, epoch), body)


def parsed(first_half, second_half=b""):
    """Return the page of each record, and whether the journal is damaged."""
    journal = first_half.ljust(HALF_BYTES, b"\0") + second_half.ljust(HALF_BYTES, b"\0")
    contents = records.parse(journal)
    return [found.offset_bytes // PAGE_BYTES for found in contents.records], contents.is_damaged


def test_records_of_the_older_epoch_come_first_in_either_half():
    assert parsed(record(2, 5) + record(2, 4), record(1, 7) + record(1, 6)) == ([7, 6, 5, 4], False)
    assert parsed(record(2, 5), record(3, 4)) == ([5, 4], False)


def test_remains_of_an_earlier_turn_are_ignored():
    assert parsed(record(2, 5) + record(0, 6)) == ([5], False)


def test_journal_that_was_emptied_or_never_written_is_intact():
    assert records.parse(b"") == records.Contents()
    assert parsed(b"") == ([], False)


@pytest.mark.parametrize("kept_bytes", [2, 28, 40, 55])
def test_torn_last_record_is_no_damage(kept_bytes):
    torn = record(0, 2)[:kept_bytes]
    assert parsed(record(0, 1) + torn, record(1, 3)[:kept_bytes]) == ([1], False)


@pytest.mark.parametrize("changed_at", [0, 28, 52], ids=["prefix", "kind", "payload"])
def test_gap_before_a_record_is_damage(changed_at):
    changed = bytearray(record(0, 2))
    changed[changed_at] ^= 0xFF
    assert parsed(record(0, 1) + changed + record(0, 3)) == ([1], True)
    assert parsed(bytes(changed) + record(0, 3)) == ([], True)


@pytest.mark.parametrize("kept_bytes", [0, 10, 28, 52])
def test_truncated_journal_is_damaged_but_yields_its_complete_records(kept_bytes):
    contents = records.parse(record(0, 1) + record(0, 2)[:kept_bytes])
    assert (len(contents.records), contents.is_damaged) == (1, True)
    assert records.parse(record(0, 1)[: kept_bytes + 1]) == records.Contents(is_damaged=True)
