"""The initiator's engine and the target's engine, connected in memory."""

from dataclasses import replace

import pytest

from pyiscsi_target.iscsi.chap import Credentials
from pyiscsi_target.iscsi.constants import LoginStatus, TaskManagement
from pyiscsi_target.iscsi.initiator.events import (
    AsyncMessageReceived,
    CommandFinished,
    LoginFailed,
    LoginFinished,
    LogoutFinished,
    PingReturned,
    TargetFailed,
    TaskManagementFinished,
    TextFinished,
)
from pyiscsi_target.iscsi.initiator.login import InitiatorSettings
from pyiscsi_target.iscsi.keys import Limits
from pyiscsi_target.iscsi.pdu import (
    DataIn,
    NopIn,
    ReadyToTransfer,
    Reject,
    ScsiResponse,
    TaskManagementRequest,
)
from tests.support.protocol.engine import (
    BLOCK_LENGTH,
    CHECK_CONDITION,
    INITIATOR_NAME,
    ISID,
    TARGET_NAME,
    TEST_UNIT_READY,
    Pair,
    Policy,
    Target,
    feed,
    read_10,
    write_10,
)
from tests.support.protocol.pdus import frame

SECRET = b"a secret of some length"
OTHER_SECRET = b"another such secret"
ONE_WAY = Credentials("host", SECRET)
MUTUAL = Credentials("host", SECRET, "disk", OTHER_SECRET)
PATTERN = bytes(range(256)) * (BLOCK_LENGTH // 256)

CHUNKS = pytest.mark.parametrize("chunk_length", [0, 1, 7])


def settings(**fields):
    known = {"initiator_name": INITIATOR_NAME, "target_name": TARGET_NAME, "isid": ISID}
    return InitiatorSettings(**{**known, **fields})


def logged_in(pair):
    (event,) = pair.log_in()
    assert isinstance(event, LoginFinished), event
    return pair


def finished(pair):
    (event,) = pair.run()
    assert isinstance(event, CommandFinished), event
    return event


class TestLogin:
    @CHUNKS
    def test_both_sides_negotiate_the_same_parameters(self, chunk_length):
        pair = Pair(settings(), chunk_length=chunk_length)
        (event,) = pair.log_in()
        assert isinstance(event, LoginFinished)
        login_result = pair.target.connection.login_result
        assert login_result is not None
        ours, theirs = event.parameters, login_result.parameters
        assert ours.max_burst_length == theirs.max_burst_length
        assert ours.first_burst_length == theirs.first_burst_length
        assert ours.initial_r2t is theirs.initial_r2t
        assert ours.header_digest is theirs.header_digest is True
        assert ours.max_send_data_segment_length == theirs.max_recv_data_segment_length
        assert event.declared["TargetPortalGroupTag"] == "1"

    @pytest.mark.parametrize("algorithm", ["5", "6", "7", "8"])
    @pytest.mark.parametrize("mutual", [False, True])
    def test_chap_login_succeeds(self, algorithm, mutual):
        policy = Policy(credentials=MUTUAL)
        wanted = Credentials("host", SECRET, algorithms=(algorithm,))
        if mutual:
            wanted = Credentials("host", SECRET, "disk", OTHER_SECRET, (algorithm,))
        pair = Pair(settings(credentials=wanted), Target(policy))
        logged_in(pair)

    @pytest.mark.parametrize(
        "wrong", [Credentials("host", OTHER_SECRET), Credentials("nobody", SECRET)]
    )
    def test_wrong_credentials_are_rejected(self, wrong):
        pair = Pair(settings(credentials=wrong), Target(Policy(credentials=ONE_WAY)))
        assert pair.log_in() == [LoginFailed(LoginStatus.AUTHENTICATION_FAILURE, None)]
        assert pair.initiator.closed

    def test_target_with_a_wrong_secret_is_rejected(self):
        impostor = Credentials("host", SECRET, "disk", b"not the mutual secret")
        pair = Pair(settings(credentials=MUTUAL), Target(Policy(credentials=impostor)))
        (event,) = pair.log_in()
        assert isinstance(event, TargetFailed)
        assert "did not authenticate itself" in str(event.error)

    def test_login_fails_if_the_target_rejects_a_required_digest(self):
        target = Target(Policy(Limits(header_digest="None")))
        pair = Pair(settings(limits=Limits(header_digest="CRC32C")), target)
        (event,) = pair.log_in()
        assert isinstance(event, TargetFailed)


class TestCommands:
    @pytest.mark.slow(after=1)
    @CHUNKS
    @pytest.mark.parametrize("immediate_data", [True, False])
    @pytest.mark.parametrize("initial_r2t", [True, False])
    @pytest.mark.parametrize("digest", ["CRC32C", "None"])
    def test_written_data_can_be_read(self, chunk_length, immediate_data, initial_r2t, digest):
        limits = Limits(
            header_digest=digest,
            data_digest=digest,
            initial_r2t=initial_r2t,
            immediate_data=immediate_data,
            max_recv_data_segment_length=512,
            max_burst_length=2048,
            first_burst_length=1024,
            max_outstanding_r2t=2,
        )
        pair = logged_in(Pair(settings(limits=limits), Target(Policy(limits)), chunk_length))
        content = PATTERN * 11
        pair.initiator.command(0, write_10(5, 11), data_out=content)
        assert finished(pair).status == 0
        assert pair.target.disk.content[5 * BLOCK_LENGTH : 16 * BLOCK_LENGTH] == content
        pair.initiator.command(0, read_10(5, 11), read_length=len(content))
        event = finished(pair)
        assert (event.status, bytes(event.data), event.residual_bytes) == (0, content, 0)

    def test_sense_data_arrives(self):
        pair = logged_in(Pair(settings()))
        pair.initiator.command(0, b"\xff" + bytes(5))
        event = finished(pair)
        assert event.status == CHECK_CONDITION
        assert event.sense[2] == 5

    @pytest.mark.parametrize(("expected", "residual"), [(4096, -2048), (512, 1536), (2048, 0)])
    def test_reads_report_underflow_and_overflow(self, expected, residual):
        pair = logged_in(Pair(settings()))
        pair.initiator.command(0, read_10(0, 4), read_length=expected)
        event = finished(pair)
        assert event.residual_bytes == residual
        assert len(event.data) == min(expected, 2048)

    def test_commands_wait_while_the_window_is_closed(self):
        target = Target(Policy(queue_depth=2))
        target.held = True
        pair = logged_in(Pair(settings(), target))
        tags = [pair.initiator.command(0, TEST_UNIT_READY) for _ in range(5)]
        assert pair.run() == []
        assert [command.itt for command in target.commands] == tags[:2]
        target.held = False
        ended = feed(pair.initiator, target.answer(target.commands[0]))
        ended += pair.run()
        ended += feed(pair.initiator, target.answer(target.commands[0]))
        ended += pair.run()
        assert sorted(event.itt for event in ended if isinstance(event, CommandFinished)) == tags

    def test_a_long_cdb_is_sent_in_an_ahs(self):
        target = Target()
        target.held = True
        pair = logged_in(Pair(settings(), target))
        cdb = bytes([0x7F, *range(1, 31)])
        pair.initiator.command(0, cdb)
        pair.run()
        assert target.commands[0].cdb == cdb


class TestOtherRequests:
    @CHUNKS
    def test_ping_is_echoed(self, chunk_length):
        pair = logged_in(Pair(settings(), chunk_length=chunk_length))
        itt = pair.initiator.nop_out(b"hello")
        assert pair.run() == [PingReturned(itt, b"hello")]

    def test_ping_from_the_target_gets_a_response(self):
        pair = logged_in(Pair(settings()))
        assert pair.target.connection.ping()
        assert pair.run() == []
        assert pair.target.connection.ping(), "the first one was answered"

    @CHUNKS
    def test_discovery_response_can_span_several_pdus(self, chunk_length):
        targets = {f"iqn.2026-11.lab.example:{n:04}": [f"10.0.0.{n}:3260,1"] for n in range(40)}
        limits = Limits(max_recv_data_segment_length=512)
        pair = Pair(
            settings(target_name=None, limits=limits), Target(Policy(targets=targets)), chunk_length
        )
        logged_in(pair)
        itt = pair.initiator.send_targets()
        (event,) = pair.run()
        expected = []
        for name, (address,) in targets.items():
            expected += [("TargetName", name), ("TargetAddress", address)]
        assert event == TextFinished(itt, expected)

    def test_abort_task_removes_the_command_from_the_target(self):
        target = Target()
        target.held = True
        pair = logged_in(Pair(settings(), target))
        tag = pair.initiator.command(0, TEST_UNIT_READY)
        pair.run()
        itt = pair.initiator.task_management(TaskManagement.ABORT_TASK, 0, tag)
        assert pair.run() == [TaskManagementFinished(itt, 0)]
        assert target.commands == []

    def test_an_abort_carries_the_cmd_sn_of_its_task(self):
        pair = logged_in(Pair(settings(limits=Limits("None", "None"))))
        pair.initiator.command(0, TEST_UNIT_READY)
        tag = pair.initiator.command(0, TEST_UNIT_READY)
        pair.initiator.take_outgoing()
        pair.initiator.task_management(TaskManagement.ABORT_TASK, 0, tag)
        request = TaskManagementRequest.unpack(b"".join(pair.initiator.take_outgoing()))
        assert request.ref_cmd_sn == 2

    def test_a_forgotten_command_is_not_sent_when_the_window_opens(self):
        target = Target(Policy(queue_depth=1))
        target.held = True
        pair = logged_in(Pair(settings(), target))
        tags = [pair.initiator.command(0, TEST_UNIT_READY) for _ in range(3)]
        pair.run()
        pair.initiator.forget(tags[1])
        target.held = False
        ended = feed(pair.initiator, target.answer(target.commands[0])) + pair.run()
        assert [e.itt for e in ended if isinstance(e, CommandFinished)] == [tags[0], tags[2]]
        assert not pair.initiator.commands

    def test_thousands_of_targets_can_be_discovered(self):
        targets = {f"iqn.2026-11.lab.example:{n:04}": [f"10.0.0.1:3260,{n}"] for n in range(2000)}
        pair = logged_in(Pair(settings(target_name=None), Target(Policy(targets=targets))))
        pair.initiator.send_targets()
        (event,) = pair.run()
        assert isinstance(event, TextFinished)
        assert len(event.pairs) == 4000

    def test_logout_closes_the_connection(self):
        pair = logged_in(Pair(settings()))
        itt = pair.initiator.logout()
        (event,) = pair.run()
        assert isinstance(event, LogoutFinished)
        assert (event.itt, event.response) == (itt, 0)
        assert pair.initiator.closed

    def test_logout_request_from_the_target_is_an_event(self):
        pair = logged_in(Pair(settings()))
        pair.target.connection.request_logout(5)
        assert pair.run() == [AsyncMessageReceived(1, 0, (0, 0, 5), b"")]


class TestResponseToAbortedCommand:
    """A target must not respond to an aborted command, but some do."""

    def send_late_response(self, pair, pdu):
        """Return the event for a late response, or else for the ping that follows it."""
        engine = pair.initiator
        pdu.itt = engine.command(0, read_10(0, 1), read_length=512)
        engine.forget(pdu.itt)
        pdu.stat_sn = engine.writer.exp_stat_sn
        pdu.exp_cmd_sn, pdu.max_cmd_sn = engine.writer.exp_cmd_sn, engine.writer.max_cmd_sn
        counts = isinstance(pdu, ScsiResponse) or bool(pdu.flags & 1)
        ping = engine.nop_out()
        following = NopIn(itt=ping, stat_sn=pdu.stat_sn + counts)
        return feed(engine, frame(pdu, b"") + frame(following))[0]

    @pytest.mark.parametrize(
        "pdu",
        [
            ScsiResponse(),
            DataIn(flags=0x80),
            DataIn(flags=0x81),
            ReadyToTransfer(flags=0x80, desired_length=512, ttt=1),
        ],
    )
    @pytest.mark.parametrize("strict", [True, False])
    def test_is_ignored_unless_strict(self, pdu, strict):
        pair = logged_in(Pair(settings(limits=Limits("None", "None"), strict=strict)))
        event = self.send_late_response(pair, replace(pdu))
        assert isinstance(event, TargetFailed if strict else PingReturned)


class TestBrokenTarget:
    def test_wrong_stat_sn_fails_the_connection(self):
        pair = logged_in(Pair(settings(limits=Limits("None", "None"))))
        itt = pair.initiator.command(0, TEST_UNIT_READY)
        stat_sn = pair.initiator.writer.exp_stat_sn + 1
        (event,) = feed(pair.initiator, frame(ScsiResponse(itt=itt, stat_sn=stat_sn)))
        assert isinstance(event, TargetFailed)
        assert "StatSN" in str(event.error)

    def test_reject_without_a_complete_header_fails_the_connection(self):
        pair = logged_in(Pair(settings(limits=Limits("None", "None"))))
        stat_sn = pair.initiator.writer.exp_stat_sn
        (event,) = feed(pair.initiator, frame(Reject(stat_sn=stat_sn), bytes(47)))
        assert isinstance(event, TargetFailed)
        assert "Reject" in str(event.error)

    def test_truncated_sense_length_is_ignored(self):
        pair = logged_in(Pair(settings(limits=Limits("None", "None"))))
        itt = pair.initiator.command(0, TEST_UNIT_READY)
        response = ScsiResponse(itt=itt, status=2, stat_sn=pair.initiator.writer.exp_stat_sn)
        (event,) = feed(pair.initiator, frame(response, b"\0"))
        assert isinstance(event, CommandFinished)
        assert (event.status, event.sense) == (2, b"")

    def test_response_to_an_unknown_command_fails_the_connection(self):
        pair = logged_in(Pair(settings(limits=Limits("None", "None"))))
        stat_sn = pair.initiator.writer.exp_stat_sn
        (event,) = feed(pair.initiator, frame(ScsiResponse(itt=77, stat_sn=stat_sn)))
        assert isinstance(event, TargetFailed)
