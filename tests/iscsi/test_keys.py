"""The key table, compared with section 13 of RFC 7143, and the negotiation."""

import itertools
import operator
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from pyiscsi_target.iscsi.keys import (
    IRRELEVANT,
    KEYS,
    NOT_UNDERSTOOD,
    REJECT,
    TABLE,
    Limits,
    Negotiation,
    Parameters,
    Phase,
    Sender,
    Value,
    first_common,
    format_value,
)
from pyiscsi_target.iscsi.text import ProtocolError

SECURITY, OPERATIONAL, FULL_FEATURE = Phase.SECURITY, Phase.OPERATIONAL, Phase.FULL_FEATURE
SEGMENT_MAX = 2**24 - 1

# What section 13 specifies for each key: "Use", "Senders", "Default", "Irrelevant when" and the
# result function.
NUMBERS: dict[str, tuple[Callable[[int, int], int], int, int, int]] = {
    # result function, default, lowest, highest
    "MaxConnections": (min, 1, 1, 65535),
    "MaxBurstLength": (min, 262144, 512, SEGMENT_MAX),
    "FirstBurstLength": (min, 65536, 512, SEGMENT_MAX),
    "DefaultTime2Wait": (max, 2, 0, 3600),
    "DefaultTime2Retain": (min, 20, 0, 3600),
    "MaxOutstandingR2T": (min, 1, 1, 65535),
    "ErrorRecoveryLevel": (min, 0, 0, 2),
    "iSCSIProtocolLevel": (min, 1, 0, 31),
}
BOOLEANS: dict[str, Callable[[bool, bool], bool]] = {
    "InitialR2T": operator.or_,
    "ImmediateData": operator.and_,
    "DataPDUInOrder": operator.or_,
    "DataSequenceInOrder": operator.or_,
}
LISTS = {"HeaderDigest": "None", "DataDigest": "None", "TaskReporting": "RFC3720"}
MARKERS = ["OFMarker", "IFMarker", "OFMarkInt", "IFMarkInt"]
OPERATIONAL_ONLY = {*NUMBERS, *BOOLEANS, *LISTS, *MARKERS}
SECURITY_ONLY = {"AuthMethod", "CHAP_A", "CHAP_I", "CHAP_C", "CHAP_N", "CHAP_R"}
LOGIN_ONLY = {"InitiatorName", "SessionType", "TargetPortalGroupTag"}
EVERYWHERE = {
    "TargetName",
    "TargetAlias",
    "InitiatorAlias",
    "TargetAddress",
    "MaxRecvDataSegmentLength",
}
USE = (
    (OPERATIONAL_ONLY, OPERATIONAL),
    (SECURITY_ONLY, SECURITY),
    (LOGIN_ONLY, SECURITY | OPERATIONAL),
    (EVERYWHERE, SECURITY | OPERATIONAL | FULL_FEATURE),
    ({"SendTargets"}, FULL_FEATURE),
)
FROM_INITIATOR = {"InitiatorName", "InitiatorAlias", "SessionType", "SendTargets"}
FROM_TARGET = {"TargetAlias", "TargetAddress", "TargetPortalGroupTag"}
IRRELEVANT_IN_DISCOVERY = {
    "MaxConnections",
    "InitialR2T",
    "ImmediateData",
    "MaxBurstLength",
    "FirstBurstLength",
    "MaxOutstandingR2T",
    "DataPDUInOrder",
    "DataSequenceInOrder",
    "TaskReporting",
    "iSCSIProtocolLevel",
}

NOTATIONS: list[Callable[[int], str]] = [str, hex]


def negotiation(offers=None, *, discovery=False, side=Sender.TARGET):
    return Negotiation({**Limits().offers(), **(offers or {})}, Parameters(), side, discovery)


def answer(name, text, ours=None, phase=OPERATIONAL):
    """Return the target's answer to one offer, None if there is none."""
    offers = {} if ours is None else {name: ours}
    running = negotiation(offers)
    running.parameters.max_burst_length = SEGMENT_MAX  # it would limit FirstBurstLength
    answers = running.answer([(name, text)], phase)
    assert len(answers) <= 1
    return answers[0][1] if answers else None


class TestTable:
    def test_table_has_the_keys_of_section_13_and_of_chap(self):
        named = OPERATIONAL_ONLY | SECURITY_ONLY | LOGIN_ONLY | EVERYWHERE | {"SendTargets"}
        assert set(KEYS) == named
        assert len(TABLE) == len(KEYS)

    def test_use_senders_and_relevance_match_section_13(self):
        for key in TABLE:
            (phase,) = (phase for names, phase in USE if key.name in names)
            sender = Sender.INITIATOR if key.name in FROM_INITIATOR else Sender.BOTH
            sender = Sender.TARGET if key.name in FROM_TARGET else sender
            assert (key.name, key.phase, key.sender) == (key.name, phase, sender)
            assert key.normal_session_only is (key.name in IRRELEVANT_IN_DISCOVERY), key.name

    def test_defaults_match_section_13(self):
        defaults: dict[str, Value] = {name: row[1] for name, row in NUMBERS.items()}
        defaults |= dict.fromkeys(BOOLEANS, True)
        defaults |= LISTS
        defaults |= {"MaxRecvDataSegmentLength": 8192, "SessionType": "Normal"}
        defaults["AuthMethod"] = "None"
        assert {key.name: key.default for key in TABLE if key.default is not None} == defaults

    def test_parameters_begin_with_the_defaults(self):
        """`Parameters` has the defaults of the table."""
        parameters = Parameters()
        assert parameters.initial_r2t is KEYS["InitialR2T"].default
        assert parameters.immediate_data is KEYS["ImmediateData"].default
        assert parameters.max_burst_length == KEYS["MaxBurstLength"].default
        assert parameters.first_burst_length == KEYS["FirstBurstLength"].default
        assert parameters.default_time2wait_s == KEYS["DefaultTime2Wait"].default
        assert parameters.default_time2retain_s == KEYS["DefaultTime2Retain"].default
        assert parameters.max_outstanding_r2t == KEYS["MaxOutstandingR2T"].default
        assert parameters.protocol_level == KEYS["iSCSIProtocolLevel"].default
        segment_length = KEYS["MaxRecvDataSegmentLength"].default
        assert parameters.max_recv_data_segment_length == segment_length
        assert parameters.max_send_data_segment_length == segment_length
        assert not parameters.header_digest
        assert not parameters.data_digest


@pytest.mark.parametrize("name", NUMBERS)
class TestNumbers:
    @pytest.mark.slow(after=1)
    @given(data=st.data())
    def test_result_is_the_first_supported_value(self, name, data):
        function, _, lowest, highest = NUMBERS[name]
        ours = data.draw(st.integers(lowest, highest))
        theirs = data.draw(st.integers(lowest, highest))
        notation = data.draw(st.sampled_from(NOTATIONS))
        assert answer(name, notation(theirs), ours) == str(function(ours, theirs))

    def test_value_out_of_range_is_rejected(self, name):
        _, _, lowest, highest = NUMBERS[name]
        assert answer(name, str(lowest), lowest) == str(lowest)
        assert answer(name, str(highest), highest) == str(highest)
        assert answer(name, str(highest + 1), highest) == REJECT
        assert answer(name, str(lowest - 1), lowest) == REJECT

    def test_anything_but_a_number_is_rejected(self, name):
        for text in ("", "x", "Yes", "1.5", "+1", " 1", "1,2", "0x", "1~2"):
            assert answer(name, text) == REJECT, text


@pytest.mark.parametrize("name", BOOLEANS)
class TestBooleans:
    def test_result_follows_the_boolean_function(self, name):
        for ours, theirs in itertools.product([True, False], repeat=2):
            expected = BOOLEANS[name](ours, theirs)
            assert answer(name, format_value(theirs), ours) == format_value(expected)

    def test_anything_but_yes_and_no_is_rejected(self, name):
        for text in ("", "yes", "NO", "true", "1", "Yes,No", " Yes"):
            assert answer(name, text) == REJECT, text


@pytest.mark.parametrize("name", LISTS)
class TestLists:
    def test_result_is_the_minimum_or_maximum(self, name):
        for ours, offer, result in (
            ("a,b", "a,b", "a"),
            ("a,b", "b,a", "b"),  # the order of the offer decides (section 6.2.1)
            ("b", "a,b", "b"),
            ("a,b", "c,b", "b"),
            ("a", "b", REJECT),
            ("a", "", REJECT),
            ("a,b", "A,B", REJECT),  # values are case sensitive
        ):
            assert answer(name, offer, ours) == first_common(ours, offer) == result

    def test_a_long_value_is_rejected(self, name):
        assert answer(name, "x," * 127 + "a", "a") == "a"
        assert answer(name, "x," * 127 + "aa", "aa") == REJECT


@pytest.mark.parametrize("name", MARKERS)
def test_markers_are_declined_and_their_intervals_rejected(name):
    """The answer must not be NotUnderstood (section 13.25)."""
    for text in ("Yes", "No", "2048~8192", "2048"):
        assert answer(name, text) == ("No" if name.endswith("Marker") else REJECT)


class TestDeclarations:
    @pytest.mark.parametrize(
        ("name", "text"),
        [
            ("MaxRecvDataSegmentLength", "511"),
            ("MaxRecvDataSegmentLength", str(SEGMENT_MAX + 1)),
            ("MaxRecvDataSegmentLength", ""),
            ("InitiatorName", "x" * 256),
            ("InitiatorAlias", "é" * 128),
        ],
    )
    def test_an_invalid_declaration_is_an_error(self, name, text):
        with pytest.raises(ProtocolError, match=name):
            answer(name, text)

    def test_declarations_are_kept(self):
        running = negotiation()
        assert running.answer([("InitiatorAlias", "é" * 127)], OPERATIONAL) == []
        assert running.declared == {"InitiatorAlias": "é" * 127}


class TestKeyUsage:
    def test_a_key_in_the_wrong_phase_is_rejected(self):
        for key in TABLE:
            for phase in (SECURITY, OPERATIONAL, FULL_FEATURE):
                if not phase & key.phase:
                    assert answer(key.name, "1", phase=phase) == REJECT, key.name

    def test_a_key_from_the_wrong_side_is_rejected(self):
        for name in FROM_TARGET:
            assert answer(name, "1") == REJECT
        for name in FROM_INITIATOR - {"SendTargets"}:
            running = negotiation(side=Sender.INITIATOR)
            assert running.answer([(name, "x")], OPERATIONAL) == [(name, REJECT)]

    @pytest.mark.parametrize("name", ["X-com.example.key", "Nonsense", "maxburstlength"])
    def test_unknown_key_is_not_understood(self, name):
        assert answer(name, "value") == NOT_UNDERSTOOD


class TestNegotiation:
    def test_answers_come_in_the_order_of_the_offers(self):
        offers = [("ImmediateData", "Yes"), ("Unknown", "1"), ("MaxConnections", "9")]
        assert negotiation().answer(offers, OPERATIONAL) == [
            ("ImmediateData", "Yes"),
            ("Unknown", NOT_UNDERSTOOD),
            ("MaxConnections", "1"),
        ]

    def test_results_become_parameters(self):
        running = negotiation({"InitialR2T": False})
        running.answer(
            [
                ("HeaderDigest", "CRC32C,None"),
                ("DataDigest", "None,CRC32C"),
                ("InitialR2T", "No"),
                ("ImmediateData", "No"),
                ("MaxBurstLength", "16384"),
                ("FirstBurstLength", "8192"),
                ("DefaultTime2Wait", "7"),
                ("DefaultTime2Retain", "9"),
                ("MaxOutstandingR2T", "3"),
                ("iSCSIProtocolLevel", "2"),
            ],
            OPERATIONAL,
        )
        assert running.parameters == Parameters(
            header_digest=True,
            data_digest=False,
            initial_r2t=False,
            immediate_data=False,
            max_burst_length=16384,
            first_burst_length=8192,
            default_time2wait_s=7,
            default_time2retain_s=0,
            max_outstanding_r2t=3,
            protocol_level=2,
        )

    @pytest.mark.parametrize(
        ("name", "text"), [("MaxBurstLength", "1"), ("HeaderDigest", "CRC64"), ("InitialR2T", "x")]
    )
    def test_a_rejected_offer_changes_nothing(self, name, text):
        running = negotiation()
        assert running.answer([(name, text)], OPERATIONAL) == [(name, REJECT)]
        assert running.parameters == Parameters()

    @pytest.mark.parametrize("second", [("MaxBurstLength", "2048"), ("MaxBurstLength", "1024")])
    def test_a_key_cannot_be_negotiated_twice(self, second):
        first = ("MaxBurstLength", "1024")
        with pytest.raises(ProtocolError, match="before"):
            negotiation().answer([first, second], OPERATIONAL)
        running = negotiation()
        running.answer([first], OPERATIONAL)
        with pytest.raises(ProtocolError, match="before"):
            running.answer([second], OPERATIONAL)

    def test_a_declaration_may_be_repeated_but_not_changed(self):
        """libiscsi repeats its declarations in each stage."""
        running = negotiation()
        assert running.answer([("InitiatorName", "iqn.a")] * 2, OPERATIONAL) == []
        with pytest.raises(ProtocolError, match="before"):
            running.answer([("InitiatorName", "iqn.b")], OPERATIONAL)

    @pytest.mark.parametrize("text", [NOT_UNDERSTOOD, IRRELEVANT, REJECT])
    def test_reserved_answers_cannot_be_offers(self, text):
        with pytest.raises(ProtocolError, match="was not offered"):
            answer("MaxBurstLength", text)


class TestFinish:
    def test_the_default_burst_lengths_are_valid(self):
        running = negotiation()
        running.finish()
        assert running.parameters == Parameters()

    @pytest.mark.parametrize(
        "requests",
        [
            [[("MaxBurstLength", "4096"), ("FirstBurstLength", "4097")]],
            [[("FirstBurstLength", "4097"), ("MaxBurstLength", "4096")]],
            [[("MaxBurstLength", "4096")], [("FirstBurstLength", "4097")]],
        ],
    )
    def test_first_burst_is_lowered_to_max_burst(self, requests):
        running = negotiation()
        answers = [pair for offers in requests for pair in running.answer(offers, OPERATIONAL)]
        running.finish()
        assert sorted(answers) == [("FirstBurstLength", "4096"), ("MaxBurstLength", "4096")]
        assert running.parameters.first_burst_length == 4096

    def test_first_burst_is_lowered_to_the_default_max_burst(self):
        running = negotiation({"FirstBurstLength": 1 << 20})
        answers = running.answer([("FirstBurstLength", "1048576")], OPERATIONAL)
        assert answers == [("FirstBurstLength", "262144")]

    def test_max_burst_below_a_first_burst_that_was_already_answered_is_an_error(self):
        running = negotiation()
        running.answer([("FirstBurstLength", "4097")], OPERATIONAL)
        running.answer([("MaxBurstLength", "4096")], OPERATIONAL)
        with pytest.raises(ProtocolError, match="above MaxBurstLength"):
            running.finish()

    @pytest.mark.parametrize("name", ["HeaderDigest", "DataDigest"])
    @pytest.mark.parametrize("offer", [None, "None", "CRC64"])
    def test_a_missing_required_digest_is_an_error(self, name, offer):
        running = negotiation({name: "CRC32C"})
        running.answer([(name, offer)] if offer else [], OPERATIONAL)
        with pytest.raises(ProtocolError, match=f"{name}=CRC32C is required"):
            running.finish()

    @pytest.mark.parametrize("name", ["HeaderDigest", "DataDigest"])
    def test_required_digest_is_accepted_when_negotiated(self, name):
        running = negotiation({name: "CRC32C"})
        running.answer([(name, "None,CRC32C")], OPERATIONAL)
        running.finish()


@pytest.mark.slow
@given(
    st.lists(
        st.tuples(
            st.sampled_from(sorted(KEYS)) | st.text("ABab-.", min_size=1, max_size=5),
            st.sampled_from(["Yes", "No", "1", "512", "0", "None", "CRC32C", "Reject", "x,y", ""])
            | st.text(max_size=10),
        ),
        max_size=8,
    ),
    st.sampled_from([SECURITY, OPERATIONAL, FULL_FEATURE]),
    st.booleans(),
)
def test_random_offers_get_an_answer_or_a_protocol_error(offers, phase, discovery):
    running = negotiation(discovery=discovery)
    try:
        answers = running.answer(offers, phase)
        running.finish()
    except ProtocolError:
        return
    offered = [name for name, _ in offers]
    assert [name for name, _ in answers if name not in offered] == []
    assert running.parameters.first_burst_length <= running.parameters.max_burst_length
