"""RFC 7143 sections 11.2 to 11.8: SCSI commands, their data and their responses, PDU by PDU."""

import pytest

from pyiscsi_target.iscsi.constants import IMMEDIATE, Opcode
from pyiscsi_target.iscsi.pdu import (
    DataIn,
    DataOut,
    ReadyToTransfer,
    ScsiCommand,
    ScsiResponse,
)
from tests.support.protocol.engine import (
    BLOCK_LENGTH,
    INVALID_OPCODE_SENSE,
    Disk,
    EnginePeer,
    Target,
    read_10,
    write_10,
)

READ, WRITE = 0x40, 0x20
FINAL_SIMPLE = 0x81
OVERFLOW, UNDERFLOW, STATUS = 0x04, 0x02, 0x01
NO_TAG = 0xFFFFFFFF


def logged_in(*keys, target=None):
    peer = EnginePeer(target)
    peer.log_in(*keys)
    return peer


def read(peer, blocks, expected, itt=1):
    cdb = read_10(0, blocks).ljust(16, b"\0")
    return peer.request(ScsiCommand(0x01, FINAL_SIMPLE | READ, 0, 0, itt, expected, cdb=cdb))


def write(peer, blocks, expected, data=b"", itt=1, lun=0):
    cdb = write_10(0, blocks).ljust(16, b"\0")
    pdu = ScsiCommand(0x01, FINAL_SIMPLE | WRITE, 0, lun, itt, expected, cdb=cdb)
    return peer.request(pdu, data)


def data_out(r2t, **fields):
    return DataOut(
        **{
            "flags": 0x80,
            "lun": r2t.lun,
            "itt": r2t.itt,
            "ttt": r2t.ttt,
            "buffer_offset": r2t.buffer_offset,
            **fields,
        }
    )


class TestAdditionalHeaders:
    def test_11_2_2_3_extended_cdb_is_joined_with_the_first_16_bytes(self):
        """RFC 7143 11.2.2.3: The Extended CDB header segment contains the rest of a long CDB."""
        target = Target()
        target.held = True
        peer = logged_in(target=target)
        ahs = b"\x00\x11\x01\x00" + bytes(range(16))
        pdu = ScsiCommand(0x01, FINAL_SIMPLE, itt=1, cdb=b"\x7f" + bytes(15))
        assert peer.request(pdu, ahs=ahs) == []
        assert target.commands[0].cdb == b"\x7f" + bytes(15) + bytes(range(16))

    def test_11_2_2_3_padding_of_an_extended_cdb_is_removed(self):
        target = Target()
        target.held = True
        peer = logged_in(target=target)
        ahs = b"\x00\x03\x01\x00\xaa\xbb\x00\x00"
        peer.request(ScsiCommand(0x01, FINAL_SIMPLE, itt=1), ahs=ahs)
        assert target.commands[0].cdb == bytes(16) + b"\xaa\xbb"


class TestDataIn:
    def test_11_7_3_last_data_in_carries_good_status(self):
        """RFC 7143 11.7.3: The last Data-In PDU may carry GOOD status. CHECK CONDITION comes in a
        SCSI Response.
        """
        ((pdu, data),) = read(logged_in(), 1, 512)
        assert isinstance(pdu, DataIn)
        assert (pdu.flags, pdu.status, pdu.residual) == (0x80 | STATUS, 0, 0)
        assert (pdu.ttt, pdu.data_sn, pdu.buffer_offset) == (NO_TAG, 0, 0)
        assert data == bytes(512)

    def test_11_7_1_f_ends_each_burst_and_segments_fit(self):
        """RFC 7143 4.2.2.4: DataSN starts at 0 for each command and increases by one.

        RFC 7143 11.7.1: The F bit ends each sequence of Data-In PDUs. No sequence is longer than
        MaxBurstLength.
        """
        peer = logged_in(("MaxRecvDataSegmentLength", "700"), ("MaxBurstLength", "1024"))
        peer.target.disk.content[:2560] = bytes(range(256)) * 10
        responses = read(peer, 5, 2560)
        assert [len(data) for _, data in responses] == [700, 324, 700, 324, 512]
        assert [pdu.flags for pdu, _ in responses] == [0, 0x80, 0, 0x80, 0x81]
        assert [pdu.data_sn for pdu, _ in responses] == [0, 1, 2, 3, 4]
        assert [pdu.buffer_offset for pdu, _ in responses] == [0, 700, 1024, 1724, 2048]
        assert b"".join(data for _, data in responses) == bytes(range(256)) * 10

    @pytest.mark.parametrize(
        ("blocks", "expected", "flag", "residual"),
        [(1, 1024, UNDERFLOW, 512), (3, 1024, OVERFLOW, 512), (2, 1024, 0, 0)],
    )
    def test_11_4_5_reads_report_underflow_and_overflow(self, blocks, expected, flag, residual):
        """RFC 7143 11.4.5: A response reports overflow or underflow, never both, with the residual
        count.
        """
        responses = read(logged_in(), blocks, expected)
        last = responses[-1][0]
        assert (last.flags & 0x06, last.residual) == (flag, residual)
        moved = sum(len(data) for pdu, data in responses if isinstance(pdu, DataIn))
        assert moved == min(expected, blocks * BLOCK_LENGTH)

    def test_11_4_5_failed_read_has_sense_data_and_a_full_residual(self):
        """RFC 7143 11.4.7: CHECK CONDITION includes sense data and its length."""
        pdu = ScsiCommand(0x01, FINAL_SIMPLE | READ, 0, 0, 1, 512, cdb=b"\xff" * 16)
        ((response, data),) = logged_in().request(pdu)
        assert isinstance(response, ScsiResponse)
        assert (response.status, response.flags & 0x06, response.residual) == (2, UNDERFLOW, 512)
        assert data == len(INVALID_OPCODE_SENSE).to_bytes(2, "big") + INVALID_OPCODE_SENSE

    def test_11_4_8_exp_data_sn_counts_the_data_in_pdus(self):
        """RFC 7143 11.4.8: ExpDataSN is the number of R2T and Data-In PDUs that were sent for the
        command.
        """

        class FailsLate(Disk):
            def execute(self, command):
                return {"status": 2, "data": bytes(1536), "sense": INVALID_OPCODE_SENSE}

        target = Target(disk=FailsLate())
        peer = logged_in(("MaxRecvDataSegmentLength", "512"), target=target)
        responses = read(peer, 4, 2048)
        assert [type(pdu) for pdu, _ in responses] == [DataIn, DataIn, DataIn, ScsiResponse]
        response = responses[-1][0]
        assert (response.exp_data_sn, response.status, response.residual) == (3, 2, 512)
        assert not any(pdu.flags & STATUS for pdu, _ in responses[:-1])


class TestResponse:
    def test_11_4_command_without_data_gets_one_response(self):
        """RFC 7143 11.4: A command without data gets one SCSI Response."""
        ((response, data),) = logged_in().request(ScsiCommand(0x01, FINAL_SIMPLE, itt=0x77))
        assert isinstance(response, ScsiResponse)
        assert (response.flags, response.response, response.status) == (0x80, 0, 0)
        assert (response.itt, response.residual, response.exp_data_sn) == (0x77, 0, 0)
        assert data == b""

    @pytest.mark.parametrize("attribute", range(5))
    def test_11_3_1_every_attribute_reaches_the_device_server(self, attribute):
        """RFC 7143 11.3.1: The device server receives the task attribute of each command."""
        target = Target()
        target.held = True
        peer = logged_in(target=target)
        peer.request(ScsiCommand(0x01, 0x80 | attribute, itt=1))
        assert target.commands[0].attribute == attribute

    def test_11_3_1_immediate_write_consumes_no_cmd_sn(self):
        peer = logged_in()
        opcode = Opcode.SCSI_COMMAND | IMMEDIATE
        cdb = write_10(0, 1).ljust(16, b"\0")
        pdu = ScsiCommand(opcode, FINAL_SIMPLE | WRITE, 0, 0, 1, 512, cdb=cdb)
        ((r2t, _),) = peer.request(pdu)
        assert r2t.exp_cmd_sn == 1
        ((response, _),) = peer.send(data_out(r2t), b"\x42" * 512)
        assert (response.status, response.exp_cmd_sn, response.max_cmd_sn) == (0, 1, 128)


class TestWrites:
    def test_11_3_4_write_with_only_immediate_data_needs_no_r2t(self):
        """RFC 7143 11.3.4: The target requests the smaller of the CDB's length and the Expected
        Data Transfer Length.
        """
        peer = logged_in()
        ((response, _),) = write(peer, 1, 512, b"\x11" * 512)
        assert isinstance(response, ScsiResponse)
        assert (response.status, response.exp_data_sn, response.residual) == (0, 0, 0)
        assert peer.target.disk.content[:512] == b"\x11" * 512

    def test_11_8_r2ts_stay_within_a_burst_and_carry_the_lun(self):
        """RFC 7143 11.8: An R2T requests 1 to MaxBurstLength bytes and carries the LUN."""
        peer = logged_in(("MaxBurstLength", "1024"), ("MaxOutstandingR2T", "1"))
        lun = 0x0003_0000_0000_0000
        ((r2t, _),) = write(peer, 5, 2560, lun=lun)
        requested = []
        while isinstance(r2t, ReadyToTransfer):
            assert (r2t.lun, r2t.itt) == (lun, 1)
            assert r2t.ttt != NO_TAG
            requested.append((r2t.r2t_sn, r2t.buffer_offset, r2t.desired_length))
            ((r2t, _),) = peer.send(data_out(r2t), b"\x22" * r2t.desired_length)
        assert requested == [(0, 0, 1024), (1, 1024, 1024), (2, 2048, 512)]
        assert (r2t.status, r2t.exp_data_sn) == (0, 3)
        assert peer.target.disk.content[:2560] == b"\x22" * 2560

    @pytest.mark.parametrize("outstanding", [1, 2, 3])
    def test_13_17_outstanding_r2ts_stay_within_the_negotiated_limit(self, outstanding):
        """RFC 7143 13.17: A command has at most MaxOutstandingR2T open R2Ts."""
        peer = logged_in(("MaxBurstLength", "512"), ("MaxOutstandingR2T", str(outstanding)))
        waiting = [pdu for pdu, _ in write(peer, 8, 4096)]
        assert len(waiting) == outstanding
        assert len({r2t.ttt for r2t in waiting}) == outstanding
        while waiting:
            r2t = waiting.pop(0)
            responses = peer.send(data_out(r2t), b"\x33" * 512)
            waiting += [pdu for pdu, _ in responses if isinstance(pdu, ReadyToTransfer)]
            assert len(waiting) <= outstanding
        assert [type(pdu) for pdu, _ in responses] == [ScsiResponse]
        assert peer.target.disk.content[:4096] == b"\x33" * 4096

    def test_11_7_sequence_of_many_pdus_completes_with_the_f_bit(self):
        """RFC 7143 11.7.1: A sequence of Data-Out PDUs is complete when its last byte arrives with
        the F bit.
        """
        peer = logged_in()
        ((r2t, _),) = write(peer, 4, 2048)
        for number in range(3):
            pdu = data_out(r2t, flags=0, data_sn=number, buffer_offset=512 * number)
            assert peer.send(pdu, bytes([number]) * 512) == []
        pdu = data_out(r2t, data_sn=3, buffer_offset=1536)
        ((response, _),) = peer.send(pdu, b"\x03" * 512)
        assert response.status == 0
        assert peer.target.disk.content[:2048:512] == bytes([0, 1, 2, 3])

    def test_11_4_5_a_write_that_expects_too_much_underflows(self):
        peer = logged_in()
        ((r2t, _),) = write(peer, 1, 1024)
        assert r2t.desired_length == 512
        ((response, _),) = peer.send(data_out(r2t), b"\x44" * 512)
        assert (response.status, response.flags & 0x06, response.residual) == (0, UNDERFLOW, 512)

    def test_11_4_5_a_write_that_expects_too_little_overflows(self):
        peer = logged_in()
        ((r2t, _),) = write(peer, 2, 512)
        assert r2t.desired_length == 512
        ((response, _),) = peer.send(data_out(r2t), b"\x44" * 512)
        assert (response.flags & 0x06, response.residual) == (OVERFLOW, 512)

    def test_11_7_4_concurrent_writes_keep_their_data_separate(self):
        """RFC 7143 4.2.5.3: A Target Transfer Tag identifies one transfer for its duration."""
        peer = logged_in()
        first = write(peer, 1, 512, itt=1)[0][0]
        cdb = write_10(1, 1).ljust(16, b"\0")
        pdu = ScsiCommand(0x01, FINAL_SIMPLE | WRITE, 0, 0, 2, 512, cdb=cdb)
        ((second, _),) = peer.request(pdu)
        assert first.ttt != second.ttt
        peer.send(data_out(second), b"\x02" * 512)
        peer.send(data_out(first), b"\x01" * 512)
        assert peer.target.disk.content[:1024] == b"\x01" * 512 + b"\x02" * 512
