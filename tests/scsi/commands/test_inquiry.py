import struct

import pytest

from pyiscsi_target.scsi.commands import inquiry
from pyiscsi_target.scsi.sense import Asc, ScsiError, SenseKey
from pyiscsi_target.scsi.settings import DiskSettings
from pyiscsi_target.scsi.task import Task
from tests.support.storage.logical_unit import (
    data_of,
    field_of,
    make_disk,
    make_nexus,
    run,
    sense_of,
)

STANDARD = "12 00 00 00 FF 00"


def test_standard_inquiry_describes_a_disk():
    data = data_of(run(make_disk(), make_nexus(), STANDARD))
    assert data[:8] == bytes.fromhex("00 00 06 12 5B 08 10 02")
    assert data[8:36] == b"PYISCSI Virtual Disk    0001"
    assert struct.unpack(">8H", data[58:74]) == (
        *(0x00A0, 0x0960, 0x0460, 0x04C0, 0x0600),
        *(0, 0, 0),
    )
    assert len(data) == 96 == data[4] + 5


def test_removable_disk_sets_rmb():
    lu = make_disk(DiskSettings(removable=True))
    assert data_of(run(lu, make_nexus(), STANDARD))[1] == 0x80


def test_allocation_length_truncates_the_data():
    lu, nexus = make_disk(), make_nexus()
    whole = data_of(run(lu, nexus, "12 00 00 FF FF 00"))
    for allocation_length in range(256):
        cdb = bytes((0x12, 0, 0, 0, allocation_length, 0))
        assert data_of(run(lu, nexus, cdb)) == whole[:allocation_length]


def test_truncated_vpd_page_keeps_its_page_length():
    data = data_of(run(make_disk(), make_nexus(), "12 01 83 00 06 00"))
    assert len(data) == 6
    assert int.from_bytes(data[2:4], "big") > 6


@pytest.mark.parametrize("cdb", ["12 00 01 01 00 00", "12 01 B9 00 FF 00", "12 01 FF 00 FF 00"])
def test_unknown_vpd_page_is_rejected_with_a_field_pointer(cdb):
    result = run(make_disk(), make_nexus(), cdb)
    assert sense_of(result) == (SenseKey.ILLEGAL_REQUEST, Asc.INVALID_FIELD_IN_CDB)
    assert field_of(result) == (2, 7, True)


def _task(cdb):
    return Task(make_nexus(), 0, bytes.fromhex(cdb).ljust(16, b"\0"))


def test_inquiry_of_an_absent_lun_reports_no_device():
    assert data_of(inquiry.absent_inquiry(_task(STANDARD)))[:3] == bytes.fromhex("7F 00 06")
    assert data_of(inquiry.absent_inquiry(_task("12 01 00 00 FF 00"))).hex() == "7f00000100"
    with pytest.raises(ScsiError, match="INVALID_FIELD_IN_CDB"):
        inquiry.absent_inquiry(_task("12 01 83 00 FF 00"))


def test_well_known_lun_identifies_only_the_port_and_the_device():
    assert data_of(inquiry.well_known_inquiry(_task(STANDARD)))[0] == 0x1E
    pages = data_of(inquiry.well_known_inquiry(_task("12 01 00 00 FF 00")))
    assert pages.hex() == "1e0000020083"
    names = data_of(inquiry.well_known_inquiry(_task("12 01 83 00 FF 00")))
    assert b"iqn.2026-11.lab.example:disks" in names
    assert b"naa." not in names
    with pytest.raises(ScsiError, match="INVALID_FIELD_IN_CDB"):
        inquiry.well_known_inquiry(_task("12 01 80 00 FF 00"))
