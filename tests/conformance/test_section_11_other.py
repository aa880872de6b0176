"""RFC 7143 sections 11.5, 11.6, 11.9 to 11.11, 11.14, 11.15, 11.18, 11.19 and appendix C."""

import pytest

from pyiscsi_target.iscsi.constants import (
    CONTINUE,
    FINAL,
    IMMEDIATE,
    AsyncEvent,
    LogoutReason,
    Opcode,
    RejectReason,
    TaskManagement,
    TaskManagementResponse,
)
from pyiscsi_target.iscsi.pdu import (
    AsyncMessage,
    LogoutRequest,
    LogoutResponse,
    NopIn,
    NopOut,
    Reject,
    ScsiCommand,
    TaskManagementRequest,
    TaskManagementResult,
    TextRequest,
    TextResponse,
)
from pyiscsi_target.iscsi.target.events import (
    LogoutRequested,
    PingAnswered,
    TaskManagementRequested,
)
from pyiscsi_target.iscsi.text import decode_pairs, encode_pairs
from tests.support.protocol.engine import DISCOVERY_NAMES, TARGET_NAME, EnginePeer, Policy, Target
from tests.support.protocol.pdus import frame

PING = Opcode.NOP_OUT | IMMEDIATE
LOGOUT = Opcode.LOGOUT_REQUEST | IMMEDIATE
MANAGE = Opcode.TASK_MANAGEMENT_REQUEST | IMMEDIATE
NO_TAG = 0xFFFFFFFF

TARGETS = {
    TARGET_NAME: ["10.0.0.1:3260,1", "[2001:db8::1]:3260,1"],
    "iqn.2026-11.lab.example:other": ["10.0.0.1:3260,1"],
}


def logged_in(target=None, *keys, cid=0):
    peer = EnginePeer(target)
    peer.log_in(*keys, cid=cid)
    return peer


def discovering(*keys):
    peer = EnginePeer(Target(Policy(targets=TARGETS)))
    response, _ = peer.login([*DISCOVERY_NAMES, *keys])
    peer.exp_stat_sn = response.stat_sn + 1
    return peer


class TestTaskManagement:
    def manage(self, peer, function, **fields):
        pdu = TaskManagementRequest(MANAGE, FINAL | function, itt=99, **fields)
        ((response, data),) = peer.request(pdu)
        assert isinstance(response, TaskManagementResult)
        assert (response.itt, response.flags, data) == (99, FINAL, b"")
        return response

    def with_held_command(self, itt=1):
        target = Target()
        peer = logged_in(target)
        target.held = True
        peer.request(ScsiCommand(0x01, 0x81, itt=itt))
        return peer

    def test_11_6_1_abort_task_aborts_an_existing_task(self):
        """RFC 7143 11.6.1: ABORT TASK of an existing task aborts it and returns "function
        complete".
        """
        peer = self.with_held_command()
        response = self.manage(peer, TaskManagement.ABORT_TASK, referenced_task_tag=1, ref_cmd_sn=1)
        assert response.response == TaskManagementResponse.FUNCTION_COMPLETE
        assert peer.target.commands == []

    def test_11_6_1_abort_task_of_a_lost_command_fills_the_cmd_sn_gap(self):
        """RFC 7143 11.6.1: ABORT TASK of a command that was lost in transit counts its CmdSN as
        received.
        """
        peer = logged_in()
        peer.cmd_sn = 2  # command 1 never arrives
        response = self.manage(peer, TaskManagement.ABORT_TASK, referenced_task_tag=1, ref_cmd_sn=1)
        assert response.response == TaskManagementResponse.FUNCTION_COMPLETE
        assert response.exp_cmd_sn == 2
        assert peer.send(ScsiCommand(0x01, 0x81, itt=1, cmd_sn=1)) == []
        ((answer, _),) = peer.request(ScsiCommand(0x01, 0x81, itt=2))
        assert answer.itt == 2

    def test_11_6_1_abort_task_of_a_completed_task_finds_no_task(self):
        """RFC 7143 11.6.1: ABORT TASK of an unknown task returns "task does not exist"."""
        peer = logged_in()
        peer.request(ScsiCommand(0x01, 0x81, itt=1))
        response = self.manage(peer, TaskManagement.ABORT_TASK, referenced_task_tag=1, ref_cmd_sn=1)
        assert response.response == TaskManagementResponse.TASK_DOES_NOT_EXIST

    def test_11_5_1_abort_task_of_a_task_management_request_is_rejected(self):
        """RFC 7143 11.5.1: ABORT TASK of a task management request gets the response "function
        rejected".
        """
        peer = logged_in()
        peer.target.manage = lambda request: None  # leaves the request pending
        reset = TaskManagementRequest(MANAGE, FINAL | TaskManagement.LOGICAL_UNIT_RESET, itt=1)
        assert peer.request(reset) == []
        response = self.manage(
            peer, TaskManagement.ABORT_TASK, referenced_task_tag=1, ref_cmd_sn=peer.cmd_sn
        )
        assert response.response == TaskManagementResponse.FUNCTION_REJECTED

    @pytest.mark.parametrize(
        "function",
        [
            TaskManagement.ABORT_TASK_SET,
            TaskManagement.CLEAR_ACA,
            TaskManagement.CLEAR_TASK_SET,
            TaskManagement.LOGICAL_UNIT_RESET,
            TaskManagement.TARGET_WARM_RESET,
            TaskManagement.TARGET_COLD_RESET,
        ],
    )
    def test_11_5_1_request_is_passed_to_the_device_server(self, function):
        """RFC 7143 11.5.1: Every task management request gets a response."""
        peer = logged_in()
        peer.target.manage = lambda request: TaskManagementResponse.LUN_DOES_NOT_EXIST
        response = self.manage(peer, function, lun=0x0007_0000_0000_0000)
        assert response.response == TaskManagementResponse.LUN_DOES_NOT_EXIST
        event = peer.target.events[-1]
        assert isinstance(event, TaskManagementRequested)
        assert (event.function, event.lun) == (function, 0x0007_0000_0000_0000)

    def test_11_6_1_reassignment_needs_error_recovery_level_2(self):
        """RFC 7143 11.5.1: TASK REASSIGN gets the response "not supported" at error recovery level
        0.
        """
        response = self.manage(logged_in(), TaskManagement.TASK_REASSIGN, referenced_task_tag=1)
        assert response.response == TaskManagementResponse.ALLEGIANCE_REASSIGNMENT_NOT_SUPPORTED

    @pytest.mark.parametrize(
        "function",
        [
            TaskManagement.QUERY_TASK,
            TaskManagement.QUERY_TASK_SET,
            TaskManagement.I_T_NEXUS_RESET,
            TaskManagement.QUERY_ASYNCHRONOUS_EVENT,
        ],
    )
    @pytest.mark.parametrize(("level", "supported"), [("1", False), ("2", True)])
    def test_13_24_later_functions_need_their_protocol_level(self, function, level, supported):
        """RFC 7143 13.24: Functions of a higher iSCSIProtocolLevel are available only if that level
        was negotiated.
        """
        peer = logged_in(None, ("iSCSIProtocolLevel", level))
        peer.target.manage = lambda request: TaskManagementResponse.FUNCTION_SUCCEEDED
        response = self.manage(peer, function)
        succeeded = response.response == TaskManagementResponse.FUNCTION_SUCCEEDED
        assert succeeded is supported
        assert supported or response.response == TaskManagementResponse.NOT_SUPPORTED

    def test_11_5_non_immediate_request_waits_for_earlier_commands(self):
        peer = self.with_held_command()
        pdu = TaskManagementRequest(0x02, FINAL | TaskManagement.ABORT_TASK_SET, itt=99, cmd_sn=3)
        assert peer.send(pdu) == []
        assert len(peer.target.commands) == 1
        ((response, _),) = peer.send(ScsiCommand(0x01, 0x81, itt=2, cmd_sn=2))
        assert isinstance(response, TaskManagementResult)
        assert peer.target.commands == []


class TestNop:
    @pytest.mark.parametrize("opcode", [Opcode.NOP_OUT, PING])
    @pytest.mark.parametrize("data", [b"", b"x", bytes(range(256)) * 8])
    def test_11_19_a_ping_is_echoed(self, opcode, data):
        """RFC 7143 11.18.3: A NOP-In echoes the ping data of the NOP-Out."""
        ((pdu, echo),) = logged_in().request(NopOut(opcode, itt=5), data)
        assert isinstance(pdu, NopIn)
        assert (pdu.itt, pdu.ttt, pdu.flags) == (5, NO_TAG, FINAL)
        assert echo == data

    def test_11_18_3_echo_is_truncated_to_the_initiators_segment_length(self):
        """RFC 7143 11.18.3: A NOP-In contains at most MaxRecvDataSegmentLength bytes of the ping
        data.
        """
        peer = logged_in(None, ("MaxRecvDataSegmentLength", "512"))
        ((_, echo),) = peer.request(NopOut(PING, itt=5), b"z" * 600)
        assert echo == b"z" * 512

    def test_11_18_1_nop_out_without_a_tag_gets_no_response(self):
        """RFC 7143 11.18.1: A NOP-Out without a task tag gets no response."""
        peer = logged_in()
        assert peer.request(NopOut(PING)) == []
        assert not peer.closed

    def test_11_19_1_ping_from_the_target_requests_a_response(self):
        """RFC 7143 11.19: A ping from the target has a transfer tag, which requests a response, and
        no task tag.
        """
        peer = logged_in()
        assert peer.target.connection.ping()
        ((ping, data),) = peer.send_bytes(b"")
        assert (ping.itt, data) == (NO_TAG, b"")
        assert ping.ttt != NO_TAG
        assert not peer.target.connection.ping(), "one at a time"
        assert peer.request(NopOut(PING, ttt=ping.ttt, lun=ping.lun)) == []
        assert isinstance(peer.target.events[-1], PingAnswered)
        assert peer.target.connection.ping()

    def test_11_18_2_nop_out_with_an_unknown_transfer_tag_is_ignored(self):
        peer = logged_in()
        peer.target.connection.ping()
        peer.request(NopOut(PING, ttt=0x5555))
        assert not any(isinstance(event, PingAnswered) for event in peer.target.events)


class TestText:
    def send_targets(self, peer, what):
        ((pdu, data),) = peer.request(
            TextRequest(itt=1, flags=FINAL), encode_pairs([("SendTargets", what)])
        )
        assert isinstance(pdu, TextResponse)
        assert (pdu.flags, pdu.itt, pdu.ttt) == (FINAL, 1, NO_TAG)
        return decode_pairs(data)

    def test_appendix_c_send_targets_all_lists_every_target(self):
        """RFC 7143 13.3: SendTargets=All lists every target that the initiator may use, with its
        addresses and portal group tags.
        """
        expected = []
        for name, addresses in TARGETS.items():
            expected.append(("TargetName", name))
            expected += [("TargetAddress", address) for address in addresses]
        assert self.send_targets(discovering(), "All") == expected

    @pytest.mark.parametrize("what", ["All", "iqn.2026-11.lab.example:other"])
    def test_appendix_c_normal_session_cannot_list_other_targets(self, what):
        """RFC 7143 13.3: In a normal session, SendTargets returns only the session's own target."""
        peer = logged_in(Target(Policy(targets=TARGETS)))
        assert self.send_targets(peer, what) == [("SendTargets", "Reject")]

    def test_11_10_2_continued_request_gets_an_empty_response(self):
        """RFC 7143 11.10.2: A Text Request with the C bit gets an empty response."""
        peer = discovering()
        text = encode_pairs([("SendTargets", "All")])
        ((pdu, data),) = peer.request(TextRequest(itt=1, flags=CONTINUE), text[:5])
        assert (pdu.flags, data) == (0, b"")
        assert pdu.ttt != NO_TAG
        ((pdu, data),) = peer.request(TextRequest(itt=1, ttt=pdu.ttt), text[5:])
        assert pdu.flags == FINAL
        assert len(decode_pairs(data)) == 5

    def test_11_11_1_f_bit_is_set_only_in_response_to_the_f_bit(self):
        """RFC 7143 11.11.1: A Text Response has the F bit only if the request has it."""
        peer = discovering()
        text = encode_pairs([("SendTargets", "All")])
        ((pdu, _),) = peer.request(TextRequest(itt=1, flags=0), text)
        assert pdu.flags == 0
        assert pdu.ttt != NO_TAG
        ((pdu, data),) = peer.request(TextRequest(itt=1, ttt=pdu.ttt))
        assert (pdu.flags, pdu.ttt, data) == (FINAL, NO_TAG, b"")

    def test_11_10_4_a_new_request_resets_the_exchange(self):
        """RFC 7143 11.10.4: A Text Request without a transfer tag starts a new exchange."""
        peer = discovering()
        peer.request(TextRequest(itt=1, flags=CONTINUE), b"SendTargets=nonse")
        ((pdu, data),) = peer.request(TextRequest(itt=2), encode_pairs([("SendTargets", "All")]))
        assert pdu.flags == FINAL
        assert len(decode_pairs(data)) == 5

    def test_11_10_4_unknown_transfer_tag_is_rejected(self):
        """RFC 7143 11.10.4: A Text Request with an unknown transfer tag is rejected."""
        ((pdu, _),) = discovering().request(TextRequest(itt=1, ttt=0x777))
        assert isinstance(pdu, Reject)
        assert pdu.reason == RejectReason.INVALID_PDU_FIELD

    def test_7_12_unfinished_negotiation_changes_nothing(self):
        """RFC 7143 7.12: A negotiation that fails in full feature phase changes no value."""
        peer = logged_in()
        pairs = [("MaxRecvDataSegmentLength", "512")]
        ((pdu, _),) = peer.request(TextRequest(flags=0, itt=1), encode_pairs(pairs))
        assert pdu.flags == 0
        ((_, echo),) = peer.request(NopOut(PING, itt=2), b"z" * 600)
        assert len(echo) == 600

    @pytest.mark.parametrize("key", ["MaxBurstLength=65536", "SessionType=Normal", "CHAP_A=5"])
    def test_6_4_login_keys_are_rejected_in_full_feature_phase(self, key):
        """RFC 7143 6.4: In full feature phase, only keys that allow it can be negotiated."""
        peer = logged_in()
        responses = peer.request(TextRequest(itt=1), key.encode() + b"\0")
        ((pdu, data),) = responses
        rejected = isinstance(pdu, Reject) or decode_pairs(data) == [(key.split("=")[0], "Reject")]
        assert rejected


class TestLogout:
    def log_out(self, peer, reason, cid=0):
        ((response, data),) = peer.request(LogoutRequest(LOGOUT, FINAL | reason, 0, 9, cid))
        assert isinstance(response, LogoutResponse)
        assert (response.itt, response.flags, data) == (9, FINAL, b"")
        return response

    @pytest.mark.parametrize("reason", [LogoutReason.CLOSE_SESSION, LogoutReason.CLOSE_CONNECTION])
    def test_11_15_1_logout_closes_the_connection(self, reason):
        peer = logged_in(cid=3)
        assert self.log_out(peer, reason, 3).response == 0
        assert peer.closed
        assert peer.target.events[-1] == LogoutRequested(9, reason, 3)

    def test_11_15_1_logout_of_an_unknown_cid_fails(self):
        """RFC 7143 11.15.1: A logout of an unknown connection gets the response "CID not found"."""
        peer = logged_in(cid=3)
        assert self.log_out(peer, LogoutReason.CLOSE_CONNECTION, 4).response == 1
        assert not peer.closed

    def test_11_15_1_recovery_is_not_supported(self):
        """RFC 7143 11.15.1: A logout for recovery gets the response "not supported" at error
        recovery level 0.
        """
        peer = logged_in()
        assert self.log_out(peer, LogoutReason.REMOVE_CONNECTION_FOR_RECOVERY).response == 2
        assert not peer.closed

    def test_11_14_1_reserved_reason_is_rejected(self):
        peer = logged_in()
        ((pdu, _),) = peer.request(LogoutRequest(LOGOUT, FINAL | 3, itt=9))
        assert isinstance(pdu, Reject)

    def test_11_14_a_discovery_session_logs_out(self):
        peer = discovering()
        assert self.log_out(peer, LogoutReason.CLOSE_SESSION).response == 0
        assert peer.closed

    def test_11_14_nothing_follows_the_logout_response(self):
        """RFC 7143 11.14: Nothing follows the Logout Response."""
        peer = logged_in()
        command = ScsiCommand(0x01, 0x81, itt=1, cmd_sn=1)
        logout = LogoutRequest(LOGOUT, FINAL, itt=2, cmd_sn=2)
        after = ScsiCommand(0x01, 0x81, itt=3, cmd_sn=2)
        responses = peer.send_bytes(frame(command) + frame(logout) + frame(after))
        assert isinstance(responses[-1][0], LogoutResponse)
        assert all(pdu.itt in (1, 2) for pdu, _ in responses)

    def test_11_14_non_immediate_logout_waits_for_earlier_commands(self):
        peer = logged_in()
        assert peer.send(LogoutRequest(0x06, FINAL, itt=9, cmd_sn=2)) == []
        responses = peer.send(ScsiCommand(0x01, 0x81, itt=1, cmd_sn=1))
        assert isinstance(responses[-1][0], LogoutResponse)


class TestAsyncMessages:
    def message(self, peer):
        ((pdu, data),) = peer.send_bytes(b"")
        assert isinstance(pdu, AsyncMessage)
        assert (pdu.itt, pdu.flags, data) == (NO_TAG, FINAL, b"")
        assert pdu.stat_sn == peer.exp_stat_sn
        return pdu

    def test_11_9_1_logout_request_carries_the_timeout(self):
        """RFC 7143 11.9.1: A logout request specifies how many seconds the initiator has."""
        peer = logged_in()
        peer.target.connection.request_logout(30)
        pdu = self.message(peer)
        assert pdu.event == AsyncEvent.LOGOUT_REQUESTED
        assert (pdu.parameter1, pdu.parameter2, pdu.parameter3) == (0, 0, 30)

    def test_11_9_1_connection_drop_message_carries_the_cid_and_wait_times(self):
        """RFC 7143 11.9.1: The message "connection will be dropped" contains the CID and the times
        to wait.
        """
        peer = logged_in(cid=6)
        peer.target.connection.announce_drop()
        pdu = self.message(peer)
        assert pdu.event == AsyncEvent.CONNECTION_DROPPED
        assert (pdu.parameter1, pdu.parameter2, pdu.parameter3) == (6, 2, 0)

    def test_11_9_async_message_consumes_a_stat_sn(self):
        peer = logged_in()
        peer.target.connection.request_logout(30)
        self.message(peer)
        ((pong, _),) = peer.request(NopOut(PING, itt=1))
        assert pong.stat_sn == peer.exp_stat_sn + 1
