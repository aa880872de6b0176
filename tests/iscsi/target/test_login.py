"""The target's side of the login: stages, continuation, authentication and errors."""

from dataclasses import fields

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pyiscsi_target.iscsi.chap import Credentials, chap_response
from pyiscsi_target.iscsi.constants import CONTINUE, TRANSIT, LoginStatus, Stage
from pyiscsi_target.iscsi.keys import Limits
from pyiscsi_target.iscsi.pdu import LoginRequest
from pyiscsi_target.iscsi.target.login import LOGIN_SEGMENT_LENGTH, NAME_LENGTH, TargetLogin
from pyiscsi_target.iscsi.text import (
    TEXT_TOTAL_LENGTH,
    Pairs,
    ProtocolError,
    decode_pairs,
    encode_pairs,
    format_binary,
    parse_binary,
)
from tests.support.protocol.engine import (
    DISCOVERY_NAMES,
    INITIATOR_NAME,
    ISID,
    TARGET_NAME,
    Policy,
    Randomness,
    names,
)

SECRET = b"a secret of some length"
CREDENTIALS = Credentials("host", SECRET, "disk", b"another secret")
SECURITY, OPERATIONAL, FULL_FEATURE = Stage.SECURITY, Stage.OPERATIONAL, Stage.FULL_FEATURE
RESERVED_STAGE = 2


def stay(stage):
    return stage << 2


def move(current, following):
    return TRANSIT | current << 2 | following


TO_OPERATIONAL = move(SECURITY, OPERATIONAL)
TO_FULL_FEATURE = move(OPERATIONAL, FULL_FEATURE)
SECURITY_TO_FULL_FEATURE = move(SECURITY, FULL_FEATURE)
UNKNOWN: Pairs = [(f"X-key-{number}", "v") for number in range(60)]
SMALL = ("MaxRecvDataSegmentLength", "512")
LEGAL_MOVES = {(SECURITY, OPERATIONAL), (SECURITY, FULL_FEATURE), (OPERATIONAL, FULL_FEATURE)}


class LoginDriver:
    """A login, with requests that differ only in flags and keys."""

    def __init__(self, **policy):
        self.login = TargetLogin(Policy(**policy), Randomness())

    def send(self, flags, pairs=b"", **header):
        text = pairs if isinstance(pairs, bytes) else encode_pairs(pairs)
        request = LoginRequest(**{"flags": flags, "isid": ISID, "itt": 1, "cid": 1, **header})
        return self.login.receive(request, text)

    def failure_status(self, flags, pairs=b"", **header):
        with pytest.raises(ProtocolError) as caught:
            self.send(flags, pairs, **header)
        assert self.login.login_result is None
        return caught.value.status

    def chap(self, **changes):
        """Do both CHAP steps. The second request has the T bit."""
        challenge_keys = dict(decode_pairs(self.send(stay(SECURITY), [("CHAP_A", "7")]).data))
        challenge = parse_binary(challenge_keys["CHAP_C"])
        proof = chap_response("7", int(challenge_keys["CHAP_I"]), SECRET, challenge)
        keys = {"CHAP_N": "host", "CHAP_R": format_binary(proof), **changes}
        return self.send(SECURITY_TO_FULL_FEATURE, [*keys.items()])


def keys_of(reply):
    return dict(decode_pairs(reply.data))


class TestStages:
    @pytest.mark.parametrize(
        "path",
        [
            [SECURITY_TO_FULL_FEATURE],
            [TO_FULL_FEATURE],
            [TO_OPERATIONAL, TO_FULL_FEATURE],
            [stay(SECURITY), SECURITY_TO_FULL_FEATURE],
            [stay(OPERATIONAL), stay(OPERATIONAL), TO_FULL_FEATURE],
            [stay(SECURITY), TO_OPERATIONAL, stay(OPERATIONAL), TO_FULL_FEATURE],
        ],
    )
    def test_every_legal_stage_sequence_is_accepted(self, path):
        driver = LoginDriver()
        pairs = names()
        for flags in path:
            reply = driver.send(flags, pairs)
            assert reply.flags == flags
            pairs = []
        assert reply.agreed
        assert driver.login.stage is FULL_FEATURE

    @pytest.mark.parametrize(
        ("current", "following"),
        [
            (current, following)
            for current in range(4)
            for following in range(4)
            if (current, following) not in LEGAL_MOVES
        ],
    )
    def test_illegal_stage_transition_is_rejected(self, current, following):
        status = LoginDriver().failure_status(move(current, following), names())
        assert status == LoginStatus.INITIATOR_ERROR

    @pytest.mark.parametrize(
        ("first", "second"),
        [
            (stay(SECURITY), stay(OPERATIONAL)),
            (stay(SECURITY), TO_FULL_FEATURE),
            (stay(OPERATIONAL), stay(SECURITY)),
            (TO_OPERATIONAL, stay(SECURITY)),
            (TO_OPERATIONAL, SECURITY_TO_FULL_FEATURE),
            (TO_OPERATIONAL, stay(FULL_FEATURE)),
            (TO_OPERATIONAL, stay(RESERVED_STAGE)),
        ],
    )
    def test_csg_must_be_the_current_stage(self, first, second):
        driver = LoginDriver()
        driver.send(first, names())
        assert driver.failure_status(second) == LoginStatus.INITIATOR_ERROR

    def test_nsg_is_ignored_without_the_t_bit(self):
        reply = LoginDriver().send(stay(OPERATIONAL) | RESERVED_STAGE, names())
        assert reply.flags == stay(OPERATIONAL)


class TestIdentity:
    def test_login_result_identifies_the_session(self):
        driver = LoginDriver()
        driver.send(TO_FULL_FEATURE, names(), tsih=5, cid=6)
        login_result = driver.login.login_result
        assert login_result is not None
        assert (login_result.isid, login_result.tsih, login_result.cid) == (ISID, 5, 6)
        assert login_result.initiator_name == INITIATOR_NAME
        assert login_result.options.name == TARGET_NAME
        assert not login_result.discovery
        assert login_result.initiator_port_name == f"{INITIATOR_NAME},i,0x{ISID.hex()}"


class TestRejections:
    """Each reason has its status of section 11.13.5."""

    @pytest.mark.parametrize(
        ("pairs", "status"),
        [
            ([], LoginStatus.MISSING_PARAMETER),
            (names()[1:], LoginStatus.MISSING_PARAMETER),
            (names()[:2], LoginStatus.MISSING_PARAMETER),
            (names(initiator_name=""), LoginStatus.MISSING_PARAMETER),
            (names(target_name=""), LoginStatus.MISSING_PARAMETER),
            (names(target_name="iqn.2026-11.lab.example:other"), LoginStatus.NOT_FOUND),
            (names(initiator_name="x" * (NAME_LENGTH + 1)), LoginStatus.INITIATOR_ERROR),
            (names(initiator_name="iqn.a b"), LoginStatus.INITIATOR_ERROR),
            (names(initiator_name="iqn.a\x07b"), LoginStatus.INITIATOR_ERROR),
            # a comma ends the name in a SCSI port name: `<name>,i,0x<ISID>`
            (names(initiator_name="iqn.a,i,0x400001370000"), LoginStatus.INITIATOR_ERROR),
            ([names()[0], ("SessionType", "Odd")], LoginStatus.SESSION_TYPE_NOT_SUPPORTED),
            ([*names(), names()[0], ("InitiatorName", "iqn.other")], LoginStatus.INITIATOR_ERROR),
            ([*names(), ("InitiatorAlias", "Reject")], LoginStatus.INITIATOR_ERROR),
            ([*names(), ("MaxRecvDataSegmentLength", "1")], LoginStatus.INITIATOR_ERROR),
            (names(target_name="x" * (NAME_LENGTH + 1)), LoginStatus.INITIATOR_ERROR),
            (names(target_name="iqn.a\x07b"), LoginStatus.INITIATOR_ERROR),
            (b"InitiatorName\0", LoginStatus.INITIATOR_ERROR),
            (b"InitiatorName=\xff\0", LoginStatus.INITIATOR_ERROR),
        ],
    )
    @pytest.mark.parametrize("flags", [SECURITY_TO_FULL_FEATURE, TO_FULL_FEATURE])
    def test_invalid_first_request_is_rejected_with_its_status(self, flags, pairs, status):
        assert LoginDriver().failure_status(flags, pairs) == status

    @pytest.mark.parametrize(
        "status", [status for status in LoginStatus if status is not LoginStatus.SUCCESS]
    )
    def test_policy_rejection_sets_the_login_status(self, status):
        driver = LoginDriver(refusals={INITIATOR_NAME: status})
        assert driver.failure_status(TO_FULL_FEATURE, names()) == status

    def test_names_of_a_rejected_login_are_recorded(self):
        driver = LoginDriver(refusals={INITIATOR_NAME: LoginStatus.AUTHORIZATION_FAILURE})
        driver.failure_status(TO_FULL_FEATURE, names())
        assert driver.login.initiator_name == INITIATOR_NAME
        assert driver.login.target_name == TARGET_NAME

    @pytest.mark.parametrize("flags", [stay(OPERATIONAL), TO_FULL_FEATURE])
    def test_names_cannot_change_after_the_first_request(self, flags):
        driver = LoginDriver()
        driver.send(stay(OPERATIONAL), names())
        other = [("TargetName", "iqn.2026-11.lab.example:other")]
        assert driver.failure_status(flags, other) == LoginStatus.INITIATOR_ERROR

    def test_the_session_type_must_be_in_the_first_request(self):
        driver = LoginDriver()
        driver.send(stay(OPERATIONAL), [names()[0], names()[2]])
        late = [("SessionType", "Discovery")]
        assert driver.failure_status(stay(OPERATIONAL), late) == LoginStatus.INITIATOR_ERROR


class TestContinuation:
    @given(cuts=st.lists(st.integers(0, 200), max_size=6))
    def test_continued_request_is_processed_after_its_last_part(self, cuts):
        text = encode_pairs([*names(), ("MaxBurstLength", "4096")])
        driver = LoginDriver()
        start = 0
        for cut in sorted(cuts):
            reply = driver.send(CONTINUE | stay(OPERATIONAL), text[start:cut])
            assert (reply.flags, reply.data, reply.agreed) == (stay(OPERATIONAL), b"", False)
            start = max(start, min(cut, len(text)))
        reply = driver.send(TO_FULL_FEATURE, text[start:])
        assert reply.agreed
        assert keys_of(reply)["MaxBurstLength"] == "4096"

    def test_a_request_has_a_maximum_length(self):
        driver = LoginDriver()
        for _ in range(TEXT_TOTAL_LENGTH // LOGIN_SEGMENT_LENGTH):
            driver.send(CONTINUE | stay(OPERATIONAL), b"a" * LOGIN_SEGMENT_LENGTH)
        status = driver.failure_status(CONTINUE | stay(OPERATIONAL), b"a")
        assert status == LoginStatus.INITIATOR_ERROR

    @pytest.mark.parametrize("flags", [stay(OPERATIONAL), TO_FULL_FEATURE])
    def test_long_response_spans_several_pdus(self, flags):
        driver = LoginDriver()
        reply = driver.send(flags, [*names(), SMALL, *UNKNOWN])
        assert reply.flags & CONTINUE
        text = b""
        while reply.flags & CONTINUE:
            assert reply.flags == CONTINUE | stay(OPERATIONAL)
            assert len(reply.data) == 512
            assert not reply.agreed
            text += reply.data
            reply = driver.send(flags)
        assert reply.flags == flags
        answers = dict(decode_pairs(text + reply.data))
        assert answers.keys() >= {name for name, _ in UNKNOWN}

    def test_the_stage_changes_only_if_the_last_request_has_the_t_bit(self):
        """The T bit is set only in response to the T bit (section 11.13.6)."""
        driver = LoginDriver()
        reply = driver.send(TO_FULL_FEATURE, [*names(), SMALL, *UNKNOWN])
        while reply.flags & CONTINUE:
            reply = driver.send(stay(OPERATIONAL))
        assert (reply.flags, reply.agreed) == (stay(OPERATIONAL), False)
        assert driver.send(TO_FULL_FEATURE).agreed

    def test_keys_during_a_long_response_are_rejected(self):
        driver = LoginDriver()
        driver.send(stay(OPERATIONAL), [*names(), SMALL, *UNKNOWN])
        assert driver.failure_status(stay(OPERATIONAL), b"A=b\0") == LoginStatus.INITIATOR_ERROR


class TestAnnouncements:
    def test_keys_are_declared_once(self):
        driver = LoginDriver(alias="a disk")
        driver.send(stay(OPERATIONAL), names())
        assert keys_of(driver.send(TO_FULL_FEATURE)) == {}

    def test_our_segment_length_is_declared_in_the_operational_stage(self):
        driver = LoginDriver(limits=Limits(max_recv_data_segment_length=65536))
        assert "MaxRecvDataSegmentLength" not in keys_of(driver.send(TO_OPERATIONAL, names()))
        reply = driver.send(TO_FULL_FEATURE)
        assert keys_of(reply)["MaxRecvDataSegmentLength"] == "65536"
        assert driver.login.login_result is not None
        assert driver.login.login_result.parameters.max_recv_data_segment_length == 65536

    def test_without_a_declaration_the_default_length_applies(self):
        driver = LoginDriver(limits=Limits(max_recv_data_segment_length=65536))
        assert "MaxRecvDataSegmentLength" not in keys_of(
            driver.send(SECURITY_TO_FULL_FEATURE, names())
        )
        assert driver.login.login_result is not None
        assert driver.login.login_result.parameters.max_recv_data_segment_length == 8192


class TestDiscovery:
    def test_discovery_needs_no_target_and_gets_no_portal_group_tag(self):
        driver = LoginDriver(alias="a disk")
        reply = driver.send(TO_FULL_FEATURE, DISCOVERY_NAMES)
        assert reply.agreed
        assert keys_of(reply).keys() == {"MaxRecvDataSegmentLength"}
        assert driver.login.login_result is not None
        assert driver.login.login_result.discovery

    def test_a_target_name_is_ignored(self):
        driver = LoginDriver()
        assert driver.send(TO_FULL_FEATURE, [*DISCOVERY_NAMES, names()[2]]).agreed
        assert driver.login.login_result is not None
        assert driver.login.login_result.options.name is None

    def test_discovery_has_separate_credentials(self):
        driver = LoginDriver(discovery_credentials=CREDENTIALS)
        status = driver.failure_status(TO_FULL_FEATURE, DISCOVERY_NAMES)
        assert status == LoginStatus.AUTHENTICATION_FAILURE
        assert LoginDriver(credentials=CREDENTIALS).send(TO_FULL_FEATURE, DISCOVERY_NAMES).agreed


class TestAuthentication:
    METHOD = ("AuthMethod", "CHAP,None")

    @staticmethod
    def secured():
        driver = LoginDriver(credentials=CREDENTIALS)
        reply = driver.send(TO_OPERATIONAL, [*names(), TestAuthentication.METHOD])
        assert reply.flags == stay(SECURITY), "no move before the initiator is known"
        assert keys_of(reply)["AuthMethod"] == "CHAP"
        return driver

    def test_method_and_algorithm_can_be_in_one_request(self):
        driver = LoginDriver(credentials=CREDENTIALS)
        reply = driver.send(stay(SECURITY), [*names(), self.METHOD, ("CHAP_A", "5")])
        assert keys_of(reply).keys() >= {"AuthMethod", "CHAP_A", "CHAP_I", "CHAP_C"}

    @pytest.mark.parametrize(
        "flags", [TO_FULL_FEATURE, stay(OPERATIONAL), TO_OPERATIONAL, SECURITY_TO_FULL_FEATURE]
    )
    def test_authentication_cannot_be_skipped(self, flags):
        status = LoginDriver(credentials=CREDENTIALS).failure_status(flags, names())
        assert status == LoginStatus.AUTHENTICATION_FAILURE

    @pytest.mark.parametrize("flags", [TO_OPERATIONAL, SECURITY_TO_FULL_FEATURE])
    def test_the_stage_cannot_change_during_chap(self, flags):
        driver = self.secured()
        assert driver.send(flags).flags == stay(SECURITY)
        driver.send(stay(SECURITY), [("CHAP_A", "7")])
        assert driver.send(flags).flags == stay(SECURITY)

    @pytest.mark.parametrize(
        "keys",
        [
            [("AuthMethod", "None")],
            [("AuthMethod", "KRB5,SRP")],
            [("AuthMethod", "")],
            [("CHAP_A", "7")],
            [("AuthMethod", "CHAP"), ("CHAP_A", "4")],
            [("AuthMethod", "CHAP"), ("CHAP_N", "host"), ("CHAP_R", "0x00")],
            [("AuthMethod", "CHAP"), ("CHAP_A", "7"), ("CHAP_A", "5")],
            [("AuthMethod", "CHAP"), ("CHAP_A", "7," * 200)],
        ],
    )
    def test_invalid_authentication_keys_are_rejected(self, keys):
        driver = LoginDriver(credentials=CREDENTIALS)
        status = driver.failure_status(stay(SECURITY), [*names(), *keys])
        assert status == LoginStatus.AUTHENTICATION_FAILURE

    @pytest.mark.parametrize("keys", [[("AuthMethod", "CHAP")], [("AuthMethod", "None")]])
    def test_the_method_is_chosen_once(self, keys):
        assert self.secured().failure_status(stay(SECURITY), keys) == LoginStatus.INITIATOR_ERROR

    def test_target_without_credentials_rejects_a_chap_only_offer(self):
        status = LoginDriver().failure_status(
            SECURITY_TO_FULL_FEATURE, [*names(), ("AuthMethod", "CHAP")]
        )
        assert status == LoginStatus.AUTHENTICATION_FAILURE

    def test_no_secret_is_in_the_representation(self):
        driver = self.secured()
        driver.chap()
        for shown in (driver.login, driver.login.login_result):
            for text in (repr(shown), str(shown)):
                assert SECRET.decode() not in text
                assert SECRET.hex() not in text
                assert "another secret" not in text


@given(
    requests=st.lists(
        st.tuples(
            st.integers(0, 255),
            st.one_of(
                st.binary(max_size=60),
                st.lists(
                    st.sampled_from(
                        [
                            *names(),
                            ("AuthMethod", "CHAP,None"),
                            ("CHAP_A", "7,5"),
                            ("CHAP_N", "host"),
                            ("CHAP_R", "0x00"),
                            ("MaxBurstLength", "512"),
                            ("MaxRecvDataSegmentLength", "512"),
                        ]
                    ),
                    max_size=6,
                ).map(encode_pairs),
            ),
        ),
        max_size=6,
    ),
    secured=st.booleans(),
)
def test_random_requests_get_a_response_or_a_protocol_error(requests, secured):
    """No random request can skip the authentication or raise another exception."""
    driver = LoginDriver(credentials=CREDENTIALS if secured else None)
    statuses: list[LoginStatus] = []
    for flags, text in requests:
        try:
            reply = driver.send(flags, text)
        except ProtocolError as error:
            statuses.append(error.status)
            break
        assert not reply.flags & TRANSIT or flags & TRANSIT
        if reply.agreed:
            assert not secured
            break
    assert LoginStatus.SUCCESS not in statuses


def test_two_logins_share_no_state():
    """Mutable defaults would be shared."""
    first, second = LoginDriver().login, LoginDriver().login
    for item in fields(first):
        value = getattr(first, item.name)
        if isinstance(value, list | dict | set):
            assert value is not getattr(second, item.name)
