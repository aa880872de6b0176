"""Text requests after the login: SendTargets, negotiation and continuation."""

import pytest

from pyiscsi_target.iscsi.constants import CONTINUE, FINAL, RESERVED_TAG, RejectReason
from pyiscsi_target.iscsi.keys import NOT_UNDERSTOOD, REJECT, Parameters
from pyiscsi_target.iscsi.pdu import TextRequest, TextResponse
from pyiscsi_target.iscsi.target.login import LoginOptions, LoginResult
from pyiscsi_target.iscsi.target.responses import ResponseWriter
from pyiscsi_target.iscsi.target.text_exchange import TextExchange
from pyiscsi_target.iscsi.text import (
    TEXT_TOTAL_LENGTH,
    ProtocolError,
    decode_pairs,
    encode_pairs,
)
from tests.support.protocol.engine import INITIATOR_NAME, ISID, TARGET_NAME, Policy
from tests.support.protocol.pdus import decode_stream

OTHER_TARGET = "iqn.2026-11.lab.example:other"
TARGETS = {
    TARGET_NAME: ["192.0.2.1:3260,1", "[2001:db8::1]:3260,1"],
    OTHER_TARGET: ["192.0.2.1:3260,2"],
}
OWN = [("TargetName", TARGET_NAME), *(("TargetAddress", each) for each in TARGETS[TARGET_NAME])]
OTHER = [("TargetName", OTHER_TARGET), ("TargetAddress", "192.0.2.1:3260,2")]
ALL = [("SendTargets", "All")]


class TextDriver:
    def __init__(self, target=None, segment=8192):
        self.writer = ResponseWriter(100)
        self.writer.limit_lengths(segment, 262144)
        self.policy = Policy(targets=TARGETS)
        self.parameters = Parameters(max_send_data_segment_length=segment)
        options = LoginOptions(target, self.policy.limits)
        login_result = LoginResult(INITIATOR_NAME, ISID, 0, 1, options, self.parameters)
        self.exchange = TextExchange(self.policy, login_result, self.writer)

    def send(self, pairs=b"", flags=FINAL, ttt=RESERVED_TAG, **fields):
        text = pairs if isinstance(pairs, bytes) else encode_pairs(pairs)
        request = TextRequest(flags=flags, ttt=ttt, **{"itt": 5, **fields})
        self.exchange.receive(request, text)
        (answer,) = decode_stream(b"".join(self.writer.outgoing))
        self.writer.outgoing.clear()
        assert isinstance(answer[0], TextResponse)
        assert answer[0].itt == request.itt
        assert (answer[0].ttt == RESERVED_TAG) is bool(answer[0].flags & FINAL)
        return answer

    def answers(self, pairs, **fields):
        """Return the keys of the response, which must fit into one PDU."""
        response, data = self.send(pairs, **fields)
        assert response.flags == FINAL
        return decode_pairs(data)

    def reject_reason(self, pairs=b"", **fields):
        with pytest.raises(ProtocolError) as caught:
            self.send(pairs, **fields)
        return caught.value.reason


class TestSendTargets:
    """Appendix C."""

    @pytest.mark.parametrize(
        ("own", "requested", "answers"),
        [
            (None, "All", [*OWN, *OTHER]),
            (None, TARGET_NAME, OWN),
            (None, TARGET_NAME.upper(), OWN),
            (None, "iqn.2026-11.lab.example:none", []),
            (None, "", [("SendTargets", REJECT)]),
            (TARGET_NAME, "", OWN),
            (TARGET_NAME, TARGET_NAME, OWN),
            (TARGET_NAME, "All", [("SendTargets", REJECT)]),
            (TARGET_NAME, OTHER_TARGET, [("SendTargets", REJECT)]),
        ],
    )
    def test_response_lists_the_targets_that_the_session_may_see(self, own, requested, answers):
        assert TextDriver(own).answers([("SendTargets", requested)]) == answers

    def test_send_targets_is_allowed_once_per_request(self):
        """Otherwise, a small request could cause a response of any size (section 6.2)."""
        assert TextDriver().reject_reason(ALL * 200) == RejectReason.PROTOCOL_ERROR


class TestNegotiation:
    @pytest.mark.parametrize(
        ("pair", "answers"),
        [
            (("X-com.example.key", "1"), [("X-com.example.key", NOT_UNDERSTOOD)]),
            (("MaxBurstLength", "512"), [("MaxBurstLength", REJECT)]),
            (("HeaderDigest", "CRC32C"), [("HeaderDigest", REJECT)]),
            (("AuthMethod", "None"), [("AuthMethod", REJECT)]),
            (("InitiatorName", "iqn.x"), [("InitiatorName", REJECT)]),
            (("InitiatorAlias", "node 1"), []),
            (("MaxRecvDataSegmentLength", "4096"), []),
        ],
    )
    def test_only_full_feature_phase_keys_can_change(self, pair, answers):
        assert TextDriver().answers([pair]) == answers

    def test_a_new_segment_length_takes_effect(self):
        driver = TextDriver()
        driver.answers([("MaxRecvDataSegmentLength", "512")])
        assert driver.writer.max_segment_length == 512

    @pytest.mark.parametrize(
        "pairs",
        [
            b"junk\0",
            [("MaxRecvDataSegmentLength", "511")],
            [("MaxRecvDataSegmentLength", "512"), ("MaxRecvDataSegmentLength", "1024")],
            [("InitiatorAlias", REJECT)],
        ],
    )
    def test_invalid_requests_are_rejected(self, pairs):
        assert TextDriver().reject_reason(pairs) == RejectReason.PROTOCOL_ERROR

    def test_a_failed_negotiation_changes_nothing(self):
        """Section 7.11."""
        driver = TextDriver()
        driver.reject_reason([("MaxRecvDataSegmentLength", "512"), ("InitiatorAlias", REJECT)])
        driver.answers([])
        assert driver.parameters.max_send_data_segment_length == 8192
        assert driver.writer.max_segment_length == 8192

    def test_results_take_effect_at_the_end_of_the_exchange(self):
        driver = TextDriver(segment=100)
        response, _ = driver.send([("MaxRecvDataSegmentLength", "512"), *ALL], 0)
        while response.flags & CONTINUE:
            assert driver.writer.max_segment_length == 100
            response, _ = driver.send(b"", 0, response.ttt)
        assert driver.writer.max_segment_length == 100
        driver.send(b"", FINAL, response.ttt)
        assert driver.writer.max_segment_length == 512

    @pytest.mark.parametrize("itt", [5, 9])
    def test_an_exchange_that_is_replaced_changes_nothing(self, itt):
        """Section 7.12."""
        driver = TextDriver()
        driver.send([("MaxRecvDataSegmentLength", "512")], 0)
        assert driver.answers([], itt=itt) == []
        assert driver.writer.max_segment_length == 8192

    @pytest.mark.parametrize(
        ("text", "flags"),
        [(b"junk\0", FINAL), (b"MaxRecvDataSegmentLength=1024\0", FINAL), (b"", FINAL | CONTINUE)],
        ids=["no key", "a key twice", "F and C"],
    )
    def test_a_request_that_is_rejected_ends_its_exchange(self, text, flags):
        driver = TextDriver()
        response, _ = driver.send([("MaxRecvDataSegmentLength", "512")], 0)
        driver.reject_reason(text, flags=flags, ttt=response.ttt)
        assert driver.reject_reason(b"", ttt=response.ttt) == RejectReason.INVALID_PDU_FIELD
        assert driver.answers([]) == []
        assert driver.writer.max_segment_length == 8192

    def test_a_rejected_exchange_leaves_no_state(self):
        driver = TextDriver()
        driver.reject_reason(b"junk\0")
        assert driver.answers(ALL) == [*OWN, *OTHER]


class TestLongRequest:
    def test_the_f_bit_and_the_c_bit_exclude_each_other(self):
        assert (
            TextDriver().reject_reason(ALL, flags=FINAL | CONTINUE)
            == RejectReason.INVALID_PDU_FIELD
        )

    @pytest.mark.parametrize("change", [{"ttt": 99}, {"itt": 6}])
    def test_a_continuation_needs_the_right_tags(self, change):
        driver = TextDriver()
        response, _ = driver.send(b"Send", CONTINUE)
        fields = {"ttt": response.ttt, **change}
        assert driver.reject_reason(b"Targets=All\0", **fields) == RejectReason.INVALID_PDU_FIELD

    def test_continuation_of_a_finished_exchange_is_rejected(self):
        driver = TextDriver()
        response, _ = driver.send(ALL, 0)
        driver.send(b"", FINAL, response.ttt)
        assert driver.reject_reason(b"", ttt=response.ttt) == RejectReason.INVALID_PDU_FIELD

    def test_a_request_has_a_maximum_length(self):
        driver = TextDriver()
        response, _ = driver.send(b"a" * 8192, CONTINUE)
        for _ in range(TEXT_TOTAL_LENGTH // 8192 - 1):
            driver.send(b"a" * 8192, CONTINUE, response.ttt)
        reject_reason = driver.reject_reason(b"a", flags=CONTINUE, ttt=response.ttt)
        assert reject_reason == RejectReason.PROTOCOL_ERROR


class TestLongResponse:
    @pytest.mark.parametrize("segment", [1, 7, 50, 100])
    def test_long_response_spans_several_pdus(self, segment):
        driver = TextDriver(segment=segment)
        response, data = driver.send(ALL)
        assert response.flags & CONTINUE
        text = data
        stat_sns = [response.stat_sn]
        while response.flags & CONTINUE:
            assert not response.flags & FINAL
            assert len(data) == segment
            response, data = driver.send(b"", FINAL, response.ttt)
            stat_sns.append(response.stat_sn)
            text += data
        assert decode_pairs(text) == [*OWN, *OTHER]
        assert stat_sns == [*range(100, 100 + len(stat_sns))]

    def test_new_request_discards_the_rest_of_the_response(self):
        driver = TextDriver(segment=50)
        driver.send(ALL)
        assert driver.send([], itt=9)[1] == b""

    def test_keys_during_a_long_response_are_rejected(self):
        """The next request must be empty, as in a login (section 6.2)."""
        driver = TextDriver(segment=50)
        response, _ = driver.send(ALL)
        assert driver.reject_reason([("InitiatorAlias", "x")], ttt=response.ttt)
