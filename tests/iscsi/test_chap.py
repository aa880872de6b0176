"""CHAP, the target's side. The expected responses are computed by the formula of RFC 1994."""

import base64
import hashlib
from collections.abc import Callable
from typing import Any

import pytest

from pyiscsi_target.iscsi.chap import (
    ALGORITHMS,
    AuthenticationFailure,
    ChapAuthenticator,
    Credentials,
    chap_response,
)
from pyiscsi_target.iscsi.constants import LoginStatus
from pyiscsi_target.iscsi.text import format_binary, parse_binary
from tests.support.protocol.engine import Randomness

SECRET = b"the initiator's secret"
MUTUAL_SECRET = b"the target's own secret"
ONE_WAY = Credentials("host", SECRET)
MUTUAL = Credentials("host", SECRET, "disk", MUTUAL_SECRET)

# Section 12.1.3 and the IANA registry of PPP authentication algorithms.
HASHES: dict[str, Callable[[bytes], Any]] = {
    "5": hashlib.md5,
    "6": hashlib.sha1,
    "7": hashlib.sha256,
    "8": hashlib.sha3_256,
}
ALGORITHM = pytest.mark.parametrize("algorithm", sorted(HASHES))


def base64_of(value):
    return "0b" + base64.b64encode(value).decode()


NOTATION = pytest.mark.parametrize("encode", [format_binary, base64_of])


class Exchange:
    """An authenticator that has sent its challenge, and an initiator that can respond."""

    def __init__(self, *credentials, algorithm="7"):
        self.algorithm = algorithm
        self.authenticator = ChapAuthenticator(credentials or [ONE_WAY], Randomness())
        self.sent = dict(self.authenticator.receive({"CHAP_A": algorithm}))
        self.identifier = int(self.sent["CHAP_I"])
        self.challenge = parse_binary(self.sent["CHAP_C"])

    def proof(self, secret=SECRET):
        message = bytes([self.identifier]) + secret + self.challenge
        return bytes(HASHES[self.algorithm](message).digest())

    def respond(self, **keys):
        """Send a correct response, overridden by `keys`, and return the target's keys."""
        pairs = {"CHAP_N": "host", "CHAP_R": format_binary(self.proof()), **keys}
        return dict(self.authenticator.receive(pairs))

    def failure_reason(self, **keys):
        """Send a response that must be rejected, and return the reason."""
        with pytest.raises(AuthenticationFailure) as caught:
            self.respond(**keys)
        assert caught.value.status == LoginStatus.AUTHENTICATION_FAILURE
        assert not self.authenticator.done
        return str(caught.value)


@ALGORITHM
class TestEveryAlgorithm:
    def test_the_response_is_the_hash_of_rfc_1994(self, algorithm):
        expected = HASHES[algorithm](b"\x07secretchallenge").digest()
        assert chap_response(algorithm, 7, b"secret", b"challenge") == expected

    @NOTATION
    def test_a_correct_response_is_accepted(self, algorithm, encode):
        exchange = Exchange(algorithm=algorithm)
        assert exchange.sent["CHAP_A"] == algorithm
        assert not exchange.authenticator.done
        assert exchange.respond(CHAP_R=encode(exchange.proof())) == {}
        assert exchange.authenticator.done

    def test_wrong_secret_is_rejected(self, algorithm):
        exchange = Exchange(algorithm=algorithm)
        exchange.failure_reason(CHAP_R=format_binary(exchange.proof(b"another secret")))

    @pytest.mark.parametrize("change", [-1, 1])
    def test_response_of_the_wrong_length_is_rejected(self, algorithm, change):
        exchange = Exchange(algorithm=algorithm)
        length = len(exchange.proof())
        proof = (exchange.proof() + b"\0")[: length + change]
        reason = exchange.failure_reason(CHAP_R=format_binary(proof))
        assert reason == f"CHAP_R has {length + change} bytes instead of {length}"

    @NOTATION
    def test_target_responds_to_the_initiators_challenge(self, algorithm, encode):
        exchange = Exchange(MUTUAL, algorithm=algorithm)
        challenge = b"what the initiator asks"
        respond = exchange.respond(CHAP_I="200", CHAP_C=encode(challenge))
        assert respond["CHAP_N"] == "disk"
        proof = HASHES[algorithm](b"\xc8" + MUTUAL_SECRET + challenge).digest()
        assert parse_binary(respond["CHAP_R"]) == proof

    def test_the_challenge_is_as_long_as_the_hash(self, algorithm):
        exchange = Exchange(algorithm=algorithm)
        assert len(exchange.challenge) == HASHES[algorithm](b"").digest_size


class TestAlgorithmChoice:
    @pytest.mark.parametrize("offer", ["", "4", "55", "5 ", "0x5", "md5", ","])
    def test_offer_without_a_common_algorithm_is_rejected(self, offer):
        authenticator = ChapAuthenticator([ONE_WAY], Randomness())
        with pytest.raises(AuthenticationFailure, match="no common"):
            authenticator.receive({"CHAP_A": offer})


class TestResponse:
    @pytest.mark.parametrize("name", ["", "Host", "host ", "other", "hóst"])
    def test_wrong_name_is_rejected(self, name):
        assert Exchange().failure_reason(CHAP_N=name) == "wrong CHAP name or secret"

    def test_a_wrong_name_and_a_wrong_secret_have_the_same_message(self):
        wrong_secret = Exchange().failure_reason(CHAP_R="0x" + "00" * 32)
        assert Exchange().failure_reason(CHAP_N="other") == wrong_secret

    @pytest.mark.parametrize("value", ["", "12", "0x", "0b", "0xzz", "0b!", "0x" + "0" * 5000])
    def test_a_response_must_be_a_binary_value(self, value):
        assert Exchange().failure_reason(CHAP_R=value).startswith("CHAP_R: ")

    def test_response_to_another_challenge_is_rejected(self):
        random_bytes = Randomness()
        first, second = (ChapAuthenticator([ONE_WAY], random_bytes) for _ in range(2))
        asked = dict(first.receive({"CHAP_A": "7"}))
        second.receive({"CHAP_A": "7"})
        proof = chap_response("7", int(asked["CHAP_I"]), SECRET, parse_binary(asked["CHAP_C"]))
        with pytest.raises(AuthenticationFailure):
            second.receive({"CHAP_N": "host", "CHAP_R": format_binary(proof)})


class TestMutual:
    def test_mutual_chap_is_optional_for_the_initiator(self):
        assert Exchange(MUTUAL).respond() == {}

    def test_mutual_chap_fails_unless_it_is_configured(self):
        reason = Exchange().failure_reason(CHAP_I="1", CHAP_C="0x0102")
        assert reason == "the initiator wants mutual CHAP, which is not configured"

    @NOTATION
    def test_reflected_challenge_is_rejected(self, encode):
        exchange = Exchange(MUTUAL)
        reason = exchange.failure_reason(CHAP_I="1", CHAP_C=encode(exchange.challenge))
        assert "reflected" in reason

    @pytest.mark.parametrize("identifier", ["", "256", "-1", "x", "0x100"])
    def test_an_identifier_must_be_a_byte(self, identifier):
        reason = Exchange(MUTUAL).failure_reason(CHAP_I=identifier, CHAP_C="0x0102")
        assert reason.startswith("CHAP_I: ")

    @pytest.mark.parametrize("challenge", ["", "0x", "0b", "12", "0x" + "00" * 1025])
    def test_a_challenge_must_be_a_binary_value(self, challenge):
        reason = Exchange(MUTUAL).failure_reason(CHAP_I="1", CHAP_C=challenge)
        assert reason.startswith("CHAP_C: ")

    @pytest.mark.parametrize("half", [{"CHAP_I": "1"}, {"CHAP_C": "0x0102"}])
    def test_a_challenge_needs_both_keys(self, half):
        Exchange(MUTUAL).failure_reason(**half)

    def test_the_target_sends_no_response_to_an_unauthenticated_initiator(self):
        exchange = Exchange(MUTUAL)
        exchange.failure_reason(CHAP_R="0x" + "00" * 32, CHAP_I="1", CHAP_C="0x0102")


class TestSeveralCredentials:
    """An old and a new secret, or several users: each is valid."""

    NEW_SECRET = b"the secret that comes next"
    VALID = (
        ONE_WAY,
        Credentials("host", NEW_SECRET, "disk", MUTUAL_SECRET),
        Credentials("guest", b"the guest's own secret"),
    )

    @pytest.mark.parametrize("valid", VALID)
    def test_each_credential_is_accepted(self, valid):
        exchange = Exchange(*self.VALID)
        exchange.respond(CHAP_N=valid.name, CHAP_R=format_binary(exchange.proof(valid.secret)))
        assert exchange.authenticator.done

    def test_secret_is_valid_only_with_its_name(self):
        exchange = Exchange(*self.VALID)
        reason = exchange.failure_reason(CHAP_N="guest")
        assert reason == "wrong CHAP name or secret"

    def test_mutual_chap_depends_on_the_matching_credential(self):
        ours = {"CHAP_I": "1", "CHAP_C": "0x0102"}
        Exchange(*self.VALID).failure_reason(**ours)
        exchange = Exchange(*self.VALID)
        proof = format_binary(exchange.proof(self.NEW_SECRET))
        assert exchange.respond(CHAP_R=proof, **ours)["CHAP_N"] == "disk"


class TestOrder:
    @pytest.mark.parametrize(
        "keys",
        [
            {"CHAP_N": "host", "CHAP_R": "0x00"},
            {"CHAP_I": "1", "CHAP_C": "0x0102"},
            {"CHAP_N": "host"},
        ],
    )
    def test_response_before_the_challenge_is_rejected(self, keys):
        authenticator = ChapAuthenticator([ONE_WAY], Randomness())
        with pytest.raises(AuthenticationFailure, match="CHAP_A is missing"):
            authenticator.receive(keys)

    @pytest.mark.parametrize("missing", ["CHAP_N", "CHAP_R"])
    def test_a_response_needs_both_keys(self, missing):
        exchange = Exchange()
        keys = {"CHAP_N": "host", "CHAP_R": format_binary(exchange.proof())}
        del keys[missing]
        with pytest.raises(AuthenticationFailure, match=f"{missing} is missing"):
            exchange.authenticator.receive(keys)

    def test_keys_after_authentication_are_rejected(self):
        exchange = Exchange()
        exchange.respond()
        with pytest.raises(AuthenticationFailure):
            exchange.respond()


class TestSecrecy:
    """No log message can contain a secret, not even encoded."""

    SHOWN = (str, repr)

    @staticmethod
    def hides(text):
        leaks = [
            form
            for secret in (SECRET, MUTUAL_SECRET)
            for form in (secret.decode(), secret.hex(), base64.b64encode(secret).decode())
        ]
        return not any(leak in text for leak in leaks)

    @pytest.mark.parametrize("show", SHOWN)
    def test_representations_contain_no_secret(self, show):
        exchange = Exchange(MUTUAL)
        exchange.respond(CHAP_I="1", CHAP_C="0x0102")
        assert self.hides(show(MUTUAL))
        assert self.hides(show(exchange.authenticator))
        assert "host" in show(MUTUAL)

    @pytest.mark.parametrize(
        "keys",
        [
            {"CHAP_N": "other"},
            {"CHAP_R": "0x00"},
            {"CHAP_R": "nothing"},
            {"CHAP_I": "x", "CHAP_C": "0x01"},
            {"CHAP_I": "1", "CHAP_C": "zz"},
        ],
    )
    def test_errors_contain_no_secret(self, keys):
        assert self.hides(Exchange(MUTUAL).failure_reason(**keys))

    def test_responses_contain_no_secret(self):
        exchange = Exchange(MUTUAL)
        respond = exchange.respond(CHAP_I="1", CHAP_C="0x0102")
        assert self.hides(repr(exchange.sent))
        assert self.hides(repr(respond))


def test_the_algorithms_match_the_iana_registry():
    assert set(ALGORITHMS) == set(HASHES)
