import pytest

from pyiscsi_target.scsi.commands.table import commands_of
from pyiscsi_target.scsi.sense import Asc, SenseKey
from pyiscsi_target.scsi.settings import DiskSettings
from pyiscsi_target.storage.base import Capabilities
from tests.support.storage.logical_unit import (
    data_of,
    field_of,
    make_disk,
    make_nexus,
    run,
    sense_of,
)

RCTD = 0x80


def report_opcodes(lu, options, opcode=0, action=0, *, length=0xFFFF):
    cdb = bytes((0xA3, 0x0C, options, opcode)) + action.to_bytes(2) + length.to_bytes(4)
    return run(lu, make_nexus(), cdb + bytes(2))


def descriptors(data, size):
    assert int.from_bytes(data[:4]) == len(data) - 4
    assert (len(data) - 4) % size == 0
    return [data[offset : offset + size] for offset in range(4, len(data), size)]


def test_all_commands_report_matches_the_command_table():
    lu = make_disk()
    found = descriptors(data_of(report_opcodes(lu, 0)), 8)
    assert len(found) == len(commands_of(lu))
    for descriptor, row in zip(found, commands_of(lu).values(), strict=True):
        assert descriptor[0] == row.opcode
        assert int.from_bytes(descriptor[2:4]) == (row.service_action or 0)
        assert descriptor[5] == (row.service_action is not None)
        assert int.from_bytes(descriptor[6:8]) == len(row.usage)


def test_rctd_adds_a_timeout_to_every_command():
    lu = make_disk()
    found = descriptors(data_of(report_opcodes(lu, RCTD)), 20)
    for descriptor, row in zip(found, commands_of(lu).values(), strict=True):
        assert descriptor[5] & 0x02
        assert descriptor[8:16].hex() == "000a000000000000"
        assert int.from_bytes(descriptor[16:20]) == row.timeout_s > 0


def options_for(row):
    """Return the valid and the invalid reporting option for the command."""
    return (1, 2) if row.service_action is None else (2, 1)


def test_one_command_report_returns_the_usage_map():
    lu = make_disk()
    for row in commands_of(lu).values():
        right, wrong = options_for(row)
        expected = bytes((0, 3)) + len(row.usage).to_bytes(2) + row.usage
        action = row.service_action or 0
        for option in (right, 3):
            assert data_of(report_opcodes(lu, option, row.opcode, action)) == expected
            timed = data_of(report_opcodes(lu, option | RCTD, row.opcode, action))
            assert timed[:2] == bytes((0, 0x83))
            assert timed[4:-12] == row.usage
            assert int.from_bytes(timed[-4:]) == row.timeout_s
        rejected = report_opcodes(lu, wrong, row.opcode, action)
        assert sense_of(rejected) == (SenseKey.ILLEGAL_REQUEST, Asc.INVALID_FIELD_IN_CDB)
        assert field_of(rejected) == (2, 2, True)


@pytest.mark.parametrize(
    ("options", "opcode", "action"),
    [
        (1, 0xFF, 0),
        (2, 0xFF, 0),
        (3, 0xFF, 0),
        (2, 0xA3, 0x1F),
        (3, 0xA3, 0x1F),
        (3, 0x12, 0x01),
        (1 | RCTD, 0xFF, 0),
    ],
)
def test_unknown_command_is_reported_as_unsupported(options, opcode, action):
    assert data_of(report_opcodes(make_disk(), options, opcode, action)) == bytes((0, 1, 0, 0))


def test_a_thick_disk_does_not_support_unmap():
    assert data_of(report_opcodes(make_disk(DiskSettings(thin=True)), 1, 0x42))[1] == 3
    assert data_of(report_opcodes(make_disk(DiskSettings(thin=False)), 1, 0x42))[1] == 1


@pytest.mark.parametrize(
    ("thin", "anchors", "flags"),
    [
        (True, True, {0x41: 0x18, 0x93: 0x19, 0x42: 0x01}),
        (True, False, {0x41: 0x08, 0x93: 0x09, 0x42: 0x00}),
        (False, True, {0x41: 0x00, 0x93: 0x01}),
    ],
    ids=["anchors", "thin", "thick"],
)
def test_usage_map_omits_bits_that_the_disk_ignores(thin, anchors, flags):
    capabilities = Capabilities(deallocate_granularity_bytes=4096, anchors=anchors)
    lu = make_disk(DiskSettings(thin=thin), capabilities=capabilities)
    for opcode, expected in flags.items():
        assert data_of(report_opcodes(lu, 1, opcode))[5] == expected


@pytest.mark.parametrize("options", [4, 5, 6, 7])
def test_reserved_reporting_options_are_rejected(options):
    result = report_opcodes(make_disk(), options)
    assert field_of(result) == (2, 2, True)


@pytest.mark.parametrize("length", [0, 3, 4, 10])
def test_truncation_preserves_the_length_field(length):
    lu = make_disk()
    assert data_of(report_opcodes(lu, 0, length=length)) == data_of(report_opcodes(lu, 0))[:length]


@pytest.mark.parametrize(
    ("cdb", "expected"),
    [
        ("A3 0D 00 00 00 00 00 00 00 FF 00 00", "d8070000"),
        ("A3 0D 80 00 00 00 00 00 00 FF 00 00", "d807000c" + "00" * 12),
        ("A3 0D 80 00 00 00 00 00 00 04 00 00", "d807000c"),
    ],
)
def test_supported_task_management_functions_are_reported(cdb, expected):
    assert data_of(run(make_disk(), make_nexus(), cdb)).hex() == expected
