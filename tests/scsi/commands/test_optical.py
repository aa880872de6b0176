"""The commands of a DVD drive, as Windows' cdrom.sys and Linux's sr send them."""

import pytest

from pyiscsi_target.scsi.sense import Asc
from pyiscsi_target.scsi.settings import DiskSettings
from pyiscsi_target.storage.unavailable import AbsentStore
from tests.support.storage.logical_unit import data_of, make_disk, make_nexus, run, sense_of

DRIVE = DiskSettings(2048, 2048, read_only=True, removable=True, cdrom=True, copy_offload=False)
CD_BLOCKS, DVD_BLOCKS = 0x1234, 0x30_0000


def ask(cdb, blocks=CD_BLOCKS):
    lu = make_disk(DRIVE, size_bytes=blocks * 2048)
    if not blocks:
        lu.take_store(AbsentStore("has no disc"), DRIVE)
    return run(lu, make_nexus(), cdb)


@pytest.mark.parametrize(
    ("cdb", "blocks", "expected"),
    [
        ("12 00 00 0002 00", 0, "05 80"),
        ("12 01 00 00FF 00", 0, "05 00 0003 00 80 83"),
        ("25", CD_BLOCKS, "00001233 00000800"),
        ("43 00 00 000000 00 0324", CD_BLOCKS, "0012 0101 00140100 00000000 0014AA00 00001234"),
        ("43 02 00 000000 01 0324", CD_BLOCKS, "0012 0101 00140100 00000200 0014AA00 0001040A"),
        ("43 02 00 000000 AA 000C", DVD_BLOCKS, "000A 0101 0014AA00 00FF3B4A"),
        ("43 00 01 000000 00 000C", CD_BLOCKS, "000A 0101 00140100 00000000"),
        ("43 00 00 000000 00 00FF 40", CD_BLOCKS, "000A 0101 00140100 00000000"),
        ("46 02 0000 000000 00FF", 0, "00000010 0000 0000 0000 03 08 00100000 00080000"),
        ("46 02 0000 000000 00FF", CD_BLOCKS, "00000010 0000 0008 0000 03 08 00100000 00080100"),
        ("46 01 001E 000000 00FF", DVD_BLOCKS, "00000008 0000 0010 001F 01 00"),
        ("46 00 001F 000000 00FF", CD_BLOCKS, "00000008 0000 0008 001F 00 00"),
        ("46 02 0020 000000 00FF", CD_BLOCKS, "00000004 0000 0008"),
        ("51 00 0000000000 0008", CD_BLOCKS, "0020 0E 01 01 01 01 20"),
        ("52 01 00000001 00 001C", CD_BLOCKS, "0022 0101 00 04 01 00" + "00" * 16 + "00001234"),
        ("5A 00 2A 00 000000 0010", 0, "001C 0000 0000 0000 2A14 08000000 2900"),
        ("1A 00 3F 00 08", 0, "19 00 00 00 2A14 0800"),
    ],
)
def test_response(cdb, blocks, expected):
    assert data_of(ask(cdb, blocks)) == bytes.fromhex(expected)


@pytest.mark.parametrize("cdb", ["00", "25", "28 00 00000000 00 0001", "43 00 00 000000 00 0324"])
def test_empty_drive_has_no_medium(cdb):
    assert sense_of(ask(cdb, 0))[1] is Asc.MEDIUM_NOT_PRESENT


@pytest.mark.parametrize(
    "cdb", ["43 00 02", "43 00 00 000000 02", "46 03", "52 01 00000002", "1A 00 08"]
)
def test_what_the_disc_lacks_is_an_invalid_field(cdb):
    assert sense_of(ask(cdb))[1] is Asc.INVALID_FIELD_IN_CDB


@pytest.mark.parametrize("cdb", ["2A 00 00000000 00 0001", "4A 01", "5F 00", "16", "42", "83"])
def test_drive_has_no_writes_reservations_or_event_notifications(cdb):
    assert sense_of(ask(cdb))[1] is Asc.INVALID_COMMAND_OPERATION_CODE
