"""The login, the initiator's side, with targets that make mistakes."""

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


def begun(**fields):
    """Return a login in the operational stage, or with CHAP credentials in the security stage."""
    known = {"initiator_name": INITIATOR_NAME, "target_name": TARGET_NAME}
    login = InitiatorLogin(InitiatorSettings(**{**known, **fields}), Randomness())
    login.begin()
    if "credentials" not in fields:
        answer(login, [("AuthMethod", "None")], flags=SECURITY)
    return login


def answer(login, pairs=(), flags=OPERATIONAL, status=0):
    return login.receive(LoginResponse(flags=flags, status=status), encode_pairs(list(pairs)))


def test_without_answers_the_defaults_stay_in_force():
    login = begun()
    assert answer(login) is None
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
def test_an_impossible_result_is_refused(pair):
    with pytest.raises(ProtocolError):
        answer(begun(), [pair])


@pytest.mark.parametrize("value", ["Reject", "Irrelevant", "NotUnderstood"])
def test_a_rejected_key_keeps_its_default(value):
    login = begun(limits=Limits(first_burst_length=131072))
    assert answer(login, [("FirstBurstLength", value)]) is None
    assert login.parameters.first_burst_length == 65536


def test_offers_of_the_target_are_answered():
    login = begun(target_name=None)
    request = answer(login, [("MaxConnections", "4")], flags=1 << 2)
    assert request is not None
    assert decode_pairs(request[1]) == [("MaxConnections", "Irrelevant")]


def test_an_answer_must_fit_into_one_request():
    with pytest.raises(ProtocolError, match="too many keys"):
        answer(begun(), [(f"X-{number:060}", "") for number in range(200)], flags=1 << 2)


@pytest.mark.parametrize("flags", [SECURITY, OPERATIONAL | CONTINUE, TRANSIT | 1 << 2 | 2])
def test_flags_must_match_the_request(flags):
    with pytest.raises(ProtocolError):
        answer(begun(), flags=flags)


def test_a_long_answer_takes_several_responses():
    login = begun()
    first = LoginResponse(flags=CONTINUE | 1 << 2)
    assert login.receive(first, b"MaxBurst") == (OPERATIONAL, b"")
    assert login.receive(LoginResponse(flags=OPERATIONAL), b"Length=4096\0") is None
    assert login.parameters.max_burst_length == 4096


def test_a_redirection_has_the_new_address():
    with pytest.raises(LoginRefused) as raised:
        answer(begun(), [("TargetAddress", "10.0.0.9:3260")], status=0x0101)
    assert (raised.value.status_code, raised.value.target_address) == (0x0101, "10.0.0.9:3260")


@pytest.mark.parametrize("method", ["None", "KRB5", "Reject"])
def test_the_target_cannot_choose_another_method(method):
    login = begun(credentials=CREDENTIALS)
    with pytest.raises(AuthenticationFailure):
        answer(login, [("AuthMethod", method)], flags=0)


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
def test_an_invalid_challenge_is_refused(pairs):
    login = begun(credentials=CREDENTIALS)
    assert answer(login, [("AuthMethod", "CHAP")], flags=0) is not None
    with pytest.raises(AuthenticationFailure):
        answer(login, pairs, flags=0)


def test_a_target_must_answer_a_mutual_challenge():
    login = begun(credentials=CREDENTIALS)
    answer(login, [("AuthMethod", "CHAP")], flags=0)
    challenge = [("CHAP_A", "5"), ("CHAP_I", "1"), ("CHAP_C", "0x" + "00" * 16)]
    request = answer(login, challenge, flags=0)
    assert request is not None
    assert {"CHAP_N", "CHAP_R", "CHAP_I", "CHAP_C"} == {
        name for name, _ in decode_pairs(request[1])
    }
    answer(login, flags=SECURITY)
    with pytest.raises(AuthenticationFailure):
        answer(login)
