"""Describes any CDB in words, including those of commands that the server does not support."""

from collections.abc import Mapping
from struct import Struct

from ..reservations import ReservationType, ServiceAction
from .read_write import FUA, decode_extent
from .row import SERVICE_ACTION_MASK, SERVICE_ACTIONS
from .table import NAMES

Fields = dict[str, str | int | bool]

# Unsupported commands that initiators are known to try, by operation code and service action
_UNSUPPORTED: Mapping[tuple[int, int], str] = {
    (0x04, 0): "FORMAT UNIT",
    (0x07, 0): "REASSIGN BLOCKS",
    (0x23, 0): "READ FORMAT CAPACITIES",
    (0x37, 0): "READ DEFECT DATA(10)",
    (0x3B, 0): "WRITE BUFFER",
    (0x3C, 0): "READ BUFFER(10)",
    (0x48, 0): "SANITIZE",
    (0x4A, 0): "GET EVENT STATUS NOTIFICATION",
    (0x4C, 0): "LOG SELECT",
    (0x83, 0x01): "EXTENDED COPY(LID4)",
    (0x83, 0x1C): "COPY OPERATION ABORT",
    (0x85, 0): "ATA PASS-THROUGH(16)",
    (0x9C, 0): "WRITE ATOMIC(16)",
    (0x9E, 0x16): "GET STREAM STATUS",
    (0x9E, 0x17): "GET PHYSICAL ELEMENT STATUS",
    (0xA1, 0): "ATA PASS-THROUGH(12)",
    (0xA2, 0): "SECURITY PROTOCOL IN",
    (0xA3, 0x05): "REPORT IDENTIFYING INFORMATION",
    (0xA3, 0x0A): "REPORT TARGET PORT GROUPS",
    (0xA3, 0x0F): "REPORT TIMESTAMP",
    (0xA4, 0): "MAINTENANCE OUT",
    (0xB5, 0): "SECURITY PROTOCOL OUT",
    (0xB7, 0): "READ DEFECT DATA(12)",
}
_LENGTH_BY_GROUP = {0: 6, 1: 10, 2: 10, 4: 16, 5: 12}  # SPC-5 clause 4.2.5.1
_SHOWN_LENGTH_MAX = 32  # bytes to show if the CDB's group has no fixed length

_INQUIRY, _PERSISTENT_RESERVE_OUT, _COMPARE_AND_WRITE, _MAINTENANCE_IN = 0x12, 0x5F, 0x89, 0xA3
_REPORT_SUPPORTED_OPCODES = _MAINTENANCE_IN, 0x0C
_WITH_FUA = frozenset(bytes.fromhex("28 A8 88 2A AA 8A 89 8B"))
_WITH_EXTENT = _WITH_FUA | frozenset(bytes.fromhex("08 0A 2E AE 8E 2F AF 8F 41 93 34 90 35 91"))
_WITH_PAGE = frozenset({0x1A, 0x5A, 0x4D})  # MODE SENSE and LOG SENSE
_PAGE_MASK = 0x3F
_EVPD = 0x01

_RESERVATION_KEYS = Struct(">QQ")
_WITH_TYPE = frozenset(
    {
        ServiceAction.RESERVE,
        ServiceAction.RELEASE,
        ServiceAction.PREEMPT,
        ServiceAction.PREEMPT_AND_ABORT,
        ServiceAction.REPLACE_LOST_RESERVATION,
    }
)
_REGISTERING = frozenset({ServiceAction.REGISTER, ServiceAction.REGISTER_AND_IGNORE_EXISTING_KEY})
_REGISTRATION_FLAGS_AT = 20
_REGISTRATION_FLAGS = {"aptpl": 0x01, "all_tg_pt": 0x04, "spec_i_pt": 0x08}
_TYPE_NAMES = {kind.value: kind.name.lower() for kind in ReservationType}


def _key_of(cdb: bytes) -> tuple[int, int]:
    opcode = cdb[0]
    return opcode, cdb[1] & SERVICE_ACTION_MASK if opcode in SERVICE_ACTIONS else 0


def name_of(cdb: bytes) -> str:
    """Return the name of a command, or its operation code if it has no known name."""
    key = opcode, service_action = _key_of(cdb)
    if name := NAMES.get(key) or _UNSUPPORTED.get(key):
        return name
    if opcode in SERVICE_ACTIONS:
        return f"OPCODE {opcode:02X}h/{service_action:02X}h"
    return f"OPCODE {opcode:02X}h"


def without_padding(cdb: bytes) -> bytes:
    """Return a CDB without the padding that it has in a PDU."""
    return cdb[: _LENGTH_BY_GROUP.get(cdb[0] >> 5, _SHOWN_LENGTH_MAX)]


def variant_of(cdb: bytes) -> tuple[tuple[int, int], bytes]:
    """Return a CDB's operation code and service action, and its bytes that select a page or report.

    Commands that differ only in their block address or length have the same result.
    """
    key = opcode, _ = _key_of(cdb)
    if opcode == _INQUIRY:
        return key, cdb[1:3]
    if opcode in _WITH_PAGE:
        return key, cdb[2:4]
    if key == _REPORT_SUPPORTED_OPCODES:
        return key, cdb[2:6]
    return key, b""


def fields_of(cdb: bytes, parameters: bytes) -> Fields:
    """Return the main fields of a CDB that is padded to 16 bytes.

    `parameters` is the parameter list, which is used only for PERSISTENT RESERVE OUT.
    """
    key = opcode, service_action = _key_of(cdb)
    if opcode in _WITH_EXTENT:
        return _extent_fields(cdb)
    if opcode == _PERSISTENT_RESERVE_OUT:
        return _reservation_fields(service_action, cdb, parameters)
    if opcode == _INQUIRY and cdb[1] & _EVPD:
        return {"page": f"{cdb[2]:#04x}"}
    if opcode in _WITH_PAGE:
        fields: Fields = {"page": f"{cdb[2] & _PAGE_MASK:#04x}"}
        if cdb[3]:
            fields["subpage"] = f"{cdb[3]:#04x}"
        return fields
    if key == _REPORT_SUPPORTED_OPCODES and cdb[3]:
        return {"opcode": f"{cdb[3]:#04x}"}
    return {}


def _extent_fields(cdb: bytes) -> Fields:
    lba, blocks = decode_extent(cdb)
    if cdb[0] == _COMPARE_AND_WRITE:
        blocks = cdb[13]
    fields: Fields = {"lba": lba, "blocks": blocks}
    if cdb[0] in _WITH_FUA and cdb[1] & FUA:
        fields["fua"] = True
    return fields


def _reservation_fields(service_action: int, cdb: bytes, parameters: bytes) -> Fields:
    """Return the keys, flags and type of a PERSISTENT RESERVE OUT (SPC-5 clause 6.17)."""
    fields: Fields = {}
    if len(parameters) > _REGISTRATION_FLAGS_AT:
        key, service_action_key = _RESERVATION_KEYS.unpack_from(parameters)
        fields["key"] = f"{key:#x}"
        fields["service_action_key"] = f"{service_action_key:#x}"
        for name, bit in _REGISTRATION_FLAGS.items():
            if service_action in _REGISTERING and parameters[_REGISTRATION_FLAGS_AT] & bit:
                fields[name] = True
    if service_action in _WITH_TYPE:
        fields["type"] = _TYPE_NAMES.get(cdb[2], f"{cdb[2]:#04x}")
    return fields
