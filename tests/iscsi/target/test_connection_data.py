"""Data-Out in the target's engine: immediate, unsolicited, solicited, corrupt and rejected."""

from dataclasses import dataclass

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pyiscsi_target.iscsi.constants import RESERVED_TAG, RejectReason, TaskManagement
from pyiscsi_target.iscsi.keys import Limits
from pyiscsi_target.iscsi.pdu import NopOut, ReadyToTransfer, Reject, ScsiResponse, TextRequest
from pyiscsi_target.iscsi.target.data_out import (
    INCORRECT_AMOUNT_OF_DATA,
    PROTOCOL_SERVICE_CRC_ERROR,
    SOLICITED_LENGTH_MAX,
    UNEXPECTED_UNSOLICITED_DATA,
    Command,
)
from pyiscsi_target.iscsi.target.events import ConnectionFailed, TransferFailed, TransferRequested
from tests.support.protocol.engine import (
    BLOCK_LENGTH,
    CHECK_CONDITION,
    GOOD,
    Disk,
    EnginePeer,
    Policy,
    Target,
    bytes_from,
    read_10,
    write_10,
)
from tests.support.protocol.pdus import data_out, immediate, manage, read_command, write_command

DIGESTS = [("HeaderDigest", "CRC32C"), ("DataDigest", "CRC32C")]
LARGEST = (1 << 24) - 1


def logged_in(*keys, target=None):
    peer = EnginePeer(target or Target(Policy(limits=Limits(first_burst_length=65536))))
    peer.log_in(*keys)
    return peer


def pattern(length, seed=0):
    return bytes((seed + number * 7) % 251 for number in range(length))


@dataclass
class Write:
    """A write whose initiator sends the data for each R2T."""

    peer: EnginePeer
    itt: int
    lba: int
    data: bytes
    segment: int = 8192

    def begin(self, immediate_length, unsolicited_end):
        """Send the command and its unsolicited data together."""
        blocks = len(self.data) // BLOCK_LENGTH
        final = unsolicited_end <= immediate_length
        pdu = write_command(self.itt, write_10(self.lba, blocks), len(self.data), final=final)
        pdu.cmd_sn = self.peer.cmd_sn
        self.peer.cmd_sn += 1
        stream = bytes_from(self.peer, pdu, self.data[:immediate_length])
        if not final:
            stream += self._sequence(RESERVED_TAG, immediate_length, unsolicited_end)
        return self.peer.send_bytes(stream)

    def send_burst(self, r2t):
        end = r2t.buffer_offset + r2t.desired_length
        return self.peer.send_bytes(self._sequence(r2t.ttt, r2t.buffer_offset, end))

    def _sequence(self, ttt, start, end):
        stream = b""
        for data_sn, offset in enumerate(range(start, end, self.segment)):
            following = min(offset + self.segment, end)
            pdu = data_out(self.itt, offset, data_sn, ttt, final=following == end)
            stream += bytes_from(self.peer, pdu, self.data[offset:following])
        return stream

    def finish(self, responses, outstanding=8):
        """Send the data for all R2Ts in order, and return the SCSI Response."""
        waiting = list(responses)
        while isinstance(waiting[0][0], ReadyToTransfer):
            assert len(waiting) <= outstanding
            r2t, _ = waiting.pop(0)
            waiting += self.send_burst(r2t)
        ((response, _),) = waiting
        assert isinstance(response, ScsiResponse)
        return response


class TestCombined:
    @given(
        blocks=st.integers(1, 40),
        immediate_part=st.integers(0, 100),
        unsolicited_part=st.integers(0, 100),
        segment=st.integers(100, 9000),
        burst=st.integers(512, 8192),
        outstanding=st.integers(1, 8),
        digests=st.booleans(),
    )
    def test_any_mix_of_immediate_unsolicited_and_solicited_data_is_written(
        self, blocks, immediate_part, unsolicited_part, segment, burst, outstanding, digests
    ):
        """The parts are percentages of what is allowed."""
        first_burst = max(512, burst // 2)
        peer = logged_in(
            ("InitialR2T", "No"),
            ("ImmediateData", "Yes"),
            ("FirstBurstLength", str(first_burst)),
            ("MaxBurstLength", str(burst)),
            ("MaxOutstandingR2T", str(outstanding)),
            *(DIGESTS if digests else []),
        )
        data = pattern(blocks * BLOCK_LENGTH)
        immediate_length = min(len(data), first_burst * immediate_part // 100)
        rest = min(len(data), first_burst) - immediate_length
        write = Write(peer, 1, 3, data, segment)
        responses = write.begin(immediate_length, immediate_length + rest * unsolicited_part // 100)
        response = write.finish(responses, outstanding)
        assert (response.status, response.residual) == (GOOD, 0)
        start = 3 * BLOCK_LENGTH
        assert peer.target.disk.content[start : start + len(data)] == data

    def test_unsolicited_data_of_an_out_of_order_command_is_kept(self):
        peer = logged_in(("InitialR2T", "No"))
        peer.cmd_sn = 2
        early = Write(peer, 2, 0, pattern(4096, 2))
        assert early.begin(512, 4096) == []
        peer.cmd_sn = 1
        responses = Write(peer, 1, 0, pattern(4096, 1)).begin(512, 4096)
        assert [pdu.itt for pdu, _ in responses] == [1, 2]
        assert peer.target.disk.content[:4096] == early.data


def damaged(stream):
    """Return the PDU with a wrong data digest."""
    return stream[:-1] + bytes([stream[-1] ^ 1])


class TestDataDigestErrors:
    def peer(self, *keys):
        return logged_in(*DIGESTS, ("InitialR2T", "No"), ("MaxBurstLength", "1024"), *keys)

    def bad(self, peer, pdu, data):
        return damaged(bytes_from(peer, pdu, data))

    @staticmethod
    def check(responses):
        (reject, _), (response, sense) = responses
        assert isinstance(reject, Reject)
        assert reject.reason == RejectReason.DATA_DIGEST_ERROR
        assert isinstance(response, ScsiResponse)
        assert response.status == CHECK_CONDITION
        assert sense[2:] == PROTOCOL_SERVICE_CRC_ERROR

    def test_error_in_data_out_fails_the_command(self):
        peer = self.peer()
        ((r2t, _),) = peer.request(write_command(1, write_10(0, 2), 1024))
        self.check(peer.send_bytes(self.bad(peer, data_out(1, 0, ttt=r2t.ttt), bytes(1024))))
        assert isinstance(peer.target.events[-1], TransferFailed)
        assert not peer.closed

    def test_session_continues_after_the_error(self):
        peer = self.peer()
        ((r2t, _),) = peer.request(write_command(1, write_10(0, 2), 1024))
        peer.send_bytes(self.bad(peer, data_out(1, 0, ttt=r2t.ttt), bytes(1024)))
        again = Write(peer, 1, 0, pattern(1024))
        assert again.finish(again.begin(0, 0)).status == GOOD
        assert peer.target.disk.content[:1024] == again.data

    def test_error_in_unsolicited_data_solicits_no_more_data(self):
        """The owner gets both events together, and must not solicit any data."""
        peer = self.peer()
        command = write_command(1, write_10(0, 4), 2048, final=False, cmd_sn=1)
        stream = bytes_from(peer, command, bytes(512))
        bad = self.bad(peer, data_out(1, 512), bytes(512))
        self.check(peer.send_bytes(stream + bad))
        connection = peer.target.connection
        assert connection.session.commands.get(1) is None
        assert not connection._transfers._waiting

    def test_error_in_the_first_sequence_fails_the_command_after_the_last(self):
        """The response waits for the end of both sequences (section 11.4.2)."""
        peer = self.peer(("MaxOutstandingR2T", "2"))
        write = Write(peer, 1, 0, pattern(8 * BLOCK_LENGTH))
        (first, _), (second, _) = write.begin(0, 0)
        responses = peer.send_bytes(
            self.bad(peer, data_out(1, 0, ttt=first.ttt), write.data[:1024])
        )
        assert [type(pdu) for pdu, _ in responses] == [Reject]
        self.check(responses + write.send_burst(second))
        assert not any(peer.target.disk.content)

    def test_error_in_data_for_an_unknown_command_is_ignored(self):
        peer = self.peer()
        assert peer.send_bytes(self.bad(peer, data_out(9, 0, ttt=5), bytes(512))) == []
        assert not peer.closed

    def test_error_in_data_of_an_out_of_order_command_closes_the_connection(self):
        """The command was never delivered, so there is no event for it."""
        peer = self.peer()
        early = write_command(2, write_10(0, 2), 1024, final=False, cmd_sn=2)
        assert peer.send(early) == []
        responses = peer.send_bytes(self.bad(peer, data_out(2, 0, final=False), bytes(512)))
        assert [type(pdu) for pdu, _ in responses] == [Reject, Reject]
        assert isinstance(peer.target.events[-1], ConnectionFailed)
        assert not any(isinstance(event, TransferRequested) for event in peer.target.events)

    @pytest.mark.parametrize("data", [b"ping", b"x" * 5000])
    @pytest.mark.parametrize("pdu", [NopOut(itt=1, cmd_sn=1), TextRequest(itt=1, cmd_sn=1)])
    def test_error_in_a_request_rejects_it_without_consuming_its_cmd_sn(self, pdu, data):
        peer = self.peer()
        ((reject, header),) = peer.send_bytes(self.bad(peer, pdu, data))
        assert isinstance(reject, Reject)
        assert (reject.reason, reject.exp_cmd_sn) == (RejectReason.DATA_DIGEST_ERROR, 1)
        assert header == pdu.pack()

    @pytest.mark.parametrize("expected", [512, 1024])
    def test_error_in_immediate_data_rejects_the_command(self, expected):
        """The command counts as not received, and can be sent again (section 7.8)."""
        peer = self.peer()
        pdu = write_command(1, write_10(0, 1), expected, cmd_sn=1)
        ((reject, _),) = peer.send_bytes(self.bad(peer, pdu, pattern(512)))
        assert isinstance(reject, Reject)
        assert reject.exp_cmd_sn == 1
        ((response, _),) = peer.send(pdu, pattern(512))
        assert response.status == GOOD


class TestRejectedData:
    """Data that violates the negotiated parameters fails only its command (section 11.4.7.2)."""

    @pytest.mark.parametrize(
        ("keys", "expected", "length", "sense"),
        [
            ([("ImmediateData", "No")], 512, 512, UNEXPECTED_UNSOLICITED_DATA),
            ([("FirstBurstLength", "512")], 1024, 1024, INCORRECT_AMOUNT_OF_DATA),
            ([], 512, 1024, INCORRECT_AMOUNT_OF_DATA),
            ([], 0, 4, INCORRECT_AMOUNT_OF_DATA),
        ],
    )
    def test_invalid_immediate_data_fails_the_command(self, keys, expected, length, sense):
        peer = logged_in(*keys)
        pdu = write_command(1, write_10(0, 2), expected)
        ((response, segment),) = peer.request(pdu, bytes(length))
        assert (response.status, segment[2:]) == (CHECK_CONDITION, sense)
        assert response.residual == expected

    def test_immediate_data_with_a_read_fails_the_command(self):
        peer = logged_in()
        ((response, segment),) = peer.request(read_command(1, read_10(0, 1), 512), bytes(4))
        assert (response.status, segment[2:]) == (CHECK_CONDITION, UNEXPECTED_UNSOLICITED_DATA)


class TestSolicitedLimit:
    """SOLICITED_LENGTH_MAX limits outstanding data. A command that ends frees its share."""

    def start_writes(self, count):
        """Start writes that each reach the limit. Return the responses to the first one."""
        limits = Limits(max_burst_length=LARGEST, first_burst_length=512)
        disk = Disk(asks=lambda command: SOLICITED_LENGTH_MAX)
        peer = logged_in(
            ("MaxBurstLength", str(LARGEST)),
            ("MaxOutstandingR2T", "8"),
            target=Target(Policy(limits=limits), disk),
        )
        responses = [
            peer.request(write_command(itt, write_10(0, 1), SOLICITED_LENGTH_MAX))
            for itt in range(1, count + 1)
        ]
        assert not any(responses[1:])
        return peer, responses[0]

    def abort(self, peer, tag):
        """Abort a command. Return the task tags of the R2Ts that follow."""
        request = manage(TaskManagement.ABORT_TASK, 99, referenced_task_tag=tag, ref_cmd_sn=tag)
        responses = peer.request(immediate(request))
        return [pdu.itt for pdu, _ in responses if isinstance(pdu, ReadyToTransfer)]

    def test_after_an_abort_the_next_command_gets_r2ts(self):
        peer, r2ts = self.start_writes(2)
        assert sum(pdu.desired_length for pdu, _ in r2ts) == SOLICITED_LENGTH_MAX
        assert set(self.abort(peer, 1)) == {2}

    def test_an_aborted_waiting_command_gets_no_r2t(self):
        peer, _ = self.start_writes(2)
        assert self.abort(peer, 2) == []
        assert self.abort(peer, 1) == []

    def test_completed_waiting_command_gets_no_r2t(self):
        peer, _ = self.start_writes(2)
        connection = peer.target.connection
        waiting = connection.session.commands.get(2)
        assert isinstance(waiting, Command)
        connection.respond(waiting, CHECK_CONDITION, sense=PROTOCOL_SERVICE_CRC_ERROR)
        assert waiting not in connection._transfers._waiting
