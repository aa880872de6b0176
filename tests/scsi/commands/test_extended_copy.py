"""EXTENDED COPY and RECEIVE COPY RESULTS: parameter list parsing and access control."""

import pytest

from pyiscsi_target.scsi.commands.extended_copy import (
    BYTES,
    CSCD,
    HEADER,
    OFFSETS,
    SEGMENT,
    parse_list,
)
from pyiscsi_target.scsi.sense import Asc, ScsiError, SenseKey
from pyiscsi_target.scsi.settings import DiskSettings
from pyiscsi_target.scsi.task import Status
from tests.support.protocol.extended_copy import copy_list, extended_copy, named, segment
from tests.support.protocol.extended_copy import make_named_disk as disk
from tests.support.storage.logical_unit import data_of, make_nexus, run, sense_of, store_of

BLOCK = 512


@pytest.fixture
def nexus():
    """A nexus that may use two disks, as LUN 0 and 1."""
    nexus = make_nexus()
    nexus.luns = {0: disk(1), 1: disk(2)}
    return nexus


def cscd_descriptors(nexus):
    return [named(lu.identity.naa) for lu in nexus.luns.values()]


def copy(nexus, data, lun=1):
    return run(nexus.luns[lun], nexus, extended_copy(data), [data])


def rejection(nexus, data):
    with pytest.raises(ScsiError) as caught:
        parse_list(nexus, data)
    return caught.value.sense_key, caught.value.asc


# What QEMU 7.2 sends for 4096 blocks at LBA 1800h, with placeholders for the NAA identifiers
RECORDED = (
    "01 10 0040 00000000 0000001C 00000000"
    "E4 00 0000 01 03 00 08 {} 000000000000000000000000 00 000200"
    "E4 00 0000 01 03 00 08 {} 000000000000000000000000 00 000200"
    "02 00 0018 0000 0001 0000 0040 0000000000000600 0000000000000600"
)


@pytest.mark.parametrize("lun", [0, 1])
def test_copy_recorded_from_qemu_succeeds(nexus, lun):
    """It may be sent to the source or to the destination."""
    source, destination = nexus.luns.values()
    data = bytes(range(256)) * (0x40 * BLOCK // 256)
    start = 0x600 * BLOCK
    store_of(source).content[start : start + len(data)] = data
    sent = bytes.fromhex(RECORDED.format(*(lu.identity.naa.hex() for lu in nexus.luns.values())))
    assert copy(nexus, sent, lun).status == Status.GOOD
    assert store_of(destination).content[start : start + len(data)] == data
    assert store_of(destination).content.count(0) > len(store_of(destination).content) - len(data)
    assert destination.statistics.copied_bytes == len(data)


def test_truncated_list_is_rejected_and_trailing_bytes_are_ignored(nexus):
    complete = copy_list(cscd_descriptors(nexus), [segment(0, 8, 4), segment(8, 0, 4)])
    for length in range(1, len(complete)):
        expected = SenseKey.ILLEGAL_REQUEST, Asc.PARAMETER_LIST_LENGTH_ERROR
        assert rejection(nexus, complete[:length]) == expected
    assert parse_list(nexus, complete) == parse_list(nexus, complete + b"more")
    assert [(one.from_bytes, one.to_bytes) for one in parse_list(nexus, complete)] == [
        (0, 8 * BLOCK),
        (8 * BLOCK, 0),
    ]
    assert copy(nexus, b"").status == Status.GOOD


def test_oversized_list_is_rejected_before_its_data_arrives(nexus):
    cdb = extended_copy(bytes(1025))
    assert sense_of(run(nexus.luns[0], nexus, cdb))[1] is Asc.PARAMETER_LIST_LENGTH_ERROR


def test_unsupported_descriptors_and_inline_data_are_rejected(nexus):
    cscds = cscd_descriptors(nexus)
    one = segment(0, 0, 1)
    for data, asc in {
        copy_list([b"\xe0" + cscds[0][1:]], [one]): Asc.UNSUPPORTED_TARGET_DESCRIPTOR_TYPE_CODE,
        copy_list(cscds, [b"\x03" + one[1:]]): Asc.UNSUPPORTED_SEGMENT_DESCRIPTOR_TYPE_CODE,
        copy_list(cscds * 5, [one]): Asc.TOO_MANY_TARGET_DESCRIPTORS,
        copy_list(cscds, [one] * 17): Asc.TOO_MANY_SEGMENT_DESCRIPTORS,
        HEADER.pack(1, 0, 0, 0, 4) + b"data": Asc.INLINE_DATA_LENGTH_EXCEEDED,
    }.items():
        assert rejection(nexus, data) == (SenseKey.ILLEGAL_REQUEST, asc)


def test_invalid_range_aborts_the_copy(nexus):
    """The host then falls back to reading and writing."""
    size = nexus.luns[1].block_count
    nexus.luns[2] = disk(3, DiskSettings(block_size=4096))
    unreachable, inexact = Asc.COPY_TARGET_DEVICE_NOT_REACHABLE, Asc.INEXACT_SEGMENT
    for one, asc in {
        segment(0, size - 1, 2): unreachable,
        segment(size, 0, 1): unreachable,
        segment(0, 0, 1, destination=3): unreachable,
        segment(0, 0, 9, destination=2): inexact,
    }.items():
        assert rejection(nexus, copy_list(cscd_descriptors(nexus), [one])) == (
            SenseKey.COPY_ABORTED,
            asc,
        )


def test_segment_length_counts_source_blocks_destination_blocks_or_bytes(nexus):
    nexus.luns[1] = disk(2, DiskSettings(block_size=4096))
    in_bytes = SEGMENT.pack(BYTES, 0, 28, 0, 1, 8192, 7, 1) + OFFSETS.pack(512, 0)
    segments = [segment(0, 1, 8), segment(0, 1, 8, flags=2), in_bytes]
    ranges = parse_list(nexus, copy_list(cscd_descriptors(nexus), segments))
    assert [one.length_bytes for one in ranges] == [4096, 32768, 8192]
    assert (ranges[2].from_bytes, ranges[2].to_bytes) == (4096, 4096)


def test_unmapped_disk_is_not_reachable(nexus):
    """Nor are disks without copy offload, disks with a duplicate WWN, and null devices."""
    unseen, without = disk(3), disk(4, DiskSettings(copy_offload=False))
    nexus.luns |= {3: without, 4: disk(5), 5: disk(5)}
    null = bytearray(named(nexus.luns[1].identity.naa))
    null[1] = 0x20
    own = named(nexus.luns[0].identity.naa)
    nameless = CSCD.pack(0xE4, 0, 1, 2, 0, b"")
    others = [unseen.identity.naa, without.identity.naa, nexus.luns[4].identity.naa]
    for other in [*map(named, others), bytes(null), nameless]:
        data = copy_list([own, other], [segment(0, 0, 1)])
        expected = SenseKey.COPY_ABORTED, Asc.COPY_TARGET_DEVICE_NOT_REACHABLE
        assert rejection(nexus, data) == expected


def test_receive_copy_results_reports_status_and_operating_parameters(nexus):
    """SPC-4 6.21 and 6.23: The status is that of the last copy with the list identifier."""
    lu = nexus.luns[0]
    ask = "84 00 07 00000000000000 00000100"
    assert sense_of(run(lu, nexus, ask)) == (SenseKey.ILLEGAL_REQUEST, Asc.INVALID_FIELD_IN_CDB)
    segments = [segment(0, 0, 2), segment(2, 2, 1)]
    assert (
        copy(nexus, copy_list(cscd_descriptors(nexus), segments, identifier=7)).status
        == Status.GOOD
    )
    assert data_of(run(lu, nexus, ask)).hex() == "000000080100020000000600"
    limits = data_of(run(lu, nexus, "84 03 0000000000000000 00000100"))
    assert int.from_bytes(limits[:4], "big") == len(limits) - 4
    assert int.from_bytes(limits[16:20], "big") == 64 << 20
    assert limits[43:] == bytes.fromhex("03 02 0A E4")


def test_disabled_copy_offload_is_not_advertised():
    """The 3PC bit, VPD page 8Fh and the commands are all absent."""
    for offered in (True, False):
        lu, nexus = disk(1, DiskSettings(copy_offload=offered)), make_nexus()
        assert bool(data_of(run(lu, nexus, "12 00 00 0060 00"))[5] & 0x08) is offered
        assert (0x8F in data_of(run(lu, nexus, "12 01 00 0060 00"))[4:]) is offered
        supported = data_of(run(lu, nexus, "A3 0C 03 83 0000 00000100 00 00"))
        assert (supported[1] & 0x07 == 3) is offered
        _, asc = sense_of(run(lu, nexus, "83 1F"))
        assert asc is (Asc.INVALID_FIELD_IN_CDB if offered else Asc.INVALID_COMMAND_OPERATION_CODE)
