"""The initiator's side of the login, including targets that violate the protocol."""

import pytest

from pyiscsi_target.iscsi.chap import AuthenticationFailure, Credentials
from pyiscsi_target.iscsi.constants import CONTINUE, TRANSIT
from pyiscsi_target.iscsi.initiator.login import InitiatorLogin, InitiatorSettings, LoginRefused
from pyiscsi_target.iscsi.keys import Limits
from pyiscsi_target.iscsi.pdu import LoginResponse
from pyiscsi_target.iscsi.text import ProtocolError, decode_pairs, encode_pairs
from tests.support.protocol.engine import INITIATOR_NAME, TARGET_NAME, Randomness

OPERATIONAL = TRANSIT | 1 << 2 | 3
SECURITY = TRANSIT | 1
CREDENTIALS = Credentials("host", b"a secret of some length", "disk", b"another secret")


def start_login(**fields):
    """Return a login in the operational stage, or with CHAP credentials in the security stage."""
    known = {"initiator_name": INITIATOR_NAME, "target_name": TARGET_NAME}
    login = InitiatorLogin(InitiatorSettings(**{**known, **fields}), Randomness())
    login.begin()
    if "credentials" not in fields:
        respond(login, [("AuthMethod", "None")], flags=SECURITY)
    return login


def respond(login, pairs=(), flags=OPERATIONAL, status=0):
    return login.receive(LoginResponse(flags=flags, status=status), encode_pairs(list(pairs)))


def test_unanswered_keys_keep_their_defaults():
    login = start_login()
    assert respond(login) is None
    assert login.done
    assert login.parameters.initial_r2t is True
    assert login.parameters.max_burst_length == 262144
    assert login.parameters.max_recv_data_segment_length == 262144


@pytest.mark.parametrize(
    "pair",
    [
        ("MaxBurstLength", "2097152"),
        ("MaxBurstLength", "511"),
        ("MaxBurstLength", "a lot"),
        ("DefaultTime2Wait", "1"),
        ("HeaderDigest", "CRC64"),
        ("ErrorRecoveryLevel", "1"),
        ("DataPDUInOrder", "No"),
    ],
)
def test_impossible_result_is_rejected(pair):
    with pytest.raises(ProtocolError):
        respond(start_login(), [pair])


@pytest.mark.parametrize("value", ["Reject", "Irrelevant", "NotUnderstood"])
def test_a_rejected_key_keeps_its_default(value):
    login = start_login(limits=Limits(first_burst_length=131072))
    assert respond(login, [("FirstBurstLength", value)]) is None
    assert login.parameters.first_burst_length == 65536


def test_offers_from_the_target_get_a_response():
    login = start_login(target_name=None)
    request = respond(login, [("MaxConnections", "4")], flags=1 << 2)
    assert request is not None
    assert decode_pairs(request[1]) == [("MaxConnections", "Irrelevant")]


def test_reply_that_exceeds_one_request_is_an_error():
    with pytest.raises(ProtocolError, match="too many keys"):
        respond(start_login(), [(f"X-{number:060}", "") for number in range(200)], flags=1 << 2)


@pytest.mark.parametrize("flags", [SECURITY, OPERATIONAL | CONTINUE, TRANSIT | 1 << 2 | 2])
def test_flags_must_match_the_request(flags):
    with pytest.raises(ProtocolError):
        respond(start_login(), flags=flags)


def test_long_response_can_span_several_pdus():
    login = start_login()
    first = LoginResponse(flags=CONTINUE | 1 << 2)
    assert login.receive(first, b"MaxBurst") == (OPERATIONAL, b"")
    assert login.receive(LoginResponse(flags=OPERATIONAL), b"Length=4096\0") is None
    assert login.parameters.max_burst_length == 4096


def test_a_redirection_has_the_new_address():
    with pytest.raises(LoginRefused) as raised:
        respond(start_login(), [("TargetAddress", "10.0.0.9:3260")], status=0x0101)
    assert (raised.value.status_code, raised.value.target_address) == (0x0101, "10.0.0.9:3260")


@pytest.mark.parametrize("method", ["None", "KRB5", "Reject"])
def test_the_target_cannot_choose_another_method(method):
    login = start_login(credentials=CREDENTIALS)
    with pytest.raises(AuthenticationFailure):
        respond(login, [("AuthMethod", method)], flags=0)


@pytest.mark.parametrize(
    "pairs",
    [
        [("CHAP_A", "5"), ("CHAP_I", "1")],
        [("CHAP_A", "99"), ("CHAP_I", "1"), ("CHAP_C", "0x" + "00" * 16)],
        [("CHAP_A", "5"), ("CHAP_I", "256"), ("CHAP_C", "0x" + "00" * 16)],
        [("CHAP_A", "5"), ("CHAP_I", "1"), ("CHAP_C", "zero")],
        [("CHAP_N", "disk"), ("CHAP_R", "0x00")],
    ],
)
def test_invalid_challenge_is_rejected(pairs):
    login = start_login(credentials=CREDENTIALS)
    assert respond(login, [("AuthMethod", "CHAP")], flags=0) is not None
    with pytest.raises(AuthenticationFailure):
        respond(login, pairs, flags=0)


def test_target_must_respond_to_a_mutual_challenge():
    login = start_login(credentials=CREDENTIALS)
    respond(login, [("AuthMethod", "CHAP")], flags=0)
    challenge = [("CHAP_A", "5"), ("CHAP_I", "1"), ("CHAP_C", "0x" + "00" * 16)]
    request = respond(login, challenge, flags=0)
    assert request is not None
    assert {"CHAP_N", "CHAP_R", "CHAP_I", "CHAP_C"} == {
        name for name, _ in decode_pairs(request[1])
    }
    respond(login, flags=SECURITY)
    with pytest.raises(AuthenticationFailure):
        respond(login)
