"""Vital product data pages (SPC-5 clause 7.7 and SBC-4).

`PAGES` has a function for each page, which returns its content for a logical unit and a nexus.
"""

import struct
from collections.abc import Callable, Mapping

from construct import (
    BitsInteger,
    BitStruct,
    Byte,
    Const,
    Flag,
    GreedyBytes,
    Int8ub,
    Int16ub,
    Int32ub,
    Int64ub,
    Nibble,
    Padding,
    Prefixed,
    Struct,
)

from .. import limits
from ..disk_limits import blocks_per_transfer, unmap_granularity
from ..logical_unit import LogicalUnit
from ..task import Nexus

PROTOCOL_ISCSI = 0x5  # SPC-5, PROTOCOL IDENTIFIER values

# SPC-5 clause 7.7.6, designation descriptor
CODE_SET_BINARY = 1
CODE_SET_ASCII = 2
CODE_SET_UTF8 = 3
ASSOCIATION_LOGICAL_UNIT = 0
ASSOCIATION_TARGET_PORT = 1
ASSOCIATION_TARGET_DEVICE = 2
DESIGNATOR_T10_VENDOR_ID = 1
DESIGNATOR_EUI64 = 2
DESIGNATOR_NAA = 3
DESIGNATOR_RELATIVE_TARGET_PORT = 4
DESIGNATOR_TARGET_PORT_GROUP = 5
DESIGNATOR_SCSI_NAME_STRING = 8

TARGET_PORT_GROUP = 1  # all ports are in one group, because there are no ALUA access states

THIRD_PARTY_COPY = 0x8F
COPY_DESCRIPTOR_TYPES = bytes((0x02, 0x0A, 0xE4))  # the descriptors that EXTENDED COPY supports

MEDIUM_NON_ROTATING = 1
PROVISIONING_FULL = 0
PROVISIONING_THIN = 2

PAGE = Struct("peripheral" / Byte, "page_code" / Byte, "content" / Prefixed(Int16ub, GreedyBytes))

# SPC-5 clause 7.7.6, designation descriptor
DESIGNATION_DESCRIPTOR = Struct(
    "kind"
    / BitStruct(
        "protocol_identifier" / Nibble,
        "code_set" / Nibble,
        "piv" / Flag,
        Padding(1),
        "association" / BitsInteger(2),
        "designator_type" / Nibble,
    ),
    Padding(1),
    "designator" / Prefixed(Byte, GreedyBytes),
)

# SPC-5, Extended INQUIRY Data VPD page
EXTENDED_INQUIRY = Struct(
    "protection" / Byte,
    "queueing"
    / BitStruct(
        Padding(2),
        "uask_sup" / Flag,
        "group_sup" / Flag,
        "prior_sup" / Flag,
        "headsup" / Flag,
        "ordsup" / Flag,
        "simpsup" / Flag,
    ),
    "cache"
    / BitStruct(Padding(4), "wu_sup" / Flag, "crd_sup" / Flag, "nv_sup" / Flag, "v_sup" / Flag),
    Padding(60 - 3),
)

# SBC-4, Block Limits VPD page; lengths are in logical blocks
BLOCK_LIMITS = Struct(
    "flags" / BitStruct(Padding(7), "wsnz" / Flag),
    "maximum_compare_and_write_length" / Int8ub,
    "optimal_transfer_length_granularity" / Int16ub,
    "maximum_transfer_length" / Int32ub,
    "optimal_transfer_length" / Int32ub,
    "maximum_prefetch_length" / Const(0, Int32ub),
    "maximum_unmap_lba_count" / Int32ub,
    "maximum_unmap_block_descriptor_count" / Int32ub,
    "optimal_unmap_granularity" / Int32ub,
    "unmap_alignment" / BitStruct("ugavalid" / Flag, "granularity_alignment" / BitsInteger(31)),
    "maximum_write_same_length" / Int64ub,
    Padding(5 * 4),  # WRITE ATOMIC limits; the command is not supported
)

# SBC-4, Block Device Characteristics VPD page; Windows accepts only a page length of 3Ch
BLOCK_DEVICE_CHARACTERISTICS = Struct("medium_rotation_rate" / Int16ub, Padding(0x3C - 2))

# SBC-4, Logical Block Provisioning VPD page
LOGICAL_BLOCK_PROVISIONING = Struct(
    "threshold_exponent" / Int8ub,
    "flags"
    / BitStruct(
        "lbpu" / Flag,
        "lbpws" / Flag,
        "lbpws10" / Flag,
        "lbprz" / BitsInteger(3),
        "anc_sup" / Flag,
        "dp" / Flag,
    ),
    "type" / BitStruct("minimum_percentage" / BitsInteger(5), "provisioning_type" / BitsInteger(3)),
    "threshold_percentage" / Int8ub,
)


def _designation(
    association: int,
    designator_type: int,
    code_set: int,
    designator: bytes,
    *,
    protocol_identifier: int | None = None,
) -> bytes:
    kind = {
        "protocol_identifier": protocol_identifier or 0,
        "code_set": code_set,
        "piv": protocol_identifier is not None,
        "association": association,
        "designator_type": designator_type,
    }
    built: bytes = DESIGNATION_DESCRIPTOR.build({"kind": kind, "designator": designator})
    return built


def scsi_name_string(name: str) -> bytes:
    """UTF-8, null-terminated, padded with nulls to a multiple of four (SPC-5, SCSI name string)."""
    encoded = name.encode() + b"\0"
    return encoded + bytes(-len(encoded) % 4)


def logical_unit_designations(lu: LogicalUnit) -> bytes:
    """The logical unit's designators, which are the same on every path and never change."""
    unit, identity = ASSOCIATION_LOGICAL_UNIT, lu.identity
    t10 = identity.vendor_field + identity.product_field + identity.serial_field
    name = scsi_name_string(identity.logical_unit_name) if identity.naa else b""
    designators = (
        (DESIGNATOR_NAA, CODE_SET_BINARY, identity.naa),
        (DESIGNATOR_EUI64, CODE_SET_BINARY, identity.eui64),
        (DESIGNATOR_T10_VENDOR_ID, CODE_SET_ASCII, (identity.t10_id or "").encode() or t10),
        (DESIGNATOR_SCSI_NAME_STRING, CODE_SET_UTF8, name),
    )
    return b"".join(
        _designation(unit, kind, code_set, value) for kind, code_set, value in designators if value
    )


def target_designations(nexus: Nexus) -> bytes:
    """The designators of the nexus's target port and target device.

    The name of an iSCSI target port is the target name, `,t,0x` and the portal group tag (RFC 7143
    section 4.4.2).
    """
    port_name = scsi_name_string(nexus.target_port_name)
    device_name = scsi_name_string(nexus.target_port_name.partition(",")[0])
    port = (
        (DESIGNATOR_RELATIVE_TARGET_PORT, CODE_SET_BINARY, nexus.relative_target_port),
        (DESIGNATOR_TARGET_PORT_GROUP, CODE_SET_BINARY, TARGET_PORT_GROUP),
    )
    names = (
        (ASSOCIATION_TARGET_PORT, port_name),
        (ASSOCIATION_TARGET_DEVICE, device_name),
    )
    numbered = [
        _designation(
            ASSOCIATION_TARGET_PORT,
            designator_type,
            code_set,
            number.to_bytes(4, "big"),
            protocol_identifier=PROTOCOL_ISCSI,
        )
        for designator_type, code_set, number in port
    ]
    named = [
        _designation(
            association,
            DESIGNATOR_SCSI_NAME_STRING,
            CODE_SET_UTF8,
            name,
            protocol_identifier=PROTOCOL_ISCSI,
        )
        for association, name in names
    ]
    return b"".join(numbered + named)


def _supported_pages(lu: LogicalUnit, nexus: Nexus) -> bytes:
    """Supported VPD Pages (SPC-5): ascending, beginning with page 00h."""
    return bytes(sorted(pages_of(lu)))


def _unit_serial_number(lu: LogicalUnit, nexus: Nexus) -> bytes:
    """Unit Serial Number (SPC-5)."""
    return lu.identity.serial_field


def _device_identification(lu: LogicalUnit, nexus: Nexus) -> bytes:
    """Device Identification (SPC-5 clause 7.7.6)."""
    return logical_unit_designations(lu) + target_designations(nexus)


def _extended_inquiry(lu: LogicalUnit, nexus: Nexus) -> bytes:
    """Extended INQUIRY Data (SPC-5): the task attributes except ACA, and the cache."""
    queueing = {
        "uask_sup": False,
        "group_sup": False,
        "prior_sup": False,
        "headsup": True,
        "ordsup": True,
        "simpsup": True,
    }
    cache = {
        "wu_sup": False,
        "crd_sup": False,
        "nv_sup": False,
        "v_sup": lu.settings.write_cache,
    }
    content: bytes = EXTENDED_INQUIRY.build({"protection": 0, "queueing": queueing, "cache": cache})
    return content


def _unmap_limits(lu: LogicalUnit) -> dict[str, object]:
    """The UNMAP fields of page B0h. They are zero if the disk does not support UNMAP."""
    return {
        "maximum_unmap_lba_count": lu.thin and limits.MAXIMUM_UNMAP_LBA_COUNT,
        "maximum_unmap_block_descriptor_count": (
            lu.thin and limits.MAXIMUM_UNMAP_BLOCK_DESCRIPTOR_COUNT
        ),
        "optimal_unmap_granularity": unmap_granularity(lu),
        "unmap_alignment": {"ugavalid": lu.thin, "granularity_alignment": 0},
    }


def _block_limits(lu: LogicalUnit, nexus: Nexus) -> bytes:
    """Block Limits (SBC-4)."""
    block_size = lu.block_size
    content: bytes = BLOCK_LIMITS.build(
        {
            "flags": {"wsnz": False},  # WRITE SAME of zero blocks writes to the end of the medium
            "maximum_compare_and_write_length": limits.MAXIMUM_COMPARE_AND_WRITE_LENGTH,
            "optimal_transfer_length_granularity": blocks_per_transfer(lu),
            "maximum_transfer_length": limits.MAXIMUM_TRANSFER_LENGTH_BYTES // block_size,
            "optimal_transfer_length": limits.OPTIMAL_TRANSFER_LENGTH_BYTES // block_size,
            **_unmap_limits(lu),
            "maximum_write_same_length": limits.MAXIMUM_WRITE_SAME_LENGTH_BYTES // block_size,
        }
    )
    return content


def _block_device_characteristics(lu: LogicalUnit, nexus: Nexus) -> bytes:
    """Block Device Characteristics (SBC-4)."""
    content: bytes = BLOCK_DEVICE_CHARACTERISTICS.build(
        {"medium_rotation_rate": MEDIUM_NON_ROTATING}
    )
    return content


def _logical_block_provisioning(lu: LogicalUnit, nexus: Nexus) -> bytes:
    """Logical Block Provisioning (SBC-4): UNMAP and WRITE SAME can deallocate or anchor blocks."""
    thin = lu.thin
    flags = {
        "lbpu": thin,
        "lbpws": thin,
        "lbpws10": thin,
        "lbprz": int(thin),
        "anc_sup": lu.anchors,
        "dp": False,
    }
    set_blocks = limits.THRESHOLD_SET_BYTES // lu.block_size
    content: bytes = LOGICAL_BLOCK_PROVISIONING.build(
        {
            "threshold_exponent": set_blocks.bit_length() - 1 if thin else 0,
            "flags": flags,
            "type": {
                "minimum_percentage": 0,
                "provisioning_type": PROVISIONING_THIN if thin else PROVISIONING_FULL,
            },
            "threshold_percentage": 0,
        }
    )
    return content


# The ODX limits. They specify no maximum or optimal token size, so Windows writes 64 MiB per
# command.
_ROD_LIMITS = struct.pack(
    ">6xHII16x",
    limits.MAXIMUM_TOKEN_RANGE_COUNT,
    limits.MAXIMUM_TOKEN_TIMEOUT_S,
    limits.DEFAULT_TOKEN_TIMEOUT_S,
)


def _third_party_copy(lu: LogicalUnit, nexus: Nexus) -> bytes:
    """Third-Party Copy (SPC-4): the supported commands and descriptors, and their limits.

    Windows uses ODX if the page starts with descriptor 0000h, Block Device ROD Limits.
    """
    copies, segment_length = limits.CONCURRENT_COPIES, limits.MAXIMUM_SEGMENT_LENGTH_BYTES
    granularity, odx = lu.block_size.bit_length() - 1, lu.settings.odx
    # The length, then each operation code with its number of service actions and those actions
    commands = "0A  83 03 00 10 11  84 03 00 03 07  00" if odx else "07  83 01 00  84 02 00 03"
    descriptors = (
        *([(0x0000, _ROD_LIMITS)] if odx else []),
        (0x0001, bytes.fromhex(commands)),
        (
            0x0004,
            struct.pack(
                ">4xHHI16x",
                limits.MAXIMUM_CSCD_COUNT,
                limits.MAXIMUM_SEGMENT_COUNT,
                limits.MAXIMUM_COPY_LIST_LENGTH_BYTES,
            ),
        ),
        (0x0008, bytes((len(COPY_DESCRIPTOR_TYPES),)) + COPY_DESCRIPTOR_TYPES),
        (0x8001, struct.pack(">IIIB19x", copies, copies, segment_length, granularity)),
    )
    return b"".join(struct.pack(">HH", kind, len(data)) + data for kind, data in descriptors)


PAGES: Mapping[int, Callable[[LogicalUnit, Nexus], bytes]] = {
    0x00: _supported_pages,
    0x80: _unit_serial_number,
    0x83: _device_identification,
    0x86: _extended_inquiry,
    THIRD_PARTY_COPY: _third_party_copy,
    0xB0: _block_limits,
    0xB1: _block_device_characteristics,
    0xB2: _logical_block_provisioning,
}


def pages_of(lu: LogicalUnit) -> Mapping[int, Callable[[LogicalUnit, Nexus], bytes]]:
    """Return the pages that a disk supports."""
    if lu.settings.cdrom:
        return {code: PAGES[code] for code in (0x00, 0x80, 0x83)}
    if lu.settings.copy_offload:
        return PAGES
    return {code: page for code, page in PAGES.items() if code != THIRD_PARTY_COPY}


def encode_page(peripheral: int, page_code: int, content: bytes) -> bytes:
    """Encode a page with its header."""
    page: bytes = PAGE.build({"peripheral": peripheral, "page_code": page_code, "content": content})
    return page
