"""Sector bitmaps: runs of bits, and their positions in the file."""

import random
from array import array
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pyiscsi_target.storage.vhdx.bat import Geometry
from pyiscsi_target.storage.vhdx.bitmaps import SectorBitmaps, runs
from pyiscsi_target.storage.vhdx.format import GIB, LOG_SECTOR_BYTES, MIB
from tests.support.storage.recording_file import RecordingFile


@given(st.lists(st.booleans(), max_size=80))
def test_runs_reproduce_the_bits(flags):
    bits = sum(flag << at for at, flag in enumerate(flags))
    found = list(runs(bits, len(flags)))
    assert [flag for length, flag in found for _ in range(length)] == flags
    assert all(first[1] != second[1] for first, second in pairwise(found))


@pytest.mark.parametrize("block_bytes", [2 * MIB, 32 * MIB])
async def test_bits_have_the_specified_positions_in_the_file(block_bytes):
    """Least significant first, a MiB for each chunk (section 2.4)."""
    geometry = Geometry(8 * GIB, block_bytes, 512, has_parent=True)
    file, count = RecordingFile(random.Random(3).randbytes(4 * MIB)), geometry.block_sectors
    bitmaps = SectorBitmaps(file, geometry, array("Q", [MIB, 3 * MIB]))

    def in_file(block, first, last):
        chunk, sector = divmod(block * count, 1 << 23)
        start = (MIB, 3 * MIB)[chunk] + sector // 8
        bits = int.from_bytes(file.content[start : start + count // 8], "little")
        return bits >> first & (1 << last - first) - 1

    source = random.Random(4)
    assert bitmaps.bits(0, 0, 1) is None
    for _ in range(30):
        neighbor = source.randrange(geometry.block_count - 1)
        new = {block: source.getrandbits(count) for block in (neighbor, neighbor + 1)}
        sectors: dict[int, bytes] = {}
        for block, bits in new.items():
            first = source.randrange(count)
            last = source.randrange(first + 1, count + 1)
            await bitmaps.load(block)
            bitmaps.patch(sectors, block, bits)
            assert bitmaps.bits(block, first, last) == in_file(block, first, last)
        bitmaps.store(sectors)
        for offset, data in sectors.items():
            file.write_blocking(offset, data)
        for block, bits in new.items():
            assert bitmaps.bits(block, 0, count) == in_file(block, 0, count) == bits


@pytest.mark.parametrize("is_slow", [False, True])
async def test_empty_sectors_of_all_files_share_one_buffer(is_slow):
    geometry = Geometry(GIB, 16 * MIB, 512, has_parent=True)  # one log sector for each block
    last_bit = 1 << geometry.block_sectors - 1
    chain = []
    for written_block in range(3):
        file = RecordingFile(bytes(2 * MIB))
        file.write_blocking(MIB + (written_block + 1) * LOG_SECTOR_BYTES - 1, b"\x80")
        file.slow = is_slow
        bitmaps = SectorBitmaps(file, geometry, array("Q", [MIB]))
        chain.append(bitmaps)
        for block in range(geometry.block_count):
            await bitmaps.load(block)
            expected = last_bit if block == written_block else 0
            assert bitmaps.bits(block, 0, geometry.block_sectors) == expected

    cached = [sector for bitmaps in chain for sector in bitmaps._sectors.values()]
    assert len(cached) == len(chain) * geometry.block_count
    assert len({id(sector) for sector in cached}) == len(chain) + 1


@pytest.fixture
def small_cache(monkeypatch):
    """A file and its bitmaps, with one log sector for each block, and a cache of one read."""
    monkeypatch.setattr("pyiscsi_target.storage.vhdx.bitmaps._SECTORS_MAX", 0)
    monkeypatch.setattr("pyiscsi_target.storage.vhdx.bitmaps._PINNED_MAX", 0)
    geometry = Geometry(GIB, 16 * MIB, 512, has_parent=True)
    file = RecordingFile(bytes(2 * MIB))
    return file, SectorBitmaps(file, geometry, array("Q", [MIB]))


def log_first_bit(bitmaps, block=0):
    """Set the first bit of a block in the cache, and return the sector that the file lacks."""
    assert bitmaps.load_now(block)
    sectors = {}
    bitmaps.patch(sectors, block, 1)
    bitmaps.store(sectors)
    (sector,) = sectors.values()
    return sector


def test_change_to_an_empty_sector_leaves_the_others_empty(small_cache):
    _, bitmaps = small_cache
    log_first_bit(bitmaps, block=1)
    assert [bitmaps.bits(block, 0, 1) for block in range(3)] == [0, 1, 0]


async def test_the_oldest_sectors_are_evicted(small_cache, monkeypatch):
    monkeypatch.setattr("pyiscsi_target.storage.vhdx.bitmaps._SECTORS_MAX", 8)
    _, bitmaps = small_cache
    for block in range(24):
        await bitmaps.load(block)
    assert [block for block in range(24) if bitmaps.bits(block, 0, 1) == 0] == [*range(16, 24)]
    assert not bitmaps.is_full


async def test_logged_sectors_are_kept_until_the_log_has_been_applied(small_cache):
    _, bitmaps = small_cache
    log_first_bit(bitmaps)
    log_first_bit(bitmaps, block=24)
    for block in (8, 16, 1):
        await bitmaps.load(block)
        assert (bitmaps.bits(0, 0, 1), bitmaps.bits(24, 0, 1)) == (1, 1)
    bitmaps.unpin()
    assert bitmaps.bits(0, 0, 1) is None


async def test_slow_read_does_not_restore_an_outdated_sector(small_cache):
    async def read_during_a_commit(offset_bytes, into):
        file.slow = False
        into[:] = file.read_blocking(offset_bytes, len(into))
        file.write_blocking(MIB, log_first_bit(bitmaps))
        bitmaps.unpin()

    file, bitmaps = small_cache
    file.slow = True
    file.read = read_during_a_commit
    await bitmaps.load(0)
    assert bitmaps.bits(0, 0, 1) is None
    await bitmaps.load(0)
    assert bitmaps.bits(0, 0, 1) == 1
