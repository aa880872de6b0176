"""Sector bitmaps: runs of bits, and their positions in the file."""

import random
from array import array
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pyiscsi_target.storage.vhdx.bat import Geometry
from pyiscsi_target.storage.vhdx.bitmaps import SectorBitmaps, runs
from pyiscsi_target.storage.vhdx.format import GIB, MIB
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


async def test_a_read_only_file_keeps_a_limited_number_of_sectors(monkeypatch):
    monkeypatch.setattr("pyiscsi_target.storage.vhdx.bitmaps._SECTORS_MAX", 8)
    geometry = Geometry(GIB, 16 * MIB, 512, has_parent=True)  # one log sector for each block
    file = RecordingFile(bytes(2 * MIB), read_only=True)
    bitmaps = SectorBitmaps(file, geometry, array("Q", [MIB]))
    for block in range(24):
        await bitmaps.load(block)
    assert [block for block in range(24) if bitmaps.bits(block, 0, 1) == 0] == [*range(16, 24)]
