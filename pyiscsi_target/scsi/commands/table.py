"""The command table: one row for each command that a disk supports.

The rows drive dispatch, the reserved-bit check, the admission checks (unit attention, reservations,
medium, write protection), the data-out length, and REPORT SUPPORTED OPERATION CODES. To add a
command, write a handler and add a row.

Each row starts with the CDB usage map, with its bytes grouped by field. A set bit is one that the
handler evaluates, and a command with any other bit set is rejected. This rejects RARC, NACA, and
RDPROTECT and similar fields (there is no protection information). The group number (3F) is accepted
and ignored, because no per-group statistics are kept (GROUP_SUP=0).
"""

from collections.abc import Mapping
from functools import cache

from ..logical_unit import LogicalUnit
from ..reservations import Access, ServiceAction
from ..task import Result, Task
from . import (
    atomic,
    capacity,
    diagnostics,
    extended_copy,
    inquiry,
    log,
    mode,
    optical,
    primary,
    provisioning,
    read_write,
    report_luns,
    report_supported,
    reservations,
    token_copy,
    verify,
    write_same,
)
from . import cache as block_cache
from .row import (
    ANY_TIME,
    COPY_ONLY,
    EXACT_DATA_OUT,
    IN_PARTS,
    ODX_ONLY,
    THIN_ONLY,
    WHILE_LOST,
    WITHOUT_MEDIUM,
    CommandRow,
    DataOutLength,
)

_ALWAYS, _READS, _WRITES, _CONTROLS = Access.ALWAYS, Access.READS, Access.WRITES, Access.CONTROLS
_REPLACE_LOST = ServiceAction.REPLACE_LOST_RESERVATION
# SPC-4 rejects MODE SENSE while reservations are lost. A Windows node that starts then would assume
# that there is no write cache, and send neither flushes nor FUA until it restarts (DiskStartFdo).
# For the same reason, no reservation forbids reading the caching page.
_MODE_SENSE_FLAGS = WITHOUT_MEDIUM | WHILE_LOST


def _length_at(first: int, end: int) -> DataOutLength:
    """Return a function that reads PARAMETER LIST LENGTH from these bytes of the CDB."""
    return lambda _lu, cdb: int.from_bytes(cdb[first:end], "big")


def _report_supported_opcodes(lu: LogicalUnit, task: Task) -> Result:
    return report_supported.report_supported_opcodes(commands_of(lu), task)


# fmt: off
# All device types (SPC-5)
_SPC: tuple[CommandRow, ...] = (
    CommandRow("00 00 0000 00 00",               "TEST UNIT READY",
               primary.test_unit_ready, Access.UNLESS_RESERVED),
    CommandRow("03 01 0000 FF 00",               "REQUEST SENSE",
               primary.request_sense, _ALWAYS, ANY_TIME),
    CommandRow("12 01 FF FFFF 00",               "INQUIRY",
               inquiry.inquiry, _ALWAYS, ANY_TIME),
    CommandRow("15 11 0000 FF 00",               "MODE SELECT(6)",
               mode.mode_select_6, _CONTROLS, WITHOUT_MEDIUM, _length_at(4, 5)),
    CommandRow("16 00 0000 00 00",               "RESERVE(6)",
               reservations.reserve, Access.RESERVE, WITHOUT_MEDIUM),
    CommandRow("17 00 0000 00 00",               "RELEASE(6)",
               reservations.release, Access.RELEASE, WITHOUT_MEDIUM),
    CommandRow("1A 08 FF FF FF 00",              "MODE SENSE(6)",
               mode.mode_sense_6, _READS, _MODE_SENSE_FLAGS,
               never_conflicts=mode.reads_caching_page),
    CommandRow("1B 01 00 0F F7 00",              "START STOP UNIT",
               primary.start_stop_unit, _CONTROLS, WITHOUT_MEDIUM,
               never_conflicts=lambda cdb: (cdb[4] & 0xF1) == 0x01),  # START=1, POWER CONDITION=0
    CommandRow("1C 01 FF FFFF 00",               "RECEIVE DIAGNOSTIC RESULTS",
               diagnostics.receive_diagnostic_results, _READS, WITHOUT_MEDIUM),
    CommandRow("1D F7 00 FFFF 00",               "SEND DIAGNOSTIC",
               diagnostics.send_diagnostic, _CONTROLS, WITHOUT_MEDIUM, _length_at(3, 5)),
    CommandRow("1E 00 0000 03 00",               "PREVENT ALLOW MEDIUM REMOVAL",
               primary.prevent_allow, _CONTROLS, WITHOUT_MEDIUM,
               never_conflicts=lambda cdb: (cdb[4] & 0x03) == 0),  # PREVENT=0
    CommandRow("4D 00 FF FF 00 FFFF FFFF 00",    "LOG SENSE",
               log.log_sense, _ALWAYS, WITHOUT_MEDIUM | WHILE_LOST),
    CommandRow("55 11 0000000000 FFFF 00",       "MODE SELECT(10)",
               mode.mode_select_10, _CONTROLS, WITHOUT_MEDIUM, _length_at(7, 9)),
    CommandRow("56 00 0000000000 0000 00",       "RESERVE(10)",
               reservations.reserve, Access.RESERVE, WITHOUT_MEDIUM),
    CommandRow("57 00 0000000000 0000 00",       "RELEASE(10)",
               reservations.release, Access.RELEASE, WITHOUT_MEDIUM),
    CommandRow("5A 18 FF FF 000000 FFFF 00",     "MODE SENSE(10)",
               mode.mode_sense_10, _READS, _MODE_SENSE_FLAGS,
               never_conflicts=mode.reads_caching_page),
    CommandRow("5E 00 0000000000 FFFF 00",       "PERSISTENT RESERVE IN, READ KEYS",
               reservations.read_keys, Access.PERSISTENT, WITHOUT_MEDIUM),
    CommandRow("5E 01 0000000000 FFFF 00",       "PERSISTENT RESERVE IN, READ RESERVATION",
               reservations.read_reservation, Access.PERSISTENT, WITHOUT_MEDIUM),
    CommandRow("5E 02 0000000000 FFFF 00",       "PERSISTENT RESERVE IN, REPORT CAPABILITIES",
               reservations.report_capabilities, Access.PERSISTENT, WITHOUT_MEDIUM),
    CommandRow("5E 03 0000000000 FFFF 00",       "PERSISTENT RESERVE IN, READ FULL STATUS",
               reservations.read_full_status, Access.PERSISTENT, WITHOUT_MEDIUM),
    CommandRow("83 00 0000000000000000 FFFFFFFF 00 00", "EXTENDED COPY(LID1)",
               extended_copy.extended_copy, _CONTROLS, COPY_ONLY | IN_PARTS,
               extended_copy.parameter_list_length, timeout_s=300),
    CommandRow("84 00 FF 00000000000000 FFFFFFFF 00 00", "RECEIVE COPY STATUS(LID1)",
               extended_copy.receive_copy_status, _ALWAYS, COPY_ONLY | WITHOUT_MEDIUM),
    CommandRow("84 03 0000000000000000 FFFFFFFF 00 00", "RECEIVE COPY OPERATING PARAMETERS",
               extended_copy.receive_copy_operating_parameters, _ALWAYS,
               COPY_ONLY | WITHOUT_MEDIUM),
    CommandRow("A0 00 FF 000000 FFFFFFFF 00 00", "REPORT LUNS",
               report_luns.report_luns, _ALWAYS, ANY_TIME),
    CommandRow("A3 0C 87 FF FFFF FFFFFFFF 00 00", "REPORT SUPPORTED OPERATION CODES",
               _report_supported_opcodes, _ALWAYS, WITHOUT_MEDIUM),
    CommandRow("A3 0D 80 000000 FFFFFFFF 00 00", "REPORT SUPPORTED TASK MANAGEMENT FUNCTIONS",
               report_supported.report_supported_tmfs, _ALWAYS, WITHOUT_MEDIUM),
)

# All service actions of PERSISTENT RESERVE OUT share one handler. Those that do not use SCOPE and
# TYPE (byte 2) ignore these fields.
_PERSISTENT_RESERVE_OUT = tuple(
    CommandRow(f"5F {action:02X} FF 0000 FFFFFFFF 00",
               f"PERSISTENT RESERVE OUT, {action.name.replace('_', ' ')}",
               reservations.persistent_reserve_out, Access.PERSISTENT,
               WITHOUT_MEDIUM | (WHILE_LOST if action is _REPLACE_LOST else 0),
               reservations.parameter_list_length)
    for action in ServiceAction
)

# Direct access block devices (SBC-4)
_SBC: tuple[CommandRow, ...] = (
    CommandRow("08 1FFFFF FF 00",                       "READ(6)",
               read_write.read_6, _READS),
    CommandRow("28 18 FFFFFFFF 3F FFFF 00",             "READ(10)",
               read_write.read_10, _READS),
    CommandRow("A8 18 FFFFFFFF FFFFFFFF 3F 00",         "READ(12)",
               read_write.read_12, _READS),
    CommandRow("88 18 FFFFFFFFFFFFFFFF FFFFFFFF 3F 00", "READ(16)",
               read_write.read_16, _READS),
    CommandRow("0A 1FFFFF FF 00",                       "WRITE(6)",
               read_write.write_6, _WRITES, 0, read_write.write_length_6, read_write.cached_bytes),
    CommandRow("2A 18 FFFFFFFF 3F FFFF 00",             "WRITE(10)",
               read_write.write_10, _WRITES, 0, read_write.write_length, read_write.cached_bytes),
    CommandRow("AA 18 FFFFFFFF FFFFFFFF 3F 00",         "WRITE(12)",
               read_write.write_12, _WRITES, 0, read_write.write_length, read_write.cached_bytes),
    CommandRow("8A 18 FFFFFFFFFFFFFFFF FFFFFFFF 3F 00", "WRITE(16)",
               read_write.write_16, _WRITES, 0, read_write.write_length, read_write.cached_bytes),
    CommandRow("2E 12 FFFFFFFF 3F FFFF 00",             "WRITE AND VERIFY(10)",
               verify.write_and_verify, _WRITES, data_out=read_write.write_length, timeout_s=60),
    CommandRow("AE 12 FFFFFFFF FFFFFFFF 3F 00",         "WRITE AND VERIFY(12)",
               verify.write_and_verify, _WRITES, data_out=read_write.write_length, timeout_s=60),
    CommandRow("8E 12 FFFFFFFFFFFFFFFF FFFFFFFF 3F 00", "WRITE AND VERIFY(16)",
               verify.write_and_verify, _WRITES, data_out=read_write.write_length, timeout_s=60),
    CommandRow("2F 16 FFFFFFFF 3F FFFF 00",             "VERIFY(10)",
               verify.verify, _READS, IN_PARTS, data_out=verify.verify_length, timeout_s=300),
    CommandRow("AF 16 FFFFFFFF FFFFFFFF 3F 00",         "VERIFY(12)",
               verify.verify, _READS, IN_PARTS, data_out=verify.verify_length, timeout_s=300),
    CommandRow("8F 16 FFFFFFFFFFFFFFFF FFFFFFFF 3F 00", "VERIFY(16)",
               verify.verify, _READS, IN_PARTS, data_out=verify.verify_length, timeout_s=300),
    CommandRow("41 18 FFFFFFFF 3F FFFF 00",             "WRITE SAME(10)",
               write_same.write_same, _WRITES, EXACT_DATA_OUT | IN_PARTS,
               write_same.write_same_length, write_same.written_bytes, timeout_s=120,
               thin_bits=write_same.UNMAP, anchor_bits=write_same.ANCHOR),
    CommandRow("93 19 FFFFFFFFFFFFFFFF FFFFFFFF 3F 00", "WRITE SAME(16)",
               write_same.write_same, _WRITES, EXACT_DATA_OUT | IN_PARTS,
               write_same.write_same_length, write_same.written_bytes, timeout_s=120,
               thin_bits=write_same.UNMAP, anchor_bits=write_same.ANCHOR),
    CommandRow("42 01 00000000 3F FFFF 00",             "UNMAP",
               provisioning.unmap, _WRITES, THIN_ONLY | IN_PARTS, _length_at(7, 9),
               provisioning.unmapped_bytes, timeout_s=120, anchor_bits=provisioning.ANCHOR),
    CommandRow("89 18 FFFFFFFFFFFFFFFF 000000 FF 3F 00", "COMPARE AND WRITE",
               atomic.compare_and_write, _WRITES, EXACT_DATA_OUT,
               atomic.compare_and_write_length, read_write.cached_bytes),
    CommandRow("8B 18 FFFFFFFFFFFFFFFF FFFFFFFF 3F 00", "ORWRITE(16)",
               atomic.orwrite, _WRITES, IN_PARTS, read_write.write_length, read_write.cached_bytes),
    CommandRow("34 02 FFFFFFFF 3F FFFF 00",             "PRE-FETCH(10)",
               block_cache.prefetch, _READS),
    CommandRow("90 02 FFFFFFFFFFFFFFFF FFFFFFFF 3F 00", "PRE-FETCH(16)",
               block_cache.prefetch, _READS),
    CommandRow("35 02 FFFFFFFF 3F FFFF 00",             "SYNCHRONIZE CACHE(10)",
               block_cache.synchronize_cache, _CONTROLS, timeout_s=120),
    CommandRow("91 02 FFFFFFFFFFFFFFFF FFFFFFFF 3F 00", "SYNCHRONIZE CACHE(16)",
               block_cache.synchronize_cache, _CONTROLS, timeout_s=120),
    CommandRow("25 00 00000000 0000 00 00",             "READ CAPACITY(10)",
               capacity.read_capacity_10, _ALWAYS,
               ignored="00 00 00000000 0000 08 00"),  # iSCSIConsole sends an allocation length
    CommandRow("9E 10 0000000000000000 FFFFFFFF 00 00", "READ CAPACITY(16)",
               capacity.read_capacity_16, _ALWAYS),
    CommandRow("83 10 00000000 FFFFFFFF FFFFFFFF 3F 00", "POPULATE TOKEN",
               token_copy.populate_token, _READS, ODX_ONLY | IN_PARTS,
               extended_copy.parameter_list_length),
    CommandRow("83 11 00000000 FFFFFFFF FFFFFFFF 3F 00", "WRITE USING TOKEN",
               token_copy.write_using_token, _WRITES, ODX_ONLY | IN_PARTS,
               extended_copy.parameter_list_length),
    CommandRow("84 07 FFFFFFFF 00000000 FFFFFFFF 00 00", "RECEIVE ROD TOKEN INFORMATION",
               token_copy.receive_rod_token_information, _ALWAYS, ODX_ONLY | WITHOUT_MEDIUM),
    CommandRow("9E 12 FFFFFFFFFFFFFFFF FFFFFFFF 00 00", "GET LBA STATUS",
               provisioning.get_lba_status, _READS, IN_PARTS),
)

# The commands of DVD drives (MMC-6): the disk commands with these operation codes, and `_MMC`.
_SHARED_WITH_DRIVES = bytes.fromhex("00 03 12 1B 1E 25 28 35 88 9E A0 A3 A8")
_MMC: tuple[CommandRow, ...] = (
    CommandRow("1A 08 FF FF FF 00",              "MODE SENSE(6)",
               optical.mode_sense, _READS, WITHOUT_MEDIUM),
    CommandRow("5A 18 FF FF 000000 FFFF 00",     "MODE SENSE(10)",
               optical.mode_sense, _READS, WITHOUT_MEDIUM),
    CommandRow("43 02 0F 000000 FF FFFF C0",     "READ TOC/PMA/ATIP",
               optical.read_toc, _ALWAYS),
    CommandRow("46 03 FFFF 000000 FFFF 00",      "GET CONFIGURATION",
               optical.get_configuration, _ALWAYS, ANY_TIME),
    CommandRow("51 00 0000000000 FFFF 00",       "READ DISC INFORMATION",
               optical.read_disc_information, _ALWAYS),
    CommandRow("52 03 FFFFFFFF 00 FFFF 00",      "READ TRACK INFORMATION",
               optical.read_track_information, _ALWAYS),
)
# fmt: on

# In the order of REPORT SUPPORTED OPERATION CODES
COMMANDS: tuple[CommandRow, ...] = tuple(
    sorted(_SPC + _PERSISTENT_RESERVE_OUT + _SBC, key=lambda row: row.key)
)
_OF_DRIVES = {
    row.key: row
    for row in sorted(
        (*_MMC, *(row for row in COMMANDS if row.opcode in _SHARED_WITH_DRIVES)),
        key=lambda row: row.key,
    )
}
NAMES: Mapping[tuple[int, int], str] = {row.key: row.name for row in (*COMMANDS, *_MMC)}


def commands_of(lu: LogicalUnit) -> Mapping[tuple[int, int], CommandRow]:
    """Return the commands that a disk supports, by operation code and service action (or 0).

    The set depends on whether the disk can deallocate, anchor (SBC-4 clause 4.7) and copy blocks.
    """
    settings = lu.settings
    if settings.cdrom:
        return _OF_DRIVES
    return _commands(lu.thin, lu.anchors, settings.copy_offload, settings.odx)


@cache
def _commands(
    thin: bool, anchors: bool, copies: bool, odx: bool
) -> Mapping[tuple[int, int], CommandRow]:
    absent = (0 if thin else THIN_ONLY) | (0 if copies else COPY_ONLY) | (0 if odx else ODX_ONLY)
    return {
        row.key: row.without((0 if thin else row.thin_bits) | (0 if anchors else row.anchor_bits))
        for row in COMMANDS
        if not row.flags & absent
    }
