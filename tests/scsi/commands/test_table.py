"""The command table: that its rows are well formed, and that dispatch obeys them."""

import pytest

from pyiscsi_target.scsi.commands.row import (
    OLD_LUN_BITS,
    SERVICE_ACTIONS,
    WITH_PROTECTION_FIELD,
    WITHOUT_MEDIUM,
)
from pyiscsi_target.scsi.commands.table import COMMANDS, commands_of
from pyiscsi_target.scsi.sense import Asc, SenseKey
from pyiscsi_target.scsi.settings import DiskSettings
from pyiscsi_target.storage.base import Capabilities
from tests.support.storage.logical_unit import field_of, make_disk, make_nexus, run, sense_of

ANCHORING = Capabilities(deallocate_granularity_bytes=4096, anchors=True)
CDB_LENGTH_BY_GROUP = {0: 6, 1: 10, 2: 10, 4: 16, 5: 12}
INVALID_OPCODE = (SenseKey.ILLEGAL_REQUEST, Asc.INVALID_COMMAND_OPERATION_CODE)
INVALID_FIELD = (SenseKey.ILLEGAL_REQUEST, Asc.INVALID_FIELD_IN_CDB)


def test_rows_are_unique_and_sorted():
    keys = [(row.opcode, row.service_action or 0) for row in COMMANDS]
    assert keys == sorted(set(keys))
    assert len({row.name for row in COMMANDS}) == len(COMMANDS)


def test_usage_maps_and_flags_are_consistent():
    for row in COMMANDS:
        assert row.usage[0] == row.opcode, row.name
        assert len(row.usage) == row.length == CDB_LENGTH_BY_GROUP[row.opcode >> 5], row.name
        assert row.usage[-1] == 0, row.name  # CONTROL: NACA is not supported
        assert (row.service_action is not None) is (row.opcode in SERVICE_ACTIONS), row.name
        assert row.service_action in (None, row.usage[1] & 0x1F), row.name
        assert not (row.writes and row.flags & WITHOUT_MEDIUM), row.name
        assert (row.thin_bits | row.anchor_bits) & ~row.usage[1] == 0, row.name
        assert not row.thin_bits & row.anchor_bits, row.name


@pytest.mark.parametrize("row", COMMANDS, ids=lambda row: row.name)
def test_reserved_bits_are_rejected_with_a_field_pointer(row):
    lu = make_disk(DiskSettings(odx=True), capabilities=ANCHORING)
    base = bytearray(row.length)
    base[0] = row.opcode
    if row.service_action is not None:
        base[1] = row.service_action
    for byte in range(1, row.length):
        for bit in range(8):
            in_service_action = byte == 1 and row.service_action is not None and bit < 5
            old_lun = byte == 1 and bit >= 5 and row.opcode not in WITH_PROTECTION_FIELD
            tolerated = (row.name, byte, bit) == ("READ CAPACITY(10)", 8, 3)
            if row.usage[byte] >> bit & 1 or in_service_action or old_lun or tolerated:
                continue
            cdb = base.copy()
            cdb[byte] |= 1 << bit
            result = run(lu, make_nexus(), bytes(cdb))
            assert sense_of(result) == INVALID_FIELD
            assert field_of(result) == (byte, bit, True)


def test_read_capacity_10_ignores_an_allocation_length_of_8():
    """iSCSIConsole fills in the field that other 10-byte commands have."""
    plain = run(make_disk(), make_nexus(), bytes.fromhex("25 00 00000000 00 0000 00"))
    result = run(make_disk(), make_nexus(), bytes.fromhex("25 00 00000000 00 0008 00"))
    assert (result.sense, result.data) == (b"", plain.data)


def test_the_lun_in_byte_1_is_ignored_where_its_bits_are_reserved():
    """Linux and FreeBSD put it there until they have seen INQUIRY data."""
    for row in COMMANDS:
        cdb = bytearray((row.opcode, row.service_action or 0)).ljust(row.length, b"\0")
        plain = run(make_disk(capabilities=ANCHORING), make_nexus(), bytes(cdb))
        cdb[1] |= OLD_LUN_BITS
        result = run(make_disk(capabilities=ANCHORING), make_nexus(), bytes(cdb))
        if row.opcode in WITH_PROTECTION_FIELD:
            assert field_of(result) == (1, 7, True), row.name
        elif row.name != "SEND DIAGNOSTIC":  # SELF-TEST CODE
            assert result.status == plain.status, row.name
            assert (result.data, result.sense) == (plain.data, plain.sense), row.name


def test_field_pointer_shows_the_first_reserved_bit_that_is_set():
    result = run(make_disk(), make_nexus(), "28 60 00000000 c0 0001 04")
    assert field_of(result) == (1, 6, True)


def test_operation_codes_without_a_row_are_invalid():
    lu = make_disk()
    known = {row.opcode for row in COMMANDS}
    for opcode in set(range(256)) - known:
        assert sense_of(run(lu, make_nexus(), bytes([opcode]))) == INVALID_OPCODE


@pytest.mark.parametrize("opcode", sorted(SERVICE_ACTIONS))
def test_service_actions_without_a_row_are_invalid_fields(opcode):
    lu = make_disk()
    known = {row.service_action for row in COMMANDS if row.opcode == opcode}
    for service_action in set(range(32)) - known:
        result = run(lu, make_nexus(), bytes([opcode, service_action]))
        assert sense_of(result) == INVALID_FIELD
        assert field_of(result) == (1, 4, True)


def test_only_thin_disks_support_unmap():
    thin = {row.name for row in commands_of(make_disk()).values()}
    thick = {row.name for row in commands_of(make_disk(DiskSettings(thin=False))).values()}
    assert thin - thick == {"UNMAP"}
    assert thick <= thin


def test_bits_that_the_disk_does_not_support_are_forbidden():
    for thin, anchors in ((True, True), (True, False), (False, False)):
        capabilities = Capabilities(deallocate_granularity_bytes=4096, anchors=anchors)
        lu = make_disk(DiskSettings(thin=thin), capabilities=capabilities)
        for row in commands_of(lu).values():
            bits = (0 if thin else row.thin_bits) | (0 if anchors else row.anchor_bits)
            assert not row.usage[1] & bits
            assert row.forbidden >> 8 * (row.length - 2) & bits == bits
