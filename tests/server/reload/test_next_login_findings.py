"""The prediction of the next login, for hosts and configs without a server."""

from dataclasses import replace

import pytest

from pyiscsi_target.config.values import Endpoint
from pyiscsi_target.iscsi.keys import Limits, Parameters
from pyiscsi_target.iscsi.target.login import LoginOptions, LoginResult
from pyiscsi_target.scsi.reservations import Reservation, ReservationType, State
from pyiscsi_target.server.identity.port_numbers import target_ports
from pyiscsi_target.server.portal import Peer, Portal
from pyiscsi_target.server.reload.next_login import ConnectedHost, Layout, next_login_findings
from pyiscsi_target.server.reload.registrations import Registrations, name_disks
from pyiscsi_target.server.sessions import OWN_SESSIONS
from tests.support.servers.live import config_of
from tests.support.servers.server import TARGET

OTHER_TARGET = f"{TARGET}-other"
FIRST, SECOND = (Portal(Endpoint(f"192.0.2.{tag}", 3260), tag) for tag in (1, 2))
WILDCARD = Portal(Endpoint("0.0.0.0", 3260), 1)
DISKS = {name: {"path": "ram:", "size": 1 << 20} for name in ("data", "logs")}


@pytest.fixture
def layout(tmp_path):
    """Return a function that makes a layout. Its `target` are the settings of TARGET."""

    def make(portals=(FIRST, SECOND), target=None, names=(TARGET, OTHER_TARGET), **server):
        server["portals"] = [str(portal.endpoint) for portal in portals]
        targets = {name: {} for name in names}
        if target is not None:
            targets[TARGET] = target
        config = config_of(tmp_path, server=server, disks=DISKS, targets=targets)
        ports = {(name, one.group_tag): one.group_tag for name in names for one in portals}
        return Layout(config, portals, ports)

    return make


def peer_at(portal, address="192.0.2.101"):
    return Peer(address, 50000, portal.endpoint.host, portal)


def host(name="a", peers=(peer_at(FIRST),), target=TARGET):  # noqa: B008
    options = LoginOptions(target, Limits())
    login = LoginResult(f"iqn.2026-11.example.test:{name}", bytes(6), 1, 0, options, Parameters())
    return ConnectedHost(login, peers, {0: "data", 1: "logs"})


def texts(hosts, before, after):
    return [finding.text for finding in next_login_findings(hosts, before, after)]


@pytest.mark.parametrize("luns", [{0: "data", 2: "logs"}, {0: "data"}], ids=["moved", "unmapped"])
def test_disk_that_leaves_its_lun_is_reported(layout, luns):
    (text,) = texts([host()], layout(), layout(target={"luns": luns}))
    assert 'disk "logs" as LUN 1' in text


@pytest.mark.parametrize(
    ("change", "is_requested"),
    [
        ({"target": {"luns": {0: "data"}}}, True),
        ({"target": {"enabled": False}}, True),
        ({"names": [OTHER_TARGET]}, True),
        ({"target": {"luns": {0: "data", 2: "logs"}}}, False),
        ({"portals": [SECOND]}, False),
    ],
)
def test_only_the_purpose_of_a_change_counts_as_requested(layout, change, is_requested):
    (finding,) = next_login_findings([host()], layout(), layout(**change))
    assert finding.is_requested is is_requested


def test_disks_that_swap_their_luns_are_both_reported(layout):
    assert len(texts([host()], layout(), layout(target={"luns": {0: "logs", 1: "data"}}))) == 2


def test_removed_target_is_reported(layout):
    (text,) = texts([host()], layout(), layout(names=[OTHER_TARGET]))
    assert "does not exist" in text


def test_removed_portal_is_reported_only_for_its_connections(layout):
    hosts = [host("stays"), host("leaves", (peer_at(SECOND),))]
    (text,) = texts(hosts, layout(), layout([FIRST]))
    assert "leaves" in text
    assert f"no portal listens on {SECOND.endpoint}" in text


def test_disabled_address_is_reported(layout):
    (text,) = texts([host()], layout(), layout(disabled_addresses=[FIRST.endpoint.host]))
    assert "iSCSI is disabled" in text


@pytest.mark.parametrize(
    ("portals", "reason"), [([FIRST, SECOND], "different portals"), ([SECOND], "no portal")]
)
def test_session_whose_portal_is_split_is_reported_once(layout, portals, reason):
    peers = (peer_at(FIRST), peer_at(SECOND, "192.0.2.102"))
    peers = tuple(replace(peer, portal=WILDCARD) for peer in peers)
    (text,) = texts([host(peers=peers)], layout([WILDCARD]), layout(portals))
    assert reason in text


@pytest.mark.parametrize("key", ["max_connections", "max_connections_per_address"])
def test_connection_limit_is_reported_for_the_first_host_beyond_it(layout, key):
    hosts = [host(name, (peer_at(FIRST), peer_at(FIRST))) for name in ("early", "late")]
    assert texts(hosts, layout(), layout(**{key: 4})) == []
    (text,) = texts(hosts, layout(), layout(**{key: 3}))
    assert "late" in text
    assert f"than {key} allows" in text


def test_session_limit_counts_only_the_sessions_of_its_target(layout):
    hosts = [host("early"), host("elsewhere", target=OTHER_TARGET), host("late")]
    assert texts(hosts, layout(), layout(target={"limits": {"max_sessions": 2}})) == []
    (text,) = texts(hosts, layout(), layout(target={"limits": {"max_sessions": 1}}))
    assert "late" in text


@pytest.mark.parametrize("shared", ["name", "address"])
def test_host_with_many_sessions_is_told_that_the_last_ones_are_left_for_others(
    layout, shared, monkeypatch
):
    before = layout(target={"limits": {"max_sessions": 1000}})
    after = layout()
    limits = after.config.targets[TARGET].limits
    monkeypatch.setitem(vars(limits), "max_sessions", OWN_SESSIONS + 2)  # the shared default
    hosts = []
    for number in range(OWN_SESSIONS + 1):
        if shared == "name":
            hosts.append(host("a", (peer_at(FIRST, f"192.0.2.{100 + number}"),)))
        else:
            hosts.append(host(f"a{number}"))
    (text,) = texts(hosts, before, after)
    assert "left for others" in text


def test_hosts_of_an_unchanged_target_count_towards_the_limits(layout):
    """The second host is beyond the limit either way, so its lost LUN is not reported."""
    hosts = [host("elsewhere", target=OTHER_TARGET), host()]
    after = layout(target={"luns": {0: "data"}}, max_connections=1)
    assert texts(hosts, layout(max_connections=1), after) == []


# Registrations. A nexus is written as (ISID, relative target port).

NODE = "iqn.2026-11.example.test:node"
HOLDER_ONLY = ReservationType.WRITE_EXCLUSIVE
REGISTRANTS = ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY


def nexus(isid, port):
    return f"{NODE},i,0x{isid:012x}", port


def lost(before, after, registered, kind=REGISTRANTS, *, connected=()):
    """Return the findings for a host whose first `registered` nexus holds the reservation."""
    keys = {nexus(*one): 7 for one in registered}
    state = State(keys, Reservation(kind, nexus(*registered[0])))
    endpoints = {portal.group_tag: portal.endpoint for portal in before.portals}
    ports = target_ports(
        {key: one for key, one in before.ports.items() if TARGET in key}, endpoints
    )
    sessions = {nexus(*one): endpoints[one[1]] for one in connected}
    return Registrations({"data": state}, ports, sessions).findings(after, before)


@pytest.mark.parametrize("is_connected", [False, True])
@pytest.mark.parametrize(
    ("registered", "kind", "is_lost"),
    [
        pytest.param([(1, 1)], REGISTRANTS, True, id="only there"),
        pytest.param([(1, 2)], HOLDER_ONLY, False, id="only at the other"),
        pytest.param([(1, 1), (1, 2)], REGISTRANTS, False, id="one ISID"),
        pytest.param([(1, 1), (2, 2)], REGISTRANTS, False, id="two ISIDs"),
        pytest.param([(1, 1), (2, 2)], HOLDER_ONLY, True, id="holder there"),
        pytest.param([(2, 2), (1, 1)], HOLDER_ONLY, False, id="holder at the other"),
    ],
)
def test_removed_portal_is_reported_unless_another_path_gives_the_same_access(
    layout, registered, kind, is_lost, is_connected
):
    connected = registered if is_connected else ()
    findings = lost(layout(), layout([SECOND]), registered, kind, connected=connected)
    assert [one.needs_force for one in findings] == [is_connected] * is_lost


def test_a_stale_registration_is_no_path_for_a_connected_host(layout):
    (finding,) = lost(layout(), layout([SECOND]), [(1, 1), (2, 2)], connected=[(1, 1)])
    assert finding.needs_force


def test_a_path_that_becomes_another_target_port_is_reported_despite_the_other_path(layout):
    (finding,) = lost(layout(), layout([WILDCARD]), [(1, 1), (2, 2)])
    assert f"{SECOND.endpoint} will be a different target port" in finding.text


def test_a_split_portal_names_the_address_that_keeps_the_registration(layout):
    (finding,) = lost(layout([WILDCARD]), layout(), [(1, 1)])
    assert f"connect through {FIRST.endpoint}" in finding.text


def test_a_replaced_portal_keeps_the_registration(layout):
    moved = Portal(Endpoint("198.51.100.1", 3260), FIRST.group_tag)
    assert not lost(layout(), layout([moved, SECOND]), [(1, 1)])


def test_a_disabled_address_is_like_a_removed_portal(layout):
    (finding,) = lost(layout(), layout(disabled_addresses=[FIRST.endpoint.host]), [(1, 1)])
    assert str(FIRST.endpoint) in finding.text


def test_a_renamed_target_is_reported_only_if_it_gets_other_ports(layout):
    renamed = layout(names=[OTHER_TARGET])
    assert not lost(layout(), renamed, [(1, 1)])
    renumbered = renamed._replace(ports={key: 2 + port for key, port in renamed.ports.items()})
    (finding,) = lost(layout(), renumbered, [(1, 1)])
    assert f"target {TARGET}" in finding.text


def test_a_denied_holder_is_reported_without_force(layout):
    after = layout(target={"initiators": [f"{NODE}-other"]}, names=[TARGET])
    (finding,) = lost(layout(), after, [(1, 1)], connected=[(1, 1)])
    assert "holds the reservation" in finding.text
    assert not finding.needs_force


def test_a_holder_that_one_of_two_targets_still_allows_is_not_reported(layout):
    assert not lost(layout(), layout(target={"initiators": [f"{NODE}-other"]}), [(1, 1)])


def test_a_denied_holder_is_reported_although_another_registrant_is_allowed(layout):
    other = f"{NODE}-other,i,0x000000000001", 1
    state = State({nexus(1, 1): 7, other: 8}, Reservation(REGISTRANTS, nexus(1, 1)))
    registrations = Registrations({"data": state}, {})
    assert not registrations.findings(layout(target={"initiators": [f"{NODE}*"]}, names=[TARGET]))
    after = layout(target={"initiators": [f"{NODE}-other"]}, names=[TARGET])
    (finding,) = registrations.findings(after)
    assert finding.text.startswith(f"{NODE} will not be allowed")


def test_a_registration_is_kept_if_one_of_two_new_targets_has_its_port(layout):
    after = layout([FIRST], names=[OTHER_TARGET, f"{TARGET}-third"])
    after.ports[OTHER_TARGET, FIRST.group_tag] = 9
    assert not lost(layout([FIRST]), after, [(1, 1)])


def test_a_registration_that_was_already_lost_is_not_reported_again(layout):
    assert not lost(layout([SECOND]), layout([SECOND], max_connections=9), [(1, 1)])


def test_lost_registrations_name_their_first_disks():
    assert name_disks("a") == 'disk "a"'
    assert name_disks("abcde") == 'disks "a", "b", "c", "d", "e"'
    assert name_disks("abcdefg") == 'disks "a", "b", "c", "d", "e" and 2 more'
