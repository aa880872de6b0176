"""UNMAP and GET LBA STATUS."""

import struct
from itertools import groupby

import pytest

from pyiscsi_target.scsi import limits
from pyiscsi_target.scsi.sense import Asc, SenseKey
from pyiscsi_target.scsi.settings import DiskSettings
from pyiscsi_target.scsi.task import Status
from pyiscsi_target.storage.base import Capabilities, Extent, Provisioning, StorageFault
from tests.support.storage.logical_unit import (
    data_of,
    field_of,
    make_disk,
    make_disk_and_store,
    make_nexus,
    run,
    sense_of,
    store_of,
)

BLOCK = 512
BLOCKS = 2048
ANCHOR = 0x01
ANCHORING = Capabilities(deallocate_granularity_bytes=4096, anchors=True)
NEXUS = make_nexus()
OUT_OF_RANGE = (SenseKey.ILLEGAL_REQUEST, Asc.LOGICAL_BLOCK_ADDRESS_OUT_OF_RANGE)
LIST_LENGTH = (SenseKey.ILLEGAL_REQUEST, Asc.PARAMETER_LIST_LENGTH_ERROR)
BAD_LIST = (SenseKey.ILLEGAL_REQUEST, Asc.INVALID_FIELD_IN_PARAMETER_LIST)


def unmap_list(*extents):
    descriptors = b"".join(struct.pack(">QI4x", *extent) for extent in extents)
    return struct.pack(">HH4x", 6 + len(descriptors), len(descriptors)) + descriptors


def unmap_cdb(length, flags=0):
    return f"42 {flags:02x} 00000000 00 {length:04x} 00"


def test_unmap_deallocates_the_listed_ranges():
    lu, store = make_disk_and_store()
    store.content[:] = b"\xff" * len(store.content)
    data = unmap_list((2, 3), (8, 0), (2047, 1))
    result = run(lu, NEXUS, unmap_cdb(len(data)), [data[:10], data[10:]])
    assert result.status == Status.GOOD
    assert result.data_out_length == len(data)
    assert store.requests("deallocate") == [(2 * BLOCK, 3 * BLOCK), (2047 * BLOCK, BLOCK)]
    assert store.flushes == 0


def test_unmap_with_anchor_anchors_the_listed_ranges():
    lu, store = make_disk_and_store(capabilities=ANCHORING)
    store.content[:] = b"\xff" * len(store.content)
    data = unmap_list((2, 3), (8, 0), (2047, 1))
    assert run(lu, NEXUS, unmap_cdb(len(data), ANCHOR), [data]).status == Status.GOOD
    assert store.requests("anchor") == [(2 * BLOCK, 3 * BLOCK), (2047 * BLOCK, BLOCK)]
    assert store.requests("deallocate") == []
    assert store.content[2 * BLOCK : 5 * BLOCK] == bytes(3 * BLOCK)


def test_large_anchor_is_split_into_abortable_chunks():
    lu, store = make_disk_and_store(capabilities=ANCHORING)
    store.size_bytes = 5 << 26
    lu.block_count = store.size_bytes // BLOCK
    data = unmap_list((0, lu.block_count))
    assert run(lu, NEXUS, unmap_cdb(len(data), ANCHOR), [data]).status == Status.GOOD
    assert store.requests("anchor") == [(0, 1 << 27), (1 << 27, 1 << 27), (1 << 28, 1 << 26)]


def test_anchor_is_rejected_if_the_store_does_not_support_it():
    lu, store = make_disk_and_store()
    data = unmap_list((2, 3))
    result = run(lu, NEXUS, unmap_cdb(len(data), ANCHOR), [data])
    assert sense_of(result) == (SenseKey.ILLEGAL_REQUEST, Asc.INVALID_FIELD_IN_CDB)
    assert field_of(result) == (1, 0, True)
    assert store.requests("deallocate") == store.requests("anchor") == []


def test_anchor_without_space_reports_space_allocation_failed():
    lu, store = make_disk_and_store(capabilities=ANCHORING)
    store.failing, store.fault = {"anchor"}, StorageFault.OUT_OF_SPACE
    data = unmap_list((0, 1))
    result = run(lu, NEXUS, unmap_cdb(len(data), ANCHOR), [data])
    assert sense_of(result) == (SenseKey.DATA_PROTECT, Asc.SPACE_ALLOCATION_FAILED_WRITE_PROTECT)


def test_unmap_is_durable_without_a_write_cache():
    lu, store = make_disk_and_store(DiskSettings(write_cache=False))
    data = unmap_list((0, 1))
    run(lu, NEXUS, unmap_cdb(len(data)), [data])
    assert store.flushes == 1


def test_an_empty_list_unmaps_nothing():
    lu, store = make_disk_and_store()
    assert run(lu, NEXUS, unmap_cdb(0)).status == Status.GOOD
    assert run(lu, NEXUS, unmap_cdb(8), [unmap_list()]).status == Status.GOOD
    assert run(lu, NEXUS, unmap_cdb(24), [unmap_list((5, 0))]).status == Status.GOOD
    assert store.requests("deallocate") == []


@pytest.mark.parametrize(
    ("data", "sense"),
    [
        (unmap_list((0, 1), (BLOCKS, 1)), OUT_OF_RANGE),
        (unmap_list((0, 1), (BLOCKS - 1, 2)), OUT_OF_RANGE),
        (unmap_list((0, 1), ((1 << 64) - 1, 1)), OUT_OF_RANGE),
        (unmap_list((0, 1))[:7], LIST_LENGTH),
        (unmap_list((0, 1))[:23], LIST_LENGTH),
        (unmap_list((0, 1), (4, 1))[:24], LIST_LENGTH),
        (struct.pack(">HH4x", 22, 32) + bytes(16), LIST_LENGTH),
        (struct.pack(">HH4x", 23, 16) + bytes(16), LIST_LENGTH),
        (unmap_list(*[(0, 1)] * 257), BAD_LIST),
    ],
    ids=["end", "straddles", "wraps", "header", "cut", "one of two", "blocks", "total", "many"],
)
def test_a_bad_list_unmaps_nothing(data, sense):
    lu, store = make_disk_and_store()
    assert sense_of(run(lu, NEXUS, unmap_cdb(len(data)), [data])) == sense
    assert store.requests("deallocate") == []


def test_parameter_list_shorter_than_the_cdb_length_is_rejected():
    lu, store = make_disk_and_store()
    data = unmap_list((0, 1), (4, 1))
    assert sense_of(run(lu, NEXUS, unmap_cdb(len(data)), [data[:30]])) == LIST_LENGTH
    assert store.requests("deallocate") == []


def test_an_incomplete_last_descriptor_is_ignored():
    lu, store = make_disk_and_store()
    data = struct.pack(">HH4xQI4x8x", 30, 24, 3, 1)
    assert run(lu, NEXUS, unmap_cdb(len(data)), [data]).status == Status.GOOD
    assert store.requests("deallocate") == [(3 * BLOCK, BLOCK)]


def test_maximum_descriptor_count_is_accepted():
    lu, store = make_disk_and_store()
    most = limits.MAXIMUM_UNMAP_BLOCK_DESCRIPTOR_COUNT
    data = unmap_list(*[(n, 1) for n in range(most)])
    assert run(lu, NEXUS, unmap_cdb(len(data)), [data]).status == Status.GOOD
    assert len(store.requests("deallocate")) == most


def test_unmap_above_the_maximum_lba_count_is_rejected():
    lu = make_disk(size_bytes=1 << 42)
    data = unmap_list((0, limits.MAXIMUM_UNMAP_LBA_COUNT), (0, 1))
    result = run(lu, NEXUS, unmap_cdb(len(data)), [data])
    assert sense_of(result) == BAD_LIST
    assert field_of(result) == (32, 7, False)


def test_unmap_without_space_reports_space_allocation_failed():
    lu, store = make_disk_and_store()
    store.failing, store.fault = {"deallocate"}, StorageFault.OUT_OF_SPACE
    data = unmap_list((0, 1))
    result = run(lu, NEXUS, unmap_cdb(len(data)), [data])
    assert sense_of(result) == (SenseKey.DATA_PROTECT, Asc.SPACE_ALLOCATION_FAILED_WRITE_PROTECT)


def test_unmap_does_not_exist_without_provisioning_management():
    lu = make_disk(DiskSettings(thin=False))
    result = run(lu, NEXUS, unmap_cdb(0))
    assert sense_of(result) == (SenseKey.ILLEGAL_REQUEST, Asc.INVALID_COMMAND_OPERATION_CODE)


# GET LBA STATUS

MAPPED, DEALLOCATED = Provisioning.MAPPED, Provisioning.DEALLOCATED
ANCHORED = Provisioning.ANCHORED
GRANULE = 32 << 10


def status_cdb(lba, allocation_length):
    return f"9e12 {lba:016x} {allocation_length:08x} 00 00"


def descriptors(data):
    length = int.from_bytes(data[:4], "big")
    assert length + 4 == len(data)
    assert data[4:8] == bytes(4)
    return [(lba, blocks, state) for lba, blocks, state in struct.iter_unpack(">QIB3x", data[8:])]


def mapped(*pieces):
    extents, offset = [], 0
    for length, state in pieces:
        extents.append(Extent(offset, length, state))
        offset += length
    return extents


def test_get_lba_status_returns_the_extents_that_fit():
    lu = make_disk()
    store_of(lu).provisioning = mapped(
        (GRANULE, MAPPED), (2 * GRANULE, DEALLOCATED), (29 * GRANULE, MAPPED)
    )
    everything = [(0, 64, 0), (64, 128, 1), (192, 1856, 0)]
    assert descriptors(data_of(run(lu, NEXUS, status_cdb(0, 1024)))) == everything
    assert descriptors(data_of(run(lu, NEXUS, status_cdb(0, 40)))) == everything[:2]
    assert descriptors(data_of(run(lu, NEXUS, status_cdb(0, 39)))) == everything[:1]
    assert descriptors(data_of(run(lu, NEXUS, status_cdb(64, 24)))) == everything[1:2]


def test_only_fully_anchored_granules_are_reported_as_anchored():
    lu = make_disk(capabilities=ANCHORING)
    store_of(lu).provisioning = mapped(
        (4096, DEALLOCATED), (2 * GRANULE, ANCHORED), (30 * GRANULE - 4096, MAPPED)
    )
    data = data_of(run(lu, NEXUS, status_cdb(0, 1024)))
    assert descriptors(data) == [(0, 64, 1), (64, 64, 2), (128, 1920, 0)]


def test_the_first_descriptor_starts_at_the_requested_lba():
    lu = make_disk()
    store_of(lu).provisioning = mapped((4096, MAPPED), ((1 << 20) - 4096, DEALLOCATED))
    assert descriptors(data_of(run(lu, NEXUS, status_cdb(9, 1024)))) == [(9, 55, 0), (64, 1984, 1)]
    assert descriptors(data_of(run(lu, NEXUS, status_cdb(9, 24)))) == [(9, 55, 0)]
    assert descriptors(data_of(run(lu, NEXUS, status_cdb(65, 24)))) == [(65, 1983, 1)]


def test_the_last_descriptor_ends_at_the_capacity():
    lu = make_disk(size_bytes=GRANULE + 4096)
    store_of(lu).provisioning = mapped((4096, MAPPED), (GRANULE, DEALLOCATED))
    assert descriptors(data_of(run(lu, NEXUS, status_cdb(0, 1024)))) == [(0, 64, 0), (64, 8, 1)]


def slab_map_as_windows_reads_it(lu, allocation_length):
    """Follow ClasspDeviceGetLBAStatusWorker, which stops at an extent with a partial slab."""
    page = data_of(run(lu, NEXUS, "12 01 b0 0040 00"))
    slab_blocks = int.from_bytes(page[28:32], "big")
    slabs = []
    while (lba := len(slabs) * slab_blocks) < lu.block_count:
        data = data_of(run(lu, NEXUS, status_cdb(lba, allocation_length)))
        for first, blocks, status in descriptors(data):
            assert first == len(slabs) * slab_blocks
            slabs += [status == MAPPED.value] * (blocks // slab_blocks)
            if blocks % slab_blocks:
                return slabs
    return slabs


@pytest.mark.parametrize("allocation_length", [24, 56, 65536])
@pytest.mark.parametrize("block_size", [512, 4096])
def test_windows_reads_the_whole_allocation_map(block_size, allocation_length):
    lu = make_disk(DiskSettings(block_size=block_size))
    written = {0, 2, 4, 23, 24, 64, 100, 101, 102, 103, 104, 255}  # pages of 4 KiB
    runs = groupby(MAPPED if page in written else DEALLOCATED for page in range(256))
    store_of(lu).provisioning = mapped(*((len(list(pages)) * 4096, state) for state, pages in runs))
    expected = [any(page // 8 == slab for page in written) for slab in range(32)]
    assert slab_map_as_windows_reads_it(lu, allocation_length) == expected


def test_a_short_allocation_length_truncates():
    data = data_of(run(make_disk(), NEXUS, status_cdb(0, 20)))
    assert len(data) == 20
    assert data[:4] == bytes.fromhex("00000014")
    assert data_of(run(make_disk(), NEXUS, status_cdb(0, 0))) == b""


def test_lba_beyond_the_last_block_is_rejected():
    lu = make_disk()
    data = data_of(run(lu, NEXUS, status_cdb(BLOCKS - 1, 24)))
    assert descriptors(data) == [(BLOCKS - 1, 1, 0)]
    for lba in (BLOCKS, BLOCKS + 1, 1 << 63, (1 << 64) - 1):
        assert sense_of(run(lu, NEXUS, status_cdb(lba, 24))) == OUT_OF_RANGE


def test_extent_that_overflows_the_block_count_ends_the_list():
    lu = make_disk(size_bytes=1 << 42)
    store_of(lu).provisioning = mapped((1 << 41, DEALLOCATED), (1 << 41, MAPPED))
    data = data_of(run(lu, NEXUS, status_cdb(0, 1024)))
    assert descriptors(data) == [(0, 0xFFFFFFC0, 1)]  # whole granules
    assert descriptors(data_of(run(lu, NEXUS, status_cdb(9, 24)))) == [(9, (1 << 32) - 9, 1)]


def test_thick_disk_reports_all_blocks_as_mapped():
    lu = make_disk(DiskSettings(thin=False))
    store_of(lu).provisioning = mapped((4096, MAPPED), ((1 << 20) - 4096, DEALLOCATED))
    assert descriptors(data_of(run(lu, NEXUS, status_cdb(9, 1024)))) == [(9, BLOCKS - 9, 0)]
