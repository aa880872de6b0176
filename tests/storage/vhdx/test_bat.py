"""BAT geometry and entries."""

import pytest

from pyiscsi_target.storage.vhdx.bat import Geometry, offset_and_state, raw_entry
from pyiscsi_target.storage.vhdx.format import GIB, MIB, TIB, BlockState


@pytest.mark.parametrize(
    ("disk_bytes", "block_bytes", "sector_bytes", "ratio", "entries", "with_parent"),
    [
        (10 * GIB, 32 * MIB, 512, 128, 320 + 2, 387),
        (4 * GIB, MIB, 512, 4096, 4096, 4097),
        (4 * GIB + 512, MIB, 512, 4096, 4098, 2 * 4097),
        (GIB, 2 * MIB, 4096, 16384, 512, 16385),
        (64 * TIB, 32 * MIB, 512, 128, 2**21 + 2**14 - 1, 2**21 + 2**14),
        (64 * TIB, 256 * MIB, 4096, 128, 2**18 + 2**11 - 1, 2**18 + 2**11),
    ],
)
def test_chunk_ratio_and_entry_count_follow_the_geometry(
    disk_bytes, block_bytes, sector_bytes, ratio, entries, with_parent
):
    geometry = Geometry(disk_bytes, block_bytes, sector_bytes, has_parent=False)
    assert geometry.chunk_ratio == ratio
    assert geometry.entry_count == entries
    child = Geometry(disk_bytes, block_bytes, sector_bytes, has_parent=True)
    assert child.entry_count == with_parent
    assert geometry.index(0) == 0
    assert geometry.index(geometry.block_count - 1) == entries - 1
    assert geometry.bitmap_index(0) == ratio


@pytest.mark.parametrize("state", list(BlockState))
@pytest.mark.parametrize("offset", [MIB, 5 * MIB, 70 * TIB])
def test_in_memory_entry_decodes_to_its_offset_and_state(state, offset):
    entry = offset | state
    value = offset if state is BlockState.FULLY_PRESENT else ~entry
    assert raw_entry(value) == entry
    assert offset_and_state(value) == (offset, state)
