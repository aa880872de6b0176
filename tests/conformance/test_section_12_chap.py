"""RFC 7143 sections 9.2.1 and 12.1: AuthMethod and CHAP, on the target's side."""

import base64

import pytest

from pyiscsi_target.iscsi.chap import ChapAuthenticator, Credentials, chap_response
from pyiscsi_target.iscsi.constants import TRANSIT, LoginStatus
from pyiscsi_target.iscsi.text import decode_pairs, format_binary, parse_binary
from tests.support.protocol.engine import EnginePeer, Policy, Target, names

SECRET = b"a secret of some length"
OTHER_SECRET = b"another secret of length"
POLICY = Policy(credentials=Credentials("host", SECRET, "disk", OTHER_SECRET))
STAY = 0
LEAVE = TRANSIT | 1

Keys = dict[str, str]


def exchange(peer, *pairs, flags=STAY):
    response, data = peer.login(pairs, flags)
    return response, dict(decode_pairs(data))


def challenged(algorithm="5", policy=POLICY):
    """Return a login that has reached the target's challenge."""
    peer = EnginePeer(Target(policy))
    _, keys = exchange(peer, *names(), ("AuthMethod", "CHAP,None"))
    assert keys["AuthMethod"] == "CHAP"
    _, keys = exchange(peer, ("CHAP_A", algorithm))
    return peer, keys


def proof(keys, secret=SECRET):
    challenge = parse_binary(keys["CHAP_C"])
    response = chap_response(keys["CHAP_A"], int(keys["CHAP_I"]), secret, challenge)
    return "CHAP_R", format_binary(response)


def assert_rejected(response, peer):
    assert response.status == LoginStatus.AUTHENTICATION_FAILURE
    assert peer.closed


@pytest.mark.parametrize("offer", ["KRB5,CHAP,None", "None,CHAP", "CHAP"])
def test_12_1_the_required_method_is_chosen(offer):
    """RFC 7143 12.1: The target chooses its required method from the list in AuthMethod."""
    _, keys = exchange(EnginePeer(Target(POLICY)), *names(), ("AuthMethod", offer))
    assert keys["AuthMethod"] == "CHAP"


def test_12_1_none_is_chosen_if_no_authentication_is_required():
    """RFC 7143 12.1: The target accepts AuthMethod None only if it requires no authentication."""
    response, keys = exchange(EnginePeer(), *names(), ("AuthMethod", "CHAP,None"), flags=LEAVE)
    assert (keys["AuthMethod"], response.flags) == ("None", LEAVE)


@pytest.mark.parametrize(
    ("offer", "choice"), [("5", "5"), ("7,5", "7"), ("5,8", "5"), ("99,6,8", "6")]
)
def test_12_1_3_initiators_order_selects_the_algorithm(offer, choice):
    """RFC 7143 12.1.3: The initiator's order of preference determines which CHAP algorithm is used.
    MD5 is supported.
    """
    _, keys = challenged(offer)
    assert keys["CHAP_A"] == choice
    assert {"CHAP_I", "CHAP_C"} <= keys.keys()


@pytest.mark.parametrize("algorithm", ["5", "6", "7", "8"])
def test_12_1_3_correct_response_is_accepted(algorithm):
    """RFC 7143 9.2: CHAP is implemented."""
    peer, keys = challenged(algorithm)
    response, keys = exchange(peer, ("CHAP_N", "host"), proof(keys), flags=LEAVE)
    assert (response.status, response.flags) == (0, LEAVE)
    assert "CHAP_R" not in keys, "the target proves itself only when it is challenged"


def test_12_1_3_response_in_base64_is_accepted():
    """RFC 7143 6.1: Binary values may be hexadecimal or base64."""
    peer, keys = challenged()
    raw = parse_binary(proof(keys)[1])
    in_base64 = "0b" + base64.b64encode(raw).decode()
    response, _ = exchange(peer, ("CHAP_N", "host"), ("CHAP_R", in_base64), flags=LEAVE)
    assert response.status == 0


@pytest.mark.parametrize("value", ["0x00", "0x", "", "deadbeef", "0x" + "00" * 2000, "0bAA=A"])
def test_12_1_3_wrong_response_fails_the_login(value):
    """RFC 7143 12.1.3: A wrong CHAP response ends the login with status 0201h."""
    peer, _ = challenged()
    response, _ = exchange(peer, ("CHAP_N", "host"), ("CHAP_R", value), flags=LEAVE)
    assert_rejected(response, peer)


def test_12_1_3_target_responds_to_a_mutual_challenge():
    """RFC 7143 12.1.3: The target responds to the initiator's challenge (mutual CHAP)."""
    peer, keys = challenged("7")
    ours = ("CHAP_I", "9"), ("CHAP_C", "0x" + "ab" * 32)
    response, keys = exchange(peer, ("CHAP_N", "host"), proof(keys), *ours, flags=LEAVE)
    assert response.flags == LEAVE
    assert keys["CHAP_N"] == "disk"
    expected = chap_response("7", 9, OTHER_SECRET, b"\xab" * 32)
    assert parse_binary(keys["CHAP_R"]) == expected


def test_9_2_1_reflected_challenge_is_rejected():
    """RFC 7143 9.2.1: A login that reflects the target's challenge is rejected."""
    peer, keys = challenged()
    ours = ("CHAP_I", keys["CHAP_I"]), ("CHAP_C", keys["CHAP_C"])
    response, _ = exchange(peer, ("CHAP_N", "host"), proof(keys), *ours, flags=LEAVE)
    assert_rejected(response, peer)


def test_9_2_1_challenges_differ():
    """RFC 7143 9.2.1: CHAP challenges are random."""
    requested_lengths = []

    def random_bytes(length):
        requested_lengths.append(length)
        return bytes([len(requested_lengths)]) * length

    seen = set()
    for _ in range(2):
        authenticator = ChapAuthenticator([Credentials("host", SECRET)], random_bytes)
        seen.add(dict(authenticator.receive({"CHAP_A": "7"}))["CHAP_C"])
    assert len(seen) == 2
    assert sorted(requested_lengths) == [1, 1, 32, 32], (
        "an identifier and a challenge of hash length each"
    )


def test_12_authentication_happens_once():
    """RFC 7143 12.1.3: Authentication happens once per login."""
    peer, keys = challenged()
    exchange(peer, ("CHAP_N", "host"), proof(keys))
    response, _ = exchange(peer, ("AuthMethod", "CHAP"))
    assert response.status != 0
