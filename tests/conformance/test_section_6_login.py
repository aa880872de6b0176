"""RFC 7143 section 6 (login and negotiation) and the login PDUs of sections 11.12 and 11.13."""

import pytest

from pyiscsi_target.iscsi.chap import Credentials
from pyiscsi_target.iscsi.constants import CONTINUE, TRANSIT, LoginStatus, Opcode
from pyiscsi_target.iscsi.keys import Limits
from pyiscsi_target.iscsi.pdu import (
    BY_OPCODE,
    LoginRequest,
    LoginResponse,
    NopOut,
    stage_flags,
)
from pyiscsi_target.iscsi.target.events import LoginFailed, LoginHeld, SessionRequested
from pyiscsi_target.iscsi.target.login import TargetMoved
from pyiscsi_target.iscsi.target.session import TargetSession
from pyiscsi_target.iscsi.text import decode_pairs, encode_pairs
from tests.support.protocol.engine import (
    DISCOVERY_NAMES,
    INITIATOR_NAME,
    ISID,
    TARGET_NAME,
    TSIH,
    EnginePeer,
    Policy,
    Target,
    names,
)
from tests.support.protocol.pdus import decode_stream

SECURITY_ONLY = stage_flags(0, 0)
OPERATIONAL_ONLY = stage_flags(1, 0)
SECURE = Policy(credentials=Credentials("host", b"a secret of some length"))


def transit(current, following):
    return TRANSIT | stage_flags(current, following)


TO_OPERATIONAL, TO_FULL_FEATURE = transit(0, 1), transit(1, 3)


def keys_of(reply):
    return dict(decode_pairs(reply[1]))


def failure_status(peer, pairs, flags=TO_FULL_FEATURE, **fields):
    """Return the status of a login that must fail and close the connection."""
    response, data = peer.login(pairs, flags, **fields)
    assert data == b""
    assert not response.flags & TRANSIT
    assert peer.closed
    return int(response.status)


class TestLoginPhaseStart:
    @pytest.mark.parametrize(
        "pdu", [cls() for opcode, cls in BY_OPCODE.items() if opcode != Opcode.LOGIN_REQUEST]
    )
    def test_6_3_other_pdu_before_login_closes_the_connection_silently(self, pdu):
        """RFC 7143 6.3: If the first PDU is not a Login Request, the connection is closed without a
        response.
        """
        peer = EnginePeer()
        assert peer.send(pdu) == []
        assert peer.closed

    def test_6_3_other_pdu_during_login_is_rejected(self):
        """RFC 7143 6.3: Another PDU during the login gets a Login Response "invalid during login",
        and the connection is closed.
        """
        peer = EnginePeer()
        peer.login(names(), OPERATIONAL_ONLY)
        ((response, _),) = peer.send(NopOut(itt=5))
        assert isinstance(response, LoginResponse)
        assert response.status == LoginStatus.INVALID_DURING_LOGIN
        assert peer.closed

    @pytest.mark.parametrize("missing", ["InitiatorName", "TargetName"])
    def test_6_3_1_first_request_must_name_the_initiator_and_the_target(self, missing):
        """RFC 7143 6.3.1: The first request identifies the initiator and, in a normal session, the
        target.
        """
        pairs = [pair for pair in names() if pair[0] != missing]
        assert failure_status(EnginePeer(), pairs) == LoginStatus.MISSING_PARAMETER

    def test_6_3_1_session_type_defaults_to_normal(self):
        target = Target()
        peer = EnginePeer(target)
        peer.login([pair for pair in names() if pair[0] != "SessionType"])
        assert target.connection.login_result is not None
        assert not target.connection.login_result.discovery

    def test_11_13_5_unknown_target_fails_the_login(self):
        """RFC 7143 11.13.5: A Login Response with a status class other than 0 closes the
        connection.
        """
        pairs = names(target_name="iqn.2026-11.lab.example:nothing")
        assert failure_status(EnginePeer(), pairs) == LoginStatus.NOT_FOUND


ELSEWHERE = "[2001:db8::1]:3260"


def held_login(flags=TO_OPERATIONAL, **policy):
    """Return a login that is held until the server knows which gateway owns the target."""
    peer = EnginePeer(Target(Policy(held=True, **policy)))
    request = LoginRequest(flags=flags, isid=ISID, itt=7, cmd_sn=1)
    assert peer.send(request, encode_pairs(names())) == []
    assert peer.target.events == [LoginHeld(INITIATOR_NAME, TARGET_NAME)]
    return peer


def pending_response(peer):
    ((response, data),) = decode_stream(peer.target.sent())
    assert isinstance(response, LoginResponse)
    return response, dict(decode_pairs(data))


class TestRedirection:
    @pytest.mark.parametrize("credentials", [None, Credentials("host", b"a secret of some length")])
    def test_11_13_5_moved_target_redirects_the_login(self, credentials):
        """RFC 7143 11.13.5: "Target moved temporarily" contains the new address. It may precede
        authentication, and ends the login.
        """
        peer = held_login(credentials=credentials)
        failed = peer.target.connection.refuse_session(TargetMoved(ELSEWHERE))
        assert (failed.initiator_name, failed.target_name) == (INITIATOR_NAME, TARGET_NAME)
        response, keys = pending_response(peer)
        assert response.status == 0x0101
        assert (response.flags & TRANSIT, response.itt, response.isid) == (0, 7, ISID)
        assert keys.keys() == {"TargetAddress"}
        assert peer.send(LoginRequest(flags=transit(0, 1), isid=ISID, itt=7)) == []

    def test_13_8_the_address_has_no_portal_group_tag(self):
        """RFC 7143 13.8: In a redirection, TargetAddress has no portal group tag."""
        peer = held_login()
        peer.target.connection.refuse_session(TargetMoved(ELSEWHERE))
        assert pending_response(peer)[1] == {"TargetAddress": ELSEWHERE}

    @pytest.mark.parametrize("status", [LoginStatus.AUTHORIZATION_FAILURE, LoginStatus.NOT_FOUND])
    def test_denied_initiator_is_not_redirected(self, status):
        peer = EnginePeer(Target(Policy(held=True, refusals={INITIATOR_NAME: status})))
        assert failure_status(peer, names()) == status

    def test_a_discovery_is_not_held(self):
        EnginePeer(Target(Policy(held=True))).login(DISCOVERY_NAMES)

    def test_a_login_continues_after_it_was_held(self):
        peer = held_login(portal_group_tag=7)
        assert peer.target.connection.resume_login() is None
        response, keys = pending_response(peer)
        assert (response.status, response.flags) == (0, transit(0, 1))
        assert keys["TargetPortalGroupTag"] == "7"
        response, _ = peer.login(flags=transit(1, 3), itt=7)
        assert (response.status, response.tsih) == (0, TSIH)

    def test_single_request_login_completes_after_it_is_resumed(self):
        peer = held_login(transit(1, 3))
        event = peer.target.connection.resume_login()
        assert isinstance(event, SessionRequested)
        peer.target.connection.accept_session(TSIH, TargetSession(event.login_result.parameters))
        assert pending_response(peer)[0].tsih == TSIH

    def test_access_is_checked_again_when_a_held_login_resumes(self):
        peer = held_login(refusals=(refusals := {}))
        refusals[INITIATOR_NAME] = LoginStatus.AUTHORIZATION_FAILURE
        assert isinstance(peer.target.connection.resume_login(), LoginFailed)
        assert pending_response(peer)[0].status == LoginStatus.AUTHORIZATION_FAILURE

    def test_request_during_a_held_login_fails_it(self):
        peer = held_login()
        response, _ = peer.login(flags=transit(0, 1), itt=7)
        assert response.status == LoginStatus.INITIATOR_ERROR
        assert peer.closed


class TestStages:
    @pytest.mark.parametrize(
        ("current", "following"), [(0, 0), (1, 0), (1, 1), (0, 2), (1, 2), (2, 3), (3, 3), (2, 1)]
    )
    def test_11_12_3_illegal_transitions_are_rejected(self, current, following):
        """RFC 7143 11.12.3: The only legal stage transitions are 0 to 1, 0 to 3 and 1 to 3."""
        assert failure_status(EnginePeer(), names(), transit(current, following)) == 0x0200

    def test_6_3_login_cannot_return_to_an_earlier_stage(self):
        """RFC 7143 6.3: A login never returns to an earlier stage."""
        peer = EnginePeer()
        peer.login(names(), transit(0, 1))
        assert failure_status(peer, [], transit(0, 3)) == LoginStatus.INITIATOR_ERROR

    def test_11_13_6_t_bit_is_set_only_in_response_to_the_t_bit(self):
        """RFC 7143 11.13.6: A Login Response has the T bit only if the request has it."""
        peer = EnginePeer()
        for pairs in (names(), []):
            response, _ = peer.login(pairs, SECURITY_ONLY)
            assert response.flags == SECURITY_ONLY

    def test_6_3_2_security_stage_continues_until_authentication_succeeds(self):
        """RFC 7143 6.3.2: The security stage ends only after successful authentication."""
        peer = EnginePeer(Target(SECURE))
        reply = peer.login([*names(), ("AuthMethod", "CHAP")], transit(0, 1))
        assert not reply[0].flags & TRANSIT
        assert keys_of(reply)["AuthMethod"] == "CHAP"

    def test_6_3_skipping_required_authentication_fails_the_login(self):
        """RFC 7143 6.3.2: A login that skips the required authentication is rejected."""
        assert (
            failure_status(EnginePeer(Target(SECURE)), names())
            == LoginStatus.AUTHENTICATION_FAILURE
        )

    def test_6_3_3_operational_keys_are_not_negotiated_in_the_security_stage(self):
        """RFC 7143 6.3.3: Operational keys are negotiated in the operational stage."""
        peer = EnginePeer(Target(SECURE))
        reply = peer.login([*names(), ("HeaderDigest", "CRC32C")], SECURITY_ONLY)
        assert keys_of(reply).get("HeaderDigest") in (None, "Reject")

    def test_7_12_endless_login_is_terminated(self):
        """RFC 7143 7.12: A failed or endless negotiation ends the login with an initiator error."""
        peer = EnginePeer()
        peer.login(names(), OPERATIONAL_ONLY)
        for _ in range(200):
            if peer.closed:
                break
            peer.login([], OPERATIONAL_ONLY)
        assert peer.closed
        assert isinstance(peer.target.events[-1], LoginFailed)


class TestLoginHeader:
    @pytest.mark.parametrize("version_min", [1, 255])
    def test_11_12_4_login_without_a_common_version_is_rejected(self, version_min):
        """RFC 7143 11.12.4: A login without a common version is rejected. The response contains the
        lowest supported version.
        """
        peer = EnginePeer()
        response, _ = peer.login(names(), version_max=255, version_min=version_min)
        assert response.status == LoginStatus.UNSUPPORTED_VERSION
        assert (response.version_max, response.version_active) == (0, 0)
        assert peer.closed

    def test_11_13_2_the_common_version_is_active(self):
        response, _ = EnginePeer().login(names(), version_max=3)
        assert (response.status, response.version_max, response.version_active) == (0, 0, 0)

    def test_11_13_3_a_new_tsih_comes_with_the_last_response_only(self):
        """RFC 7143 11.13.3: Only the final Login Response contains the new TSIH."""
        peer = EnginePeer()
        assert peer.login(names(), transit(0, 1))[0].tsih == 0
        assert peer.login([], transit(1, 3))[0].tsih == TSIH != 0

    def test_11_13_isid_and_task_tag_are_copied(self):
        """RFC 7143 11.13: A Login Response repeats the ISID and task tag of its request."""
        response, _ = EnginePeer().login(names(), itt=0x11223344)
        assert (response.isid, response.itt) == (ISID, 0x11223344)

    @pytest.mark.parametrize("change", [{"isid": bytes(6)}, {"tsih": 7}, {"cid": 9}])
    def test_6_3_changed_isid_tsih_or_cid_fails_the_login(self, change):
        """RFC 7143 11.12.5: ISID, TSIH and CID stay the same during a login."""
        peer = EnginePeer()
        peer.login(names(), transit(0, 1))
        assert failure_status(peer, [], transit(1, 3), **change) == LoginStatus.INITIATOR_ERROR

    def test_11_13_a_task_tag_that_changes_during_the_login_is_echoed(self):
        """iSCSIConsole uses a new tag for each request."""
        peer = EnginePeer()
        first, _ = peer.login(names(), transit(0, 1), itt=5)
        last, _ = peer.login([], transit(1, 3), itt=6)
        assert (first.itt, last.itt, last.status, last.tsih) == (5, 6, 0, TSIH)

    @pytest.mark.parametrize("expected", [0, 7, 0xFFFFFFFF])
    def test_11_13_4_the_first_stat_sn_is_the_one_that_the_initiator_expects(self, expected):
        """The RFC allows any value, but DiscUtils accepts only this one."""
        response, _ = EnginePeer().login(names(), exp_stat_sn=expected)
        assert response.stat_sn == expected

    def test_11_12_8_login_sets_the_initial_cmd_sn(self):
        """RFC 7143 11.12.8: The CmdSN of the leading login is the session's initial CmdSN."""
        peer = EnginePeer()
        peer.cmd_sn = 0xFFFFFFFF
        response = peer.log_in()
        assert response.exp_cmd_sn == 0xFFFFFFFF
        assert response.max_cmd_sn == (0xFFFFFFFF + 127) & 0xFFFFFFFF

    def test_11_13_4_stat_sn_counts_every_response(self):
        """RFC 7143 11.13.4: StatSN also counts Login Responses, and continues in full feature
        phase.
        """
        peer = EnginePeer()
        first, _ = peer.login(names(), transit(0, 1))
        second, _ = peer.login([], transit(1, 3))
        peer.itt = 1
        ((ping, _),) = peer.request(NopOut(Opcode.NOP_OUT | 0x40, itt=1))
        assert second.stat_sn == (first.stat_sn + 1) & 0xFFFFFFFF
        assert ping.stat_sn == (first.stat_sn + 2) & 0xFFFFFFFF


class TestTextOverManyPdus:
    def test_11_12_2_continued_request_gets_empty_responses(self):
        """RFC 7143 11.12.2: A Login Request with the C bit gets an empty response."""
        peer = EnginePeer()
        text = encode_pairs([*names(), ("HeaderDigest", "None")])
        parts = [text[:30], text[30:31], text[31:]]
        for part in parts[:-1]:
            ((response, data),) = peer.send(
                LoginRequest(flags=CONTINUE | OPERATIONAL_ONLY, isid=ISID, cmd_sn=1), part
            )
            assert (data, response.status, response.flags) == (b"", 0, OPERATIONAL_ONLY)
        ((response, data),) = peer.send(
            LoginRequest(flags=transit(1, 3), isid=ISID, cmd_sn=1), parts[-1]
        )
        assert response.flags == transit(1, 3)
        assert keys_of((response, data))["HeaderDigest"] == "None"

    def test_11_12_1_t_and_c_exclude_each_other(self):
        """RFC 7143 11.12.1: A Login Request must not have both the T bit and the C bit."""
        assert failure_status(EnginePeer(), names(), transit(1, 3) | CONTINUE) == 0x0200

    def test_11_13_7_long_response_is_split(self):
        """RFC 7143 11.13.7: A long response is split. All parts but the last have the C bit."""
        peer = EnginePeer()
        offers = [(f"X-example.lab.continued.{n}", "1") for n in range(240)]
        text = encode_pairs([*names(), *offers[:120]]), encode_pairs(offers[120:])
        reply = peer.send(
            LoginRequest(flags=CONTINUE | OPERATIONAL_ONLY, isid=ISID, cmd_sn=1), text[0]
        )[0]
        assert reply[1] == b""
        reply = peer.send(LoginRequest(flags=transit(1, 3), isid=ISID, cmd_sn=1), text[1])[0]
        assert reply[0].flags & CONTINUE
        collected = reply[1]
        while reply[0].flags & CONTINUE:
            assert not reply[0].flags & TRANSIT
            assert len(reply[1]) <= 8192
            reply = peer.login([], transit(1, 3))
            collected += reply[1]
        assert reply[0].flags == transit(1, 3)
        assert sum(value == "NotUnderstood" for _, value in decode_pairs(collected)) == 240

    def test_6_1_invalid_key_name_fails_the_login(self):
        """RFC 7143 6.1: A key name that violates the text format fails the login."""
        assert (
            failure_status(EnginePeer(), [*names(), ("-NotAKey", "1")])
            == LoginStatus.INITIATOR_ERROR
        )


class TestNegotiation:
    def test_6_2_unknown_keys_are_answered_not_understood(self):
        """RFC 7143 6.2: An unknown key gets the response NotUnderstood."""
        keys = keys_of(EnginePeer().login([*names(), ("X-com.example.knob", "7")]))
        assert keys["X-com.example.knob"] == "NotUnderstood"

    def test_6_2_a_key_is_negotiated_once(self):
        """RFC 7143 6.2: A key is negotiated or declared once per login. Repeating it is a protocol
        error.
        """
        pairs = [*names(), ("MaxBurstLength", "65536"), ("MaxBurstLength", "65536")]
        assert failure_status(EnginePeer(), pairs) == LoginStatus.INITIATOR_ERROR

    @pytest.mark.parametrize(
        ("key", "value"),
        [
            ("MaxBurstLength", "511"),
            ("MaxBurstLength", "16777216"),
            ("FirstBurstLength", "many"),
            ("MaxConnections", "0"),
            ("MaxOutstandingR2T", "-1"),
            ("DefaultTime2Wait", "3601"),
            ("ErrorRecoveryLevel", "3"),
            ("InitialR2T", "yes"),
            ("ImmediateData", "1"),
            ("HeaderDigest", "CRC64"),
        ],
    )
    def test_6_2_inadmissible_value_is_rejected(self, key, value):
        """RFC 7143 6.2: A value that is not allowed gets the response Reject."""
        assert keys_of(EnginePeer().login([*names(), (key, value)]))[key] == "Reject"

    def test_6_2_1_the_first_supported_value_of_a_list_wins(self):
        """RFC 7143 6.2.1: The target chooses the first value of a list that it supports."""
        pairs = [*names(), ("HeaderDigest", "X#y,None,CRC32C"), ("DataDigest", "CRC32C,None")]
        keys = keys_of(EnginePeer().login(pairs))
        assert (keys["HeaderDigest"], keys["DataDigest"]) == ("None", "CRC32C")

    def test_6_2_declarations_are_not_answered(self):
        """RFC 7143 6.2: Declarations get no response."""
        declared = [("InitiatorAlias", "me"), ("MaxRecvDataSegmentLength", "65536")]
        keys = keys_of(EnginePeer().login([*names(), *declared]))
        assert "InitiatorAlias" not in keys
        assert keys["MaxRecvDataSegmentLength"] == str(Limits().max_recv_data_segment_length)

    def test_6_2_2_hexadecimal_numbers_are_accepted(self):
        """RFC 7143 6.1: Numbers may be decimal or hexadecimal."""
        keys = keys_of(EnginePeer().login([*names(), ("MaxBurstLength", "0x10000")]))
        assert keys["MaxBurstLength"] == "65536"

    def test_4_2_7_1_names_are_case_insensitive(self):
        """RFC 7143 4.2.7.1: iSCSI names are compared in their normalized form."""
        target = Target()
        EnginePeer(target).login(names(TARGET_NAME.upper(), INITIATOR_NAME.upper()))
        assert target.connection.login_result is not None
        assert target.connection.login_result.initiator_name == INITIATOR_NAME
