"""How much a job writes between two flushes. `tests/backup/test_flushes.py` has the backups."""

import os
import random

import pytest

from pyiscsi_target.storage import flush_batch
from pyiscsi_target.storage.base import ImageKind
from pyiscsi_target.storage.create import NewImage, create_image
from pyiscsi_target.storage.file import allocation, new_file
from pyiscsi_target.storage.file.engine.blocking import BlockingFile
from pyiscsi_target.storage.file.engine.flushes import Syncs
from pyiscsi_target.storage.flush_batch import (
    COPY_FLUSH_S,
    FLUSH_S,
    MIN_COST_BYTES,
    SEEK_BYTES,
    FlushBatch,
)
from pyiscsi_target.storage.formats import ImageFormat
from pyiscsi_target.storage.images import open_copy
from pyiscsi_target.storage.images.convert import ImageWriter
from pyiscsi_target.storage.images.merge import merge_into_parent
from pyiscsi_target.storage.open import open_image
from pyiscsi_target.storage.space import SpacePlan
from tests.support.storage import vhdx_disks
from tests.support.storage.images import KIB, MIB
from tests.support.storage.store import MemoryStore
from tests.support.storage.timed_flushes import BATCHES, SCATTERED, TimedFlushes

PAGE = b"p" * 4096


class Job:
    """Writes batches to a drive whose flushes take `byte_s` for each byte, plus their seeks."""

    def __init__(self, patch, byte_s=0.0, seek_s=0.0, **limits):
        self.byte_s, self.seek_s = byte_s, seek_s
        self.now_s = self.flush_s = self.position_bytes = 0
        self.batch = FlushBatch(**limits)
        patch.setattr(flush_batch, "monotonic", lambda: self.now_s)

    def write_batch(self, length_bytes, gap_bytes=0):
        """Write until the batch is full, flush it, and return the number of writes."""
        writes = 0
        while not self.batch.is_full:
            self.batch.add(self.position_bytes + gap_bytes, length_bytes)
            self.position_bytes += gap_bytes + length_bytes
            writes += 1
        gap_s = min(self.seek_s, abs(gap_bytes) * self.byte_s)
        self.flush_s = writes * (length_bytes * self.byte_s + gap_s)
        with self.batch.flushing():
            self.now_s += self.flush_s
        return writes


def test_batches_double_on_a_fast_drive_up_to_the_byte_limit(monkeypatch):
    job = Job(monkeypatch, max_bytes=100 * MIB)
    assert [job.write_batch(MIB) for _ in range(6)] == [8, 16, 32, 64, 100, 100]


def test_batches_double_on_a_fast_drive_up_to_the_write_limit(monkeypatch):
    job = Job(monkeypatch, max_writes=100)
    assert [job.write_batch(4 * KIB, MIB) for _ in range(5)] == [16, 32, 64, 100, 100]


def test_flushes_stay_short_on_a_hard_disk_whenever_the_pattern_changes(monkeypatch):
    job = Job(monkeypatch, byte_s=1 / 120e6, seek_s=0.004)
    patterns = [(MIB, 0), (8 * KIB, 8 * KIB), (8 * KIB, 100 * MIB), (8 * KIB, -MIB), (MIB, MIB)]
    job.write_batch(MIB)
    for pattern in random.Random(1).choices(patterns, k=40):
        job.write_batch(*pattern)
        assert job.flush_s == pytest.approx(FLUSH_S, rel=0.2)


def test_fast_flushes_of_small_batches_do_not_allow_many_seeks(monkeypatch):
    job = Job(monkeypatch, max_bytes=16 * MIB)
    for _ in range(10):
        job.write_batch(MIB)
    assert job.write_batch(512, MIB) == 2 * 16 * MIB // SEEK_BYTES


def test_one_slow_flush_shrinks_the_batch_but_not_below_the_minimum(monkeypatch):
    job = Job(monkeypatch)
    assert [job.write_batch(MIB) for _ in range(7)][-2:] == [256, 256]
    job.byte_s = FLUSH_S / (64 * MIB)
    assert [job.write_batch(MIB) for _ in range(2)] == [256, 64]
    job.byte_s = 1
    assert [job.write_batch(MIB) for _ in range(2)] == [64, MIN_COST_BYTES // MIB]


def test_writes_during_a_flush_belong_to_the_next_batch(monkeypatch):
    batch = Job(monkeypatch).batch
    batch.add(0, MIN_COST_BYTES)
    flushing = batch.flushing()
    batch.add(MIN_COST_BYTES, 2 * MIN_COST_BYTES - 1)
    with flushing:
        pass
    assert not batch.is_full
    batch.add(3 * MIN_COST_BYTES - 1, 1)
    assert batch.is_full


# The jobs


async def test_merge_flushes_in_batches(monkeypatch):
    flushes = TimedFlushes(monkeypatch)
    parent = vhdx_disks.open_disk(vhdx_disks.new_file(17 * MIB))
    async with vhdx_disks.open_disk(vhdx_disks.new_file(17 * MIB, parent=parent), parent) as child:
        for offset in SCATTERED:
            await parent.write(offset, [PAGE])  # or the child would own the whole block
            await child.write(offset, [PAGE])
        flushes.count_writes(parent, "write_now", "write")
        flushes.count_flushes(parent, "flush")
        await merge_into_parent(child, lambda done, total: None)
    assert flushes.batches == BATCHES


@pytest.fixture
def flushes(monkeypatch):
    return TimedFlushes(monkeypatch, COPY_FLUSH_S)


async def test_new_image_is_flushed_in_batches(flushes):
    store = MemoryStore(17 * MIB)
    flushes.count_writes(store, "write_now", "write")
    flushes.count_flushes(store, "flush")
    writer = ImageWriter(store)
    for offset in SCATTERED:
        await writer.write(offset, memoryview(PAGE))
    assert flushes.batches == BATCHES


@pytest.fixture
def source(tmp_path, monkeypatch):
    """A file that is copied in 16 writes, each of which costs as much as a seek."""
    for module in (new_file, open_copy):
        monkeypatch.setattr(module, "COPY_BYTES", SEEK_BYTES)
    path = tmp_path / "source.img"
    path.write_bytes(b"s" * 16 * SEEK_BYTES)
    return path


def test_copied_file_is_synced_in_batches(flushes, source, tmp_path, monkeypatch):
    monkeypatch.setattr(new_file, "share_blocks", lambda source, target: False)
    flushes.count_writes(os, "write")
    flushes.count_flushes(new_file, "sync_file")
    new_file.copy_file(source, tmp_path / "copy.img")
    assert flushes.batches == BATCHES


def test_rescued_file_is_synced_in_batches(flushes, source, tmp_path):
    copy, space = tmp_path / "copy.img", SpacePlan(tmp_path, "the copy")
    with open_image(source, read_only=True) as store:
        flushes.count_writes(os, "write")
        flushes.count_flushes(open_copy, "sync_file")
        open_copy.copy_open_file(store.file, copy, space, lambda done, total: None, 0)
    assert flushes.batches == BATCHES


@pytest.fixture
def unsynced_mib(monkeypatch):
    """How much each sync of an image has to write, on a file system without `fallocate`."""
    flushes = TimedFlushes(monkeypatch)
    monkeypatch.setattr(allocation, "fallocate", None)
    flushes.count_writes(BlockingFile, "write_all")
    monkeypatch.setattr(Syncs, "_submit", lambda *_: False)
    flushes.count_flushes(BlockingFile, "sync")
    return flushes.batches


@pytest.mark.parametrize("image_format", [ImageFormat.RAW, ImageFormat.VHD, ImageFormat.VHDX])
def test_zeroes_of_a_new_fixed_image_are_synced_in_batches(tmp_path, unsynced_mib, image_format):
    create_image(tmp_path / "new", NewImage(image_format, ImageKind.FIXED, 32 * MIB))
    assert sum(unsynced_mib) >= 32
    assert max(unsynced_mib) < 16


@pytest.mark.parametrize(("mib", "is_synced"), [(16, False), (32, True)])
async def test_only_long_ranges_of_zeroes_are_synced_in_batches(
    tmp_path, unsynced_mib, mib, is_synced
):
    create_image(tmp_path / "new.img", NewImage(ImageFormat.RAW, ImageKind.DYNAMIC, 32 * MIB))
    async with open_image(tmp_path / "new.img", read_only=False) as store:
        await store.write_zeroes(0, mib * MIB)
        assert (sum(unsynced_mib) > mib / 2) == is_synced
