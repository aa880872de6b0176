"""A power cut at each point while a VHD is opened, resized, compacted or closed."""

from functools import partial

import pytest

from pyiscsi_target.storage.vhd.create import new_dynamic, new_fixed
from pyiscsi_target.storage.vhd.format import FOOTER_BYTES, geometry_of, parse_footer
from pyiscsi_target.storage.vhd.open import open_vhd
from tests.support.storage.crash_recording_file import check_progress
from tests.support.storage.images import KIB, MIB
from tests.support.storage.power_cuts import surviving_power_cuts
from tests.support.storage.recording_file import HistoryFile, RecordingFile
from tests.support.storage.vhd_files import (
    contents,
    open_parent,
    read_all,
    small_child,
    small_dynamic,
    with_creator,
)

BLOCK = 8 * KIB
SIZE = 6 * BLOCK
DATA = b"a" * BLOCK + b"b" * BLOCK + b"c" * BLOCK + b"d" * BLOCK
SIZE_BEYOND_THE_TABLE = 130 * BLOCK
SIZE_WHOSE_TABLE_DISPLACES_A_BLOCK = 700 * BLOCK


async def with_data(empty):
    async with open_vhd(RecordingFile(empty)) as disk:
        await disk.write(0, [DATA])
    return disk.file.killed()


@pytest.fixture
async def dynamic():
    return await with_data(small_dynamic(SIZE, BLOCK))


@pytest.mark.parametrize("offset", [0, -FOOTER_BYTES], ids=["copy", "footer"])
async def test_repair_of_a_footer_survives_power_cuts(dynamic, offset):
    damaged = bytearray(dynamic)
    damaged[offset] ^= 1
    file = HistoryFile(damaged)
    async with surviving_power_cuts(file, open_vhd):
        assert await open_vhd(file).findings() == []


async def test_served_size_survives_power_cuts():
    file = HistoryFile(contents(with_creator(b"vpc ", new_dynamic(MIB))))
    served_bytes = geometry_of(MIB).size_bytes
    async with surviving_power_cuts(file, open_vhd):
        assert open_vhd(file, served_bytes=served_bytes).size_bytes == served_bytes < MIB


async def test_accepted_parent_stays_accepted_after_a_power_cut(dynamic):
    file = RecordingFile(small_child(SIZE, BLOCK, parse_footer(dynamic[-FOOTER_BYTES:])))
    find_other = open_parent(await with_data(small_dynamic(SIZE, BLOCK)))
    open_vhd(file, find_parent=find_other, accepts_parent=True)
    restarted = open_vhd(RecordingFile(file.durable), find_parent=find_other)
    assert await read_all(restarted, 0, len(DATA)) == DATA


@pytest.mark.parametrize("size_bytes", [len(DATA), SIZE_BEYOND_THE_TABLE])
@pytest.mark.parametrize("kind", ["fixed", "dynamic"])
async def test_resize_survives_power_cuts(kind, size_bytes):
    empty = {"fixed": contents(new_fixed(SIZE)), "dynamic": small_dynamic(SIZE, BLOCK)}
    file = HistoryFile(await with_data(empty[kind]))
    async with surviving_power_cuts(file, open_vhd):
        await open_vhd(file).resize(size_bytes)


async def test_expansion_over_a_larger_parent_survives_power_cuts(dynamic):
    file = HistoryFile(small_child(BLOCK + 512, BLOCK, parse_footer(dynamic[-FOOTER_BYTES:])))
    open_child = partial(open_vhd, find_parent=open_parent(dynamic))
    async with surviving_power_cuts(file, open_child):
        await open_child(file).resize(SIZE)


@pytest.mark.slow(after=2)
@pytest.mark.parametrize(
    ("size_bytes", "zeroed_blocks"),
    [(SIZE, 1), (SIZE_BEYOND_THE_TABLE, 0), (SIZE_WHOSE_TABLE_DISPLACES_A_BLOCK, 0)],
)
async def test_compaction_survives_power_cuts(dynamic, size_bytes, zeroed_blocks):
    """A zeroed block leaves a gap, and the table of an expanded disk returns to the front."""
    async with open_vhd(RecordingFile(dynamic)) as disk:
        await disk.resize(size_bytes)
        for block in range(zeroed_blocks):
            await disk.write(block * BLOCK, [bytes(BLOCK)])
    file = HistoryFile(disk.file.killed())
    async with surviving_power_cuts(file, open_vhd), open_vhd(file) as disk:
        await disk.compact(check_progress)


async def test_power_cut_while_unused_space_is_truncated_leaves_a_footer_at_the_end(dynamic):
    file = HistoryFile(dynamic)
    async with open_vhd(file) as disk:
        await disk.deallocate(3 * BLOCK, BLOCK)
    assert file.size_bytes < len(dynamic)
    for state in file.states_at_any_time():
        restarted = open_vhd(RecordingFile(state))
        assert not restarted.may_be_incomplete
        assert await read_all(restarted, 0, 3 * BLOCK) == DATA[: 3 * BLOCK]
