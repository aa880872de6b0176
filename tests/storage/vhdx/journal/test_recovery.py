"""What becomes of the journal of a killed server."""

import asyncio
import os
import random

import pytest

from pyiscsi_target.storage.base import Fix, StorageError
from pyiscsi_target.storage.images.check import check_image, repair_image
from pyiscsi_target.storage.images.children import create_child
from pyiscsi_target.storage.images.snapshot_deletion import delete_snapshot
from pyiscsi_target.storage.images.snapshots import restore_snapshot, take_snapshot
from pyiscsi_target.storage.open import open_image
from pyiscsi_target.storage.vhdx.journal import records
from pyiscsi_target.storage.vhdx.journal.file import journal_path
from tests.support.storage.images import KIB, MIB
from tests.support.storage.vhdx_disks import fill, kill_after_writes, read, write

PAGE = 4 * KIB
WRITES = {0: fill(1, PAGE), 3 * MIB: fill(2, PAGE), MIB: fill(0, PAGE)}
WRITTEN, INHERITED = [1, 2, 0], [200, 200, 200]


@pytest.fixture
async def killed(child):
    await kill_after_writes(child, WRITES)
    return child


async def state_of(image, *, read_only=False):
    """Return the byte that fills each page of `WRITES`, and whether writes were lost."""
    async with open_image(image, read_only=read_only) as disk:
        pages = [await read(disk, at, PAGE) for at in WRITES]
        return [byte for page in pages for byte in set(page)], disk.has_lost_writes


@pytest.mark.parametrize("split", [512, PAGE])
def test_record_does_not_depend_on_how_the_data_is_split(split):
    data = random.Random(1).randbytes(2 * PAGE)
    assert records.written(0, 0, [data[:split], data[split:]]) == records.written(0, 0, [data])


@pytest.mark.slow
async def test_reader_sees_the_writes_without_changing_anything(killed):
    before = killed.read_bytes()
    assert await state_of(killed, read_only=True) == (WRITTEN, False)
    assert killed.read_bytes() == before
    findings = await check_image(killed)
    assert [finding.fix for finding in findings if "journal" in finding.text] == [Fix.REPAIR]


@pytest.mark.slow
async def test_opening_through_a_link_applies_and_removes_the_journal(killed):
    link = killed.with_stem("link")
    link.symlink_to(killed)
    assert await state_of(link) == (WRITTEN, False)
    assert not journal_path(killed).exists()
    assert await state_of(killed, read_only=True) == (WRITTEN, False)


@pytest.mark.slow
async def test_child_of_a_killed_image_inherits_its_writes(killed):
    create_child(grandchild := killed.with_stem("grandchild"), killed)
    assert await state_of(grandchild, read_only=True) == (WRITTEN, False)
    assert await state_of(grandchild) == (WRITTEN, False)


@pytest.mark.slow
async def test_snapshot_includes_the_writes(killed):
    snapshot = await asyncio.to_thread(take_snapshot, killed, "one")
    assert not journal_path(killed).exists()
    assert await state_of(snapshot.path, read_only=True) == (WRITTEN, False)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("change", "expected"), [(restore_snapshot, INHERITED), (delete_snapshot, WRITTEN)]
)
async def test_restoring_drops_the_writes_and_deleting_keeps_them(child, change, expected):
    await asyncio.to_thread(take_snapshot, child, "one")
    await kill_after_writes(child, WRITES)
    await asyncio.to_thread(change, child, "one")
    assert not journal_path(child).exists()
    assert await state_of(child) == (expected, False)


@pytest.mark.slow
async def test_journal_is_not_applied_after_another_program_has_written(child):
    async with open_image(child, read_only=False) as disk:  # so that the pages stay in the file
        for block in (0, 1):
            await write(disk, block * 2 * MIB + 512 * KIB, fill(7, PAGE))
    await kill_after_writes(child, WRITES)
    hidden = journal_path(child).rename(child.with_name("hidden"))
    async with open_image(child, read_only=False) as disk:
        await write(disk, 512 * KIB, fill(8, PAGE))
    hidden.rename(journal_path(child))
    assert await state_of(child) == (INHERITED, True)


async def test_journal_is_not_applied_to_an_earlier_copy_with_the_same_guid(child):
    async with open_image(child, read_only=False) as disk:
        await disk.write(512 * KIB, [fill(7, PAGE)], durable=True)
        earlier = child.read_bytes()
        for offset, data in [*WRITES.items()] * 2:
            await write(disk, offset, data)
        journal = journal_path(child).read_bytes()
    child.write_bytes(earlier)
    journal_path(child).write_bytes(journal)
    assert await state_of(child) == (INHERITED, True)


@pytest.mark.slow
async def test_lost_page_is_reported_until_the_image_is_repaired(killed):
    killed.write_bytes(killed.read_bytes().replace(fill(1, PAGE), fill(1, 512).ljust(PAGE, b"\0")))
    for _ in range(2):
        assert await state_of(killed) == ([200, 2, 200], True)
        async with open_image(killed, read_only=False) as disk:
            await write(disk, 2 * MIB, fill(3, PAGE))
    assert any("lost" in finding.text for finding in await check_image(killed))
    await repair_image(killed)
    assert await state_of(killed) == ([200, 2, 200], False)


@pytest.mark.slow(after=1)
@pytest.mark.parametrize(
    "damage",
    [
        lambda journal: random.Random(1).randbytes(len(journal)),
        lambda journal: journal[:40],
        lambda journal: journal[:40] + b"?" + journal[41:],
        lambda journal: bytes(40) + journal[40:],
    ],
    ids=["garbage", "truncated", "changed", "zeroed"],
)
async def test_damaged_journal_reports_lost_writes(killed, damage):
    journal_path(killed).write_bytes(damage(journal_path(killed).read_bytes()))
    assert await state_of(killed) == (INHERITED, True)


@pytest.mark.slow
async def test_forged_records_cannot_expose_or_overwrite_the_structures(killed):
    image = killed.read_bytes()
    first = records.parse(journal_path(killed).read_bytes()).records[0]
    bodies = []
    for file_offset in (0, MIB, 5 * MIB, 6 * MIB, first.file_offset + PAGE, len(image), 1 << 63):
        for offset in (0, 512, 4 * MIB, 1 << 63):
            page = image[file_offset : file_offset + PAGE] or bytes(PAGE)
            bodies.append(records.written(offset, file_offset, [page]))
            bodies.append(records.rewriting(offset, file_offset, fill(9, PAGE)))
    prefix = records.prefix_of(first.data_write_guid, 0)
    forged = b"".join(records.seal(prefix, body) for body in bodies)
    journal_path(killed).write_bytes(forged.ljust(records.JOURNAL_BYTES, b"\0"))
    assert await state_of(killed) == (INHERITED, True)


@pytest.mark.parametrize("make", [os.mkdir, os.mkfifo, lambda path: path.symlink_to("parent.vhdx")])
def test_image_does_not_open_without_its_journal(child, make):
    make(journal_path(child))
    for read_only in (True, False):
        with pytest.raises(StorageError, match=r"child\.vhdx\.journal"):
            open_image(child, read_only=read_only)
