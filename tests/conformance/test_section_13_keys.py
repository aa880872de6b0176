"""RFC 7143 section 13: the result of each operational key, and when it is irrelevant."""

import pytest

from pyiscsi_target.iscsi.keys import TABLE, Limits, format_value
from pyiscsi_target.iscsi.text import decode_pairs
from tests.support.protocol.engine import DISCOVERY_NAMES, EnginePeer, Policy, Target, names

LIMITS = Limits(
    initial_r2t=False,
    immediate_data=True,
    max_burst_length=262144,
    first_burst_length=65536,
    default_time2wait_s=2,
    default_time2retain_s=0,
    max_outstanding_r2t=8,
)

RESULTS = [
    ("13.1", "HeaderDigest", "CRC32C", "CRC32C"),
    ("13.1", "DataDigest", "None,CRC32C", "None"),
    ("13.2", "MaxConnections", "8", "1"),
    ("13.10", "InitialR2T", "No", "No"),
    ("13.10", "InitialR2T", "Yes", "Yes"),
    ("13.11", "ImmediateData", "Yes", "Yes"),
    ("13.11", "ImmediateData", "No", "No"),
    ("13.13", "MaxBurstLength", "16777215", "262144"),
    ("13.13", "MaxBurstLength", "131072", "131072"),
    ("13.14", "FirstBurstLength", "262144", "65536"),
    ("13.14", "FirstBurstLength", "512", "512"),
    ("13.15", "DefaultTime2Wait", "0", "2"),
    ("13.15", "DefaultTime2Wait", "60", "60"),
    ("13.16", "DefaultTime2Retain", "3600", "0"),
    ("13.17", "MaxOutstandingR2T", "65535", "8"),
    ("13.17", "MaxOutstandingR2T", "1", "1"),
    ("13.18", "DataPDUInOrder", "No", "Yes"),
    ("13.19", "DataSequenceInOrder", "No", "Yes"),
    ("13.20", "ErrorRecoveryLevel", "2", "0"),
    ("13.23", "TaskReporting", "FastAbort,RFC3720", "RFC3720"),
    ("13.24", "iSCSIProtocolLevel", "1", "1"),
    ("13.24", "iSCSIProtocolLevel", "31", "2"),
    ("13.25", "IFMarkInt", "2048~8192", "Reject"),
    ("13.25", "OFMarkInt", "2048~8192", "Reject"),
]


def answers_to(pairs, limits=LIMITS):
    peer = EnginePeer(Target(Policy(limits)))
    response, data = peer.login(pairs)
    assert response.status == 0
    return dict(decode_pairs(data))


@pytest.mark.parametrize(
    ("key", "offer", "result"),
    [pytest.param(*row[1:], id=f"{row[0]}-{row[1]}={row[2]}") for row in RESULTS],
)
def test_each_key_is_negotiated_with_its_result_function(key, offer, result):
    """RFC 7143 13: Each key is negotiated with its result function: minimum, maximum, AND, OR, or
    first common value.
    """
    assert answers_to([*names(), (key, offer)])[key] == result


@pytest.mark.parametrize("key", ["IFMarker", "OFMarker"])
def test_13_25_markers_are_declined_but_understood(key):
    """RFC 7143 13.25: Markers are declined. Their keys never get the response NotUnderstood."""
    assert answers_to([*names(), (key, "Yes")])[key] == "No"


def test_13_normal_session_keys_are_irrelevant_in_discovery():
    """RFC 7143 6.2: A key that does not apply to the session gets the response Irrelevant."""
    offers = [(key.name, format_value(key.default)) for key in TABLE if key.normal_session_only]
    answers = answers_to([*DISCOVERY_NAMES, *offers])
    assert [answers[name] for name, _ in offers] == ["Irrelevant"] * 10


def test_13_12_both_directions_are_independent():
    """RFC 7143 13.12: MaxRecvDataSegmentLength is declared separately for each direction."""
    target = Target()
    peer = EnginePeer(target)
    peer.log_in(("MaxRecvDataSegmentLength", "1024"))
    assert target.connection.login_result is not None
    parameters = target.connection.login_result.parameters
    assert parameters.max_send_data_segment_length == 1024
    assert parameters.max_recv_data_segment_length == 262144
    assert peer.answers["MaxRecvDataSegmentLength"] == "262144"


def test_13_12_undeclared_means_8192():
    """RFC 7143 13.12: MaxRecvDataSegmentLength is 8192 until it is declared."""
    target = Target()
    EnginePeer(target).log_in()
    assert target.connection.login_result is not None
    assert target.connection.login_result.parameters.max_send_data_segment_length == 8192


def test_13_14_first_burst_never_exceeds_max_burst():
    """RFC 7143 13.14: FirstBurstLength is never larger than MaxBurstLength."""
    target = Target()
    EnginePeer(target).log_in(("MaxBurstLength", "4096"))
    assert target.connection.login_result is not None
    parameters = target.connection.login_result.parameters
    assert parameters.first_burst_length <= parameters.max_burst_length == 4096


@pytest.mark.parametrize("stage", [0, 1])
def test_13_9_portal_group_tag_is_in_the_first_response(stage):
    """RFC 7143 13.9: The first Login Response contains TargetPortalGroupTag."""
    peer = EnginePeer(Target(Policy(portal_group_tag=7, alias="a disk")))
    _, data = peer.login(names(), flags=stage << 2)
    keys = dict(decode_pairs(data))
    assert keys["TargetPortalGroupTag"] == "7"
    assert keys["TargetAlias"] == "a disk"


def test_13_1_login_without_a_required_digest_is_rejected():
    """RFC 7143 13.1: A login without a digest that the target requires is rejected."""
    target = Target(Policy(Limits(header_digest="CRC32C")))
    response, _ = EnginePeer(target).login([*names(), ("HeaderDigest", "None")])
    assert response.status != 0


def test_13_26_node_architecture_changes_nothing():
    """RFC 7143 13.26: X#NodeArchitecture has no effect."""
    with_key = answers_to([*names(), ("X#NodeArchitecture", "toaster")])
    with_key.pop("X#NodeArchitecture", None)
    assert with_key == answers_to(names())
