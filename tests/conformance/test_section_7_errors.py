"""RFC 7143 section 7 at error recovery level 0: digests, format and protocol errors, Reject."""

import pytest

from pyiscsi_target.iscsi.constants import IMMEDIATE, Opcode, RejectReason
from pyiscsi_target.iscsi.pdu import (
    DataOut,
    LoginRequest,
    NopIn,
    NopOut,
    Reject,
    ScsiCommand,
    ScsiResponse,
    TextRequest,
)
from pyiscsi_target.iscsi.target.events import ConnectionFailed
from tests.support.protocol.engine import EnginePeer, Target, write_10
from tests.support.protocol.pdus import frame

BOTH_DIGESTS = ("HeaderDigest", "CRC32C"), ("DataDigest", "CRC32C")
PING = Opcode.NOP_OUT | IMMEDIATE
WRITE_CDB = write_10(0, 2).ljust(16, b"\0")


def logged_in(*keys):
    peer = EnginePeer()
    peer.log_in(*keys)
    return peer


def damaged(peer, pdu, data, offset):
    """Return a framed PDU with one corrupted byte."""
    stream = bytearray(frame(pdu, data, b"", **peer.digests))
    stream[offset] ^= 1
    return bytes(stream)


def rejection(peer, responses):
    pdu, data = responses[0]
    assert isinstance(pdu, Reject)
    assert pdu.itt == 0xFFFFFFFF
    assert len(data) == 48
    return pdu, data


class TestDigests:
    def test_11_2_3_digests_cover_padding_and_begin_after_login(self):
        """RFC 7143 11.2.3: Digests are CRC32C, include the padding, and start with the first PDU
        after the login.
        """
        peer = logged_in(*BOTH_DIGESTS)
        ((pdu, data),) = peer.request(NopOut(PING, itt=1), b"odd")
        assert isinstance(pdu, NopIn)
        assert data == b"odd"

    @pytest.mark.parametrize("offset", [1, 20, 47, 48])
    def test_7_8_header_digest_error_closes_the_connection(self, offset):
        """RFC 7143 7.8: A header digest error closes the connection."""
        peer = logged_in(*BOTH_DIGESTS)
        stream = damaged(peer, NopOut(PING, itt=1, cmd_sn=1), b"", offset)
        assert peer.send_bytes(stream) == []
        assert peer.closed
        assert isinstance(peer.target.events[-1], ConnectionFailed)

    @pytest.mark.parametrize("data", [b"data", b"odd"])
    def test_7_8_a_data_digest_error_is_rejected_and_the_pdu_dropped(self, data):
        """RFC 7143 7.8: A PDU with a data digest error is rejected and discarded.

        RFC 7143 11.17: A Reject contains the complete header of the rejected PDU.
        """
        peer = logged_in(*BOTH_DIGESTS)
        pdu = NopOut(PING, itt=1, cmd_sn=1)
        responses = peer.send_bytes(damaged(peer, pdu, data, 48 + 4))
        reject, header = rejection(peer, responses)
        assert len(responses) == 1
        assert reject.reason == RejectReason.DATA_DIGEST_ERROR
        assert header == pdu.pack()
        assert not peer.closed

    def test_7_8_data_digest_error_fails_the_task_after_its_last_data_out(self):
        """RFC 7143 7.8: A write with a data digest error ends with CHECK CONDITION "protocol
        service CRC error", after its remaining data has arrived.
        """
        peer = logged_in(*BOTH_DIGESTS)
        ((r2t, _),) = peer.request(ScsiCommand(0x01, 0xA1, 0, 0, 1, 1024, cdb=WRITE_CDB))
        first = DataOut(flags=0, itt=1, ttt=r2t.ttt)
        responses = peer.send_bytes(damaged(peer, first, bytes(512), 60))
        reject, _ = rejection(peer, responses)
        assert reject.reason == RejectReason.DATA_DIGEST_ERROR
        assert len(responses) == 1, "the rest of the sequence is still on its way"
        second = DataOut(flags=0x80, itt=1, ttt=r2t.ttt, data_sn=1, buffer_offset=512)
        ((response, sense),) = peer.send(second, bytes(512))
        assert isinstance(response, ScsiResponse)
        assert response.status == 2
        assert (sense[2 + 2], sense[2 + 12], sense[2 + 13]) == (0x0B, 0x47, 0x05)
        assert not any(peer.target.disk.content[:1024])


class TestFormatErrors:
    def test_7_7_oversized_segment_closes_the_connection(self):
        """RFC 7143 7.7: A format error closes the connection."""
        peer = logged_in()
        pdu = NopOut(PING, lengths=262145, itt=1)
        assert peer.send_bytes(pdu.pack()) == []
        assert peer.closed

    def test_7_7_login_segment_above_8192_closes_the_connection(self):
        peer = EnginePeer()
        assert peer.send_bytes(LoginRequest(lengths=8193).pack()) == []
        assert peer.closed

    def test_11_2_2_ahs_that_overruns_its_header_closes_the_connection(self):
        peer = logged_in()
        pdu = ScsiCommand(0x01, 0x81, itt=1, cmd_sn=1)
        peer.send(pdu, ahs=b"\x00\x40\x01\x00")
        assert peer.closed


class TestReject:
    @pytest.mark.parametrize("opcode", [0x07, 0x1C, 0x20, 0x21, 0x25, 0x31, 0x3F])
    def test_11_17_1_non_initiator_opcodes_are_rejected(self, opcode):
        """RFC 7143 11.2.1.2: Opcodes that an initiator must not send are rejected."""
        peer = logged_in()
        pdu = NopOut(opcode, itt=1)
        reject, header = rejection(peer, peer.send(pdu))
        assert reject.reason in (RejectReason.COMMAND_NOT_SUPPORTED, RejectReason.PROTOCOL_ERROR)
        assert header == pdu.pack()

    def test_11_17_1_task_tag_in_use_is_rejected(self):
        """RFC 7143 11.17.1: A command with a task tag that is in use is rejected with "task in
        progress".
        """
        target = Target()
        peer = EnginePeer(target)
        peer.log_in()
        peer.request(ScsiCommand(0x01, 0xA1, 0, 0, 1, 1024, cdb=WRITE_CDB))
        responses = peer.request(ScsiCommand(0x01, 0x81, itt=1))
        reject, _ = rejection(peer, responses)
        assert reject.reason == RejectReason.TASK_IN_PROGRESS

    def test_7_3_rejected_request_does_not_consume_its_cmd_sn(self):
        """RFC 7143 7.3: The CmdSN of a rejected non-immediate request counts as not received."""
        peer = logged_in()
        reject, _ = rejection(peer, peer.request(TextRequest(itt=1, ttt=0x1234)))
        assert reject.reason == RejectReason.INVALID_PDU_FIELD
        assert reject.exp_cmd_sn == 1, "the initiator plugs the gap"
        ((response, _),) = peer.send(ScsiCommand(0x01, 0x81, itt=2, cmd_sn=1))
        assert response.exp_cmd_sn == 2

    def test_7_13_a_login_request_in_full_feature_phase_changes_nothing(self):
        """RFC 7143 7.13: A request that violates the protocol is rejected or closes the connection,
        and changes nothing else.
        """
        peer = logged_in()
        responses = peer.send(LoginRequest())
        assert [type(pdu) for pdu, _ in responses] == [Reject]


class TestSequenceErrors:
    def r2t(self, peer):
        ((r2t, _),) = peer.request(ScsiCommand(0x01, 0xA1, 0, 0, 1, 1024, cdb=WRITE_CDB))
        return int(r2t.ttt)

    @pytest.mark.parametrize(
        "change",
        [
            {"buffer_offset": 512},
            {"ttt_offset": 1},
            {"length": 1028},
            {"flags": 0x80},
            {"flags": 0, "length": 1024},
        ],
    )
    def test_7_9_data_out_that_breaks_its_sequence_closes_the_session(self, change):
        """RFC 7143 7.9: An unexpected Data-Out PDU closes the session (error recovery level 0)."""
        peer = logged_in()
        fields = dict(change)
        ttt = self.r2t(peer) + fields.pop("ttt_offset", 0)
        length = fields.pop("length", 512)
        pdu = DataOut(**{"flags": 0, "itt": 1, "ttt": ttt, **fields})
        peer.send(pdu, b"\x55" * length)
        assert peer.closed
        assert isinstance(peer.target.events[-1], ConnectionFailed)
        assert not any(peer.target.disk.content[:1024])

    def test_7_9_data_sn_gap_fails_the_task_after_its_last_data_out(self):
        """RFC 7143 7.9: A gap in DataSN indicates a lost PDU, and terminates the task."""
        peer = logged_in()
        ttt = self.r2t(peer)
        assert peer.send(DataOut(flags=0, itt=1, ttt=ttt, data_sn=1), bytes(512)) == []
        last = DataOut(flags=0x80, itt=1, ttt=ttt, data_sn=2, buffer_offset=512)
        ((response, sense),) = peer.send(last, bytes(512))
        assert isinstance(response, ScsiResponse)
        assert response.status == 2
        assert (sense[2 + 2], sense[2 + 12], sense[2 + 13]) == (0x0B, 0x47, 0x05)
        assert not peer.closed


class TestEarlyStatus:
    """Section 11.4.2: no status is sent while data is outstanding."""

    def test_11_4_2_rejected_write_waits_for_its_unsolicited_data(self):
        """RFC 7143 11.4.2: The status of a write is deferred while the initiator is still sending
        its data.
        """
        peer = logged_in(("InitialR2T", "No"))
        cdb = b"\xff" * 16
        assert peer.request(ScsiCommand(0x01, 0x21, 0, 0, 1, 1024, cdb=cdb)) == []
        assert peer.send(DataOut(flags=0, itt=1), bytes(512)) == []
        last = DataOut(flags=0x80, itt=1, data_sn=1, buffer_offset=512)
        ((response, _),) = peer.send(last, bytes(512))
        assert isinstance(response, ScsiResponse)
        assert response.status == 2

    def test_11_4_2_tag_stays_in_use_while_the_status_is_deferred(self):
        peer = logged_in(("InitialR2T", "No"))
        assert peer.request(ScsiCommand(0x01, 0x21, 0, 0, 1, 1024, cdb=b"\xff" * 16)) == []
        reject, _ = rejection(peer, peer.request(ScsiCommand(0x01, 0x81, itt=1)))
        assert reject.reason == RejectReason.TASK_IN_PROGRESS

    def test_11_4_2_write_with_excess_data_completes_after_all_of_it_arrives(self):
        peer = logged_in(("InitialR2T", "No"))
        cdb = write_10(0, 1).ljust(16, b"\0")
        assert peer.request(ScsiCommand(0x01, 0x21, 0, 0, 1, 1024, cdb=cdb)) == []
        ((response, _),) = peer.send(DataOut(flags=0x80, itt=1), b"\x55" * 1024)
        assert (response.status, response.flags & 0x06, response.residual) == (0, 0x02, 512)
        assert peer.target.disk.content[:1024] == b"\x55" * 512 + bytes(512)
