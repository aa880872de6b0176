"""PRE-FETCH and SYNCHRONIZE CACHE."""

import pytest

from pyiscsi_target.scsi.sense import Asc, SenseKey
from pyiscsi_target.scsi.task import Status
from tests.support.storage.logical_unit import make_disk_and_store, make_nexus, run, sense_of

BLOCKS = 2048
OUT_OF_RANGE = (SenseKey.ILLEGAL_REQUEST, Asc.LOGICAL_BLOCK_ADDRESS_OUT_OF_RANGE)


def extent(size, lba, blocks):
    if size == 10:
        return f"{lba:08x}00{blocks:04x}00"
    return f"{lba:016x}{blocks:08x}0000"


PREFETCH = {10: "34", 16: "90"}
SYNCHRONIZE = {10: "35", 16: "91"}


@pytest.mark.parametrize("flags", ["00", "02"], ids=["", "immediate"])
@pytest.mark.parametrize("size", [10, 16])
def test_prefetch_forwards_the_range_to_the_store(size, flags):
    lu, store = make_disk_and_store()
    nexus = make_nexus()
    result = run(lu, nexus, PREFETCH[size] + flags + extent(size, 8, 4))
    assert result.status == Status.GOOD
    run(lu, nexus, PREFETCH[size] + flags + extent(size, 2040, 0))
    assert store.requests("prefetch") == [(8 * 512, 4 * 512), (2040 * 512, 8 * 512)]


@pytest.mark.parametrize("flags", ["00", "02"], ids=["", "immediate"])
@pytest.mark.parametrize("size", [10, 16])
def test_synchronize_cache_flushes(size, flags):
    lu, store = make_disk_and_store()
    for lba, blocks in ((0, 0), (5, 1), (BLOCKS, 0)):
        command = SYNCHRONIZE[size] + flags + extent(size, lba, blocks)
        assert run(lu, make_nexus(), command).status == Status.GOOD
    assert store.flushes == 3


@pytest.mark.parametrize("size", [10, 16])
@pytest.mark.parametrize("opcodes", [PREFETCH, SYNCHRONIZE], ids=["prefetch", "synchronize"])
def test_range_beyond_the_capacity_is_rejected(opcodes, size):
    lu, store = make_disk_and_store()
    for lba, blocks in ((BLOCKS, 1), (BLOCKS - 1, 2), (BLOCKS + 1, 0)):
        result = run(lu, make_nexus(), opcodes[size] + "00" + extent(size, lba, blocks))
        assert sense_of(result) == OUT_OF_RANGE
    assert store.flushes == 0
    assert store.requests("prefetch") == []


def test_a_failed_flush_is_a_write_fault():
    lu, store = make_disk_and_store()
    store.failing = {"flush"}
    result = run(lu, make_nexus(), "35 00 00000000 00 0000 00")
    assert sense_of(result) == (SenseKey.MEDIUM_ERROR, Asc.PERIPHERAL_DEVICE_WRITE_FAULT)
    assert lu.statistics.write_errors == 1
