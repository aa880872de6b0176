"""The layout of each PDU, compared with the figures of RFC 7143 section 11."""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pyiscsi_target.iscsi.constants import BHS_LENGTH, Opcode, Stage
from pyiscsi_target.iscsi.pdu import (
    BY_OPCODE,
    AsyncMessage,
    DataIn,
    DataOut,
    LoginRequest,
    LoginResponse,
    LogoutRequest,
    LogoutResponse,
    NopIn,
    NopOut,
    Pdu,
    ReadyToTransfer,
    Reject,
    ScsiCommand,
    ScsiResponse,
    SnackRequest,
    TaskManagementRequest,
    TaskManagementResult,
    TextRequest,
    TextResponse,
    data_segment_length,
    decode,
    opcode_of,
    stage_flags,
)
from tests.support.protocol.pdus import any_pdu

# Each field and its bytes. All others are reserved.
ALL = "opcode 0, flags 1, lengths 4-7, itt 16-19"
REQUEST = f"{ALL}, cmd_sn 24-27, exp_stat_sn 28-31"
REPLY = f"{ALL}, stat_sn 24-27, exp_cmd_sn 28-31, max_cmd_sn 32-35"
TAGS = "lun 8-15, ttt 20-23"
LAYOUTS: dict[type[Pdu], str] = {
    NopOut: f"{REQUEST}, {TAGS}",
    NopIn: f"{REPLY}, {TAGS}",
    ScsiCommand: f"{REQUEST}, lun 8-15, expected_data_transfer_length 20-23, cdb 32-47",
    ScsiResponse: f"{REPLY}, response 2, status 3, snack_tag 20-23, exp_data_sn 36-39,"
    "bidirectional_read_residual 40-43, residual 44-47",
    TaskManagementRequest: f"{REQUEST}, lun 8-15, referenced_task_tag 20-23, ref_cmd_sn 32-35,"
    "exp_data_sn 36-39",
    TaskManagementResult: f"{REPLY}, response 2",
    DataOut: f"{ALL}, {TAGS}, exp_stat_sn 28-31, data_sn 36-39, buffer_offset 40-43",
    DataIn: f"{REPLY}, {TAGS}, status 3, data_sn 36-39, buffer_offset 40-43, residual 44-47",
    ReadyToTransfer: f"{REPLY}, {TAGS}, r2t_sn 36-39, buffer_offset 40-43, desired_length 44-47",
    AsyncMessage: f"{REPLY}, lun 8-15, event 36, vendor_code 37, parameter1 38-39,"
    "parameter2 40-41, parameter3 42-43",
    TextRequest: f"{REQUEST}, {TAGS}",
    TextResponse: f"{REPLY}, {TAGS}",
    LoginRequest: f"{REQUEST}, version_max 2, version_min 3, isid 8-13, tsih 14-15, cid 20-21",
    LoginResponse: f"{REPLY}, version_max 2, version_active 3, isid 8-13, tsih 14-15,status 36-37",
    LogoutRequest: f"{REQUEST}, cid 20-21",
    LogoutResponse: f"{REPLY}, response 2, time2wait_s 40-41, time2retain_s 42-43",
    SnackRequest: f"{ALL}, {TAGS}, exp_stat_sn 28-31, beg_run 40-43, run_length 44-47",
    Reject: f"{REPLY}, reason 2, data_sn 36-39",
}


@pytest.mark.parametrize("cls", LAYOUTS)
def test_fields_have_the_specified_offsets_and_the_rest_is_reserved(cls):
    """Reserved bytes are ignored, and sent as zero."""
    received, sent = bytes(range(1, BHS_LENGTH + 1)), bytearray(BHS_LENGTH)
    pdu = cls.unpack(received)
    for name, first, last in re.findall(r"(\w+) (\d+)(?:-(\d+))?", LAYOUTS[cls]):
        field = slice(int(first), int(last or first) + 1)
        value = getattr(pdu, name)
        assert value == (
            received[field] if type(value) is bytes else int.from_bytes(received[field])
        )
        sent[field] = received[field]
    assert pdu.pack().hex(" ", 4) == sent.hex(" ", 4)


def test_every_class_has_a_layout_above():
    assert set(LAYOUTS) == set(BY_OPCODE.values())
    assert {int(opcode) for opcode in Opcode} == set(BY_OPCODE)


@given(any_pdu(), st.binary(max_size=60))
def test_pdu_round_trips(pdu, before):
    assert decode(pdu.pack()) == pdu
    assert decode(memoryview(bytearray(before + pdu.pack())), len(before)) == pdu
    assert opcode_of(pdu.pack()) == pdu.OPCODE, "the immediate bit does not belong to it"


def test_undefined_opcode_cannot_be_decoded():
    for opcode in set(range(64)) - set(BY_OPCODE):
        with pytest.raises(KeyError):
            decode(bytes([opcode]) + bytes(47))


def test_the_data_segment_length_is_24_bits():
    assert data_segment_length(0xFF_FFFFFF) == 0xFFFFFF
    assert data_segment_length(0xFF_000000) == 0


def test_stages_share_one_byte():
    assert stage_flags(Stage.SECURITY, Stage.FULL_FEATURE) == 0b0011
    assert stage_flags(Stage.OPERATIONAL, Stage.FULL_FEATURE) == 0b0111
