"""Batches of first writes to a child, with a crash before each of their flushes."""

import asyncio
import copy
import random

import pytest

from pyiscsi_target.storage.base import ImageKind, StorageError, StorageFault
from pyiscsi_target.storage.create import NewImage, create_image
from pyiscsi_target.storage.formats import ImageFormat
from pyiscsi_target.storage.images.children import create_child
from pyiscsi_target.storage.open import open_image
from pyiscsi_target.storage.vhdx.bitmaps import mask
from tests.support.storage.images import KIB, MIB, content_of
from tests.support.storage.libvhdi import read_disk
from tests.support.storage.power_cuts import run_or_abandon
from tests.support.storage.recording_file import RecordingFile
from tests.support.storage.vhdx_disks import (
    apply_step,
    check_crashes,
    child_of_filled_parent,
    fill,
    open_disk,
    read,
    reopened,
)

SCATTERED = range(8 * KIB, 2 * MIB, 256 * KIB)


async def test_scattered_durable_writes_need_two_flushes_one_log_entry_and_no_copy():
    file, parent, model = await child_of_filled_parent()
    child = open_disk(file, parent)
    await apply_step(child, model, "durable", MIB - 512, fill(1, 512))
    await child.flush()
    parent.read_now = parent.read = None
    flushes, written, write = file.flushes, [], file.write_blocking
    file.write_blocking = lambda at, data: (written.append(data), write(at, data))
    data = fill(2, 8 * KIB)
    await asyncio.gather(*(child.write(at, [data], durable=True) for at in SCATTERED))
    assert file.flushes - flushes == 2
    assert len([one for one in written if one != data and len(one) > 4 * KIB]) == 1


@pytest.mark.parametrize(
    ("step", "writes_kib", "present_kib"),
    [
        ("write", [72], range(72, 76)),
        ("write", [72, 80], range(64, 128)),
        ("write", [72, 80, 128], range(256)),
        ("durable", [72], range(72, 76)),
        ("durable", [72, 80], range(64, 128)),
        ("durable", [1020, 1016, 1024], range(960, 1280)),
    ],
)
async def test_more_is_copied_around_writes_that_are_close_or_sequential(
    step, writes_kib, present_kib
):
    file, parent, model = await child_of_filled_parent()
    child = open_disk(file, parent)
    for at in writes_kib:
        await apply_step(child, model, step, at * KIB, fill(1, 4 * KIB))
    assert child.own_sectors(0, 2 * MIB) == mask(2 * present_kib.start, 2 * present_kib.stop)
    assert await read(child, 0, 4 * MIB) == model.content


async def test_batch_of_write_back_writes_copies_only_around_those_with_a_neighbor():
    file, parent, model = await child_of_filled_parent()
    child, data = open_disk(file, parent), fill(1, 4 * KIB)
    await apply_step(child, model, "write", 72 * KIB, data)
    await asyncio.gather(*(child.write(at * KIB, [data]) for at in (80, 520)))
    assert child.own_sectors(0, MIB) == mask(2 * 64, 2 * 128) | mask(2 * 520, 2 * 524)


@pytest.mark.slow
@pytest.mark.parametrize("step", ["durable", "write"])
async def test_a_crash_at_any_step_leaves_old_or_new_sectors(step):
    file, parent, model = await child_of_filled_parent()
    child, flush, moments = open_disk(file, parent), file.flush, []
    await child.write(3 * MIB, [bytes(512)])  # starts the log

    async def recording_flush():
        moments.append(copy.deepcopy((file.durable, file.content, file.changes, model)))
        await flush()
        await asyncio.sleep(0)

    async def write(at, length):
        data = random.Random(at).randbytes(length)
        model.put(at, data)  # from now on, it may be on the medium
        await child.write(at, [data], durable=step == "durable")
        model.put(at, data, durable=step == "durable")

    async def host(at):
        for _ in range(at % 3):  # so that one batch's log entry shares a flush with the next's data
            await asyncio.sleep(0)
        await write(at, 8 * KIB)
        await write(at + 128 * KIB + 512, 1024)

    file.flush = recording_flush
    await asyncio.gather(*map(host, SCATTERED))
    assert len(moments) >= 2
    for seed, (durable, content, changes, expected) in enumerate(moments):
        crashed = RecordingFile()
        crashed.durable, crashed.changes = durable, changes
        for state in (content, *crashed.random_states(5, seed)):
            assert (
                expected.wrong_after_power_loss(await read(reopened(state, parent), 0, 4 * MIB))
                == []
            )
    await check_crashes(file, model, 3, 0, parent)


async def test_a_write_that_finds_no_space_does_not_fail_the_rest_of_its_batch():
    file, parent, model = await child_of_filled_parent()
    child = open_disk(file, parent)
    await apply_step(child, model, "write", 0, fill(1, 512))
    file.space_bytes = file.size_bytes
    writes = (child.write(at, [fill(2, 512)], durable=True) for at in (MIB, MIB // 2))
    failed, succeeded = await asyncio.gather(*writes, return_exceptions=True)
    assert isinstance(failed, StorageError)
    assert (failed.fault, succeeded) == (StorageFault.OUT_OF_SPACE, None)
    model.put(MIB // 2, fill(2, 512), durable=True)
    assert await read(child, 0, 4 * MIB) == model.content


@pytest.mark.slow
@pytest.mark.parametrize("sector_bytes", [512, 4096])
def test_libvhdi_reads_a_chain_with_scattered_sectors(tmp_path, sector_bytes):
    base, child, source = tmp_path / "base.vhdx", tmp_path / "child.vhdx", random.Random(1)
    expected = bytearray(8 * MIB)

    async def write(path, ranges):
        async with open_image(path, read_only=False) as disk:
            for at, length in ranges:
                expected[at : at + length] = source.randbytes(length)
            await asyncio.gather(
                *(disk.write(at, [expected[at : at + n]], durable=True) for at, n in ranges)
            )

    create_image(base, NewImage(ImageFormat.VHDX, ImageKind.DYNAMIC, 8 * MIB, 0, sector_bytes))
    asyncio.run(write(base, [(0, 8 * MIB)]))
    create_child(child, base, block_bytes=2 * MIB)
    sectors = source.sample(range(8 * MIB // sector_bytes), 60)
    asyncio.run(write(child, [(sector * sector_bytes, sector_bytes) for sector in sectors]))
    assert content_of(child) == expected
    assert read_disk(child, base).content == expected


@pytest.mark.parametrize("has_next_batch", [False, True])
def test_durable_first_write_completes_without_a_later_flush_to_share(has_next_batch):
    """The next batch needs no flush, because the parent has no data in its block."""

    async def write_and_cut_power():
        file, parent, _ = await child_of_filled_parent()
        child = open_disk(file, parent)
        await child.write(3 * MIB, [bytes(512)])  # starts the log
        data = fill(1, 512)
        later_writes = []

        async def flush_while_a_write_arrives():
            del file.flush
            later_writes.append(asyncio.create_task(child.write(2 * MIB, [data])))
            await asyncio.sleep(0)
            await file.flush()

        if has_next_batch:
            file.flush = flush_while_a_write_arrives
        await child.write(0, [data], durable=True)
        assert await read(reopened(file.durable, parent), 0, 512) == data
        await asyncio.gather(*later_writes)

    run_or_abandon(write_and_cut_power())
