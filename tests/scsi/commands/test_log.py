from itertools import pairwise

import pytest

from pyiscsi_target.scsi.sense import Asc, SenseKey
from pyiscsi_target.scsi.settings import DiskSettings
from pyiscsi_target.storage.base import QUICK_EXTENTS, Extent, Provisioning
from tests.support.storage.logical_unit import (
    data_of,
    field_of,
    make_disk,
    make_nexus,
    run,
    sense_of,
    store_of,
)

MIB = 1 << 20
GIB = 1 << 30
THRESHOLD, CUMULATIVE, DEFAULT_THRESHOLD, DEFAULT_CUMULATIVE = range(4)


def log_sense(lu, page, subpage=0, *, control=CUMULATIVE, pointer=0, length=0xFFFF):
    cdb = bytes((0x4D, 0, control << 6 | page, subpage, 0)) + pointer.to_bytes(2)
    return run(lu, make_nexus(), cdb + length.to_bytes(2) + b"\0")


def content_of(data, page, subpage=0):
    assert data[0] == 0x80 | (0x40 if subpage else 0) | page
    assert data[1] == subpage
    assert int.from_bytes(data[2:4]) == len(data) - 4
    return data[4:]


def parameters_of(content):
    """Map each parameter code to its control byte and value."""
    found = {}
    while content:
        end = 4 + content[3]
        found[int.from_bytes(content[:2])] = (content[2], content[4:end])
        content = content[end:]
    assert all(one < other for one, other in pairwise(found))
    return found


@pytest.mark.parametrize("thin", [False, True])
def test_supported_pages_and_subpages_are_listed_and_readable(thin):
    lu = make_disk(DiskSettings(thin=thin))
    pages = content_of(data_of(log_sense(lu, 0)), 0)
    assert pages.hex() == ("000203050c0d2f" if thin else "000203050d2f")
    pairs = content_of(data_of(log_sense(lu, 0, 0xFF)), 0, 0xFF)
    assert pairs == b"".join(bytes((code, 0, code, 0xFF)) for code in pages)
    for code, subpage in zip(pairs[::2], pairs[1::2], strict=True):
        assert content_of(data_of(log_sense(lu, code, subpage)), code, subpage)


def test_subpage_ff_lists_the_subpages_of_one_page():
    data = data_of(log_sense(make_disk(), 0x0D, 0xFF))
    assert content_of(data, 0x0D, 0xFF).hex() == "0d000dff"


@pytest.mark.parametrize(("page", "operation"), [(0x02, "write"), (0x03, "read"), (0x05, "verify")])
def test_error_counter_pages_report_bytes_and_errors(page, operation):
    lu = make_disk()
    setattr(lu.statistics, f"{operation}_bytes", 3 << 40)
    setattr(lu.statistics, f"{operation}_errors", 7)
    parameters = parameters_of(content_of(data_of(log_sense(lu, page)), page))
    assert parameters == {5: (0, (3 << 40).to_bytes(8)), 6: (0, (7).to_bytes(8))}


def test_read_and_written_bytes_are_counted():
    lu, nexus = make_disk(), make_nexus()
    run(lu, nexus, "2A 00 00 00 00 00 00 00 02 00", [bytes(1024)])
    run(lu, nexus, "28 00 00 00 00 00 00 00 03 00")
    written = parameters_of(content_of(data_of(log_sense(lu, 0x02)), 0x02))
    read = parameters_of(content_of(data_of(log_sense(lu, 0x03)), 0x03))
    assert (int.from_bytes(written[5][1]), int.from_bytes(read[5][1])) == (1024, 1536)


@pytest.mark.parametrize(
    ("control", "value"),
    [
        (THRESHOLD, b"\xff" * 8),
        (DEFAULT_THRESHOLD, b"\xff" * 8),
        (DEFAULT_CUMULATIVE, bytes(8)),
    ],
)
def test_counter_thresholds_are_maximal_and_defaults_are_zero(control, value):
    lu = make_disk()
    lu.statistics.read_bytes = lu.statistics.read_errors = 5
    content = content_of(data_of(log_sense(lu, 0x03, control=control)), 0x03)
    assert parameters_of(content) == {5: (0, value), 6: (0, value)}


@pytest.mark.parametrize("page", [0x0C, 0x0D, 0x2F])
def test_list_parameters_ignore_the_page_control_field(page):
    lu = make_disk()
    cumulative = data_of(log_sense(lu, page))
    for control in (THRESHOLD, DEFAULT_THRESHOLD, DEFAULT_CUMULATIVE):
        assert data_of(log_sense(lu, page, control=control)) == cumulative


def test_temperature_and_informational_exceptions_report_no_data():
    lu = make_disk()
    assert parameters_of(content_of(data_of(log_sense(lu, 0x0D)), 0x0D)) == {
        0: (3, b"\0\xff"),
        1: (3, b"\0\xff"),
    }
    exceptions = parameters_of(content_of(data_of(log_sense(lu, 0x2F)), 0x2F))
    assert exceptions == {0: (3, b"\0\0\xff\0")}


def test_used_resources_are_the_allocated_bytes_rounded_up():
    lu = make_disk(size_bytes=16 * MIB)
    store_of(lu).provisioning = [
        Extent(0, 3 * MIB, Provisioning.MAPPED),
        Extent(3 * MIB, 8 * MIB, Provisioning.DEALLOCATED),
        Extent(11 * MIB, 4096, Provisioning.ANCHORED),
        Extent(11 * MIB + 4096, 5 * MIB - 4096, Provisioning.DEALLOCATED),
    ]
    parameters = parameters_of(content_of(data_of(log_sense(lu, 0x0C)), 0x0C))
    assert parameters == {2: (3, (4).to_bytes(4) + b"\x01\0\0\0")}


def test_available_resources_are_the_free_space_rounded_down(monkeypatch):
    lu = make_disk(size_bytes=16 * MIB)

    async def available_bytes():
        return 7 * MIB - 1

    monkeypatch.setattr(lu.store, "available_bytes", available_bytes)
    parameters = parameters_of(content_of(data_of(log_sense(lu, 0x0C)), 0x0C))
    assert parameters[1] == (3, (6).to_bytes(4) + b"\x02\0\0\0")


def used_bytes(lu):
    parameters = parameters_of(content_of(data_of(log_sense(lu, 0x0C)), 0x0C))
    return int.from_bytes(parameters[2][1][:4]) * MIB


def test_used_resources_cover_more_extents_than_one_query_returns():
    lu = make_disk(size_bytes=3000 * MIB)
    mapped = set(range(0, 2000, 2)) | {2500, 2777}
    store_of(lu).provisioning = [
        Extent(
            index * MIB, MIB, Provisioning.MAPPED if index in mapped else Provisioning.DEALLOCATED
        )
        for index in range(3000)
    ]
    assert used_bytes(lu) == len(mapped) * MIB


def answer_short(lu, data_ranges):
    """Make each query end after 1 MiB of data, as on an aged disk. Return the list of limits."""
    limits = []

    async def extents(offset_bytes, length_bytes, limit):
        end = offset_bytes + length_bytes
        assert offset_bytes % lu.block_size == 0
        assert offset_bytes < end <= lu.store.size_bytes
        limits.append(limit)
        for data in data_ranges:
            if offset_bytes in data:
                stop = min(end, data.stop, offset_bytes + MIB)
                return [Extent(offset_bytes, stop - offset_bytes, Provisioning.MAPPED)]
            if offset_bytes < data.start:
                end = min(end, data.start)
        return [Extent(offset_bytes, end - offset_bytes, Provisioning.DEALLOCATED)]

    lu.store.extents = extents
    return limits


@pytest.mark.parametrize(
    ("size_bytes", "data_ranges"),
    [
        (40 * GIB, [range(10 * GIB)]),
        (40 * GIB, [range(GIB), range(15 * GIB, 33 * GIB)]),
        (64 * 1024 * GIB, [range(10 * GIB)]),
    ],
)
def test_used_resources_of_an_aged_disk_are_estimated_with_few_queries(size_bytes, data_ranges):
    lu = make_disk(size_bytes=size_bytes)
    limits = answer_short(lu, data_ranges)
    assert used_bytes(lu) == pytest.approx(sum(map(len, data_ranges)), rel=0.1)
    assert len(limits) <= 40
    assert sum(limit > QUICK_EXTENTS for limit in limits) <= 3


@pytest.mark.parametrize("size_bytes", [5 * MIB, 64 * 1024 * GIB])
def test_estimate_for_a_full_disk_is_its_capacity(size_bytes):
    lu = make_disk(size_bytes=size_bytes)
    answer_short(lu, [range(size_bytes)])
    assert used_bytes(lu) == size_bytes


def test_used_resources_do_not_exceed_a_disk_that_shrinks_meanwhile():
    lu = make_disk(size_bytes=GIB)
    limits = answer_short(lu, [range(GIB)])
    extents = lu.store.extents

    async def shrinking(*arguments):
        found = await extents(*arguments)
        if len(limits) == 20:
            lu.store.size_bytes = 100 * MIB
        return found

    lu.store.extents = shrinking
    assert used_bytes(lu) == 100 * MIB


def test_failed_extent_query_is_a_medium_error():
    lu = make_disk()
    store_of(lu).failing = {"extents"}
    assert sense_of(log_sense(lu, 0x0C))[0] is SenseKey.MEDIUM_ERROR


def test_parameter_pointer_skips_parameters_and_is_range_checked():
    lu = make_disk()
    content = content_of(data_of(log_sense(lu, 0x02, pointer=6)), 0x02)
    assert list(parameters_of(content)) == [6]
    result = log_sense(lu, 0x02, pointer=7)
    assert sense_of(result) == (SenseKey.ILLEGAL_REQUEST, Asc.INVALID_FIELD_IN_CDB)
    assert field_of(result) == (5, 7, True)


@pytest.mark.parametrize(
    ("page", "subpage", "byte", "bit"),
    [(0x3F, 0, 2, 5), (0x01, 0xFF, 2, 5), (0x0D, 0x01, 3, 7), (0x00, 0x01, 3, 7)],
)
def test_unknown_log_page_is_rejected(page, subpage, byte, bit):
    result = log_sense(make_disk(), page, subpage)
    assert sense_of(result) == (SenseKey.ILLEGAL_REQUEST, Asc.INVALID_FIELD_IN_CDB)
    assert field_of(result) == (byte, bit, True)


def test_a_thick_disk_has_no_provisioning_page():
    assert field_of(log_sense(make_disk(DiskSettings(thin=False)), 0x0C)) == (2, 5, True)


@pytest.mark.parametrize("page", [0x00, 0x02, 0x0C])
@pytest.mark.parametrize("length", [0, 3, 4, 9])
def test_truncation_preserves_the_page_length(page, length):
    lu = make_disk()
    whole = data_of(log_sense(lu, page))
    assert data_of(log_sense(lu, page, length=length)) == whole[:length]
