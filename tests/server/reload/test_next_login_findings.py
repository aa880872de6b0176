"""The prediction of the next login, for hosts and configs without a server."""

from dataclasses import replace

import pytest

from pyiscsi_target.config.values import Endpoint
from pyiscsi_target.iscsi.keys import Limits, Parameters
from pyiscsi_target.iscsi.target.login import LoginOptions, LoginResult
from pyiscsi_target.scsi.reservations import Reservation, ReservationType, State
from pyiscsi_target.server.portal import Peer, Portal
from pyiscsi_target.server.reload.next_login import ConnectedHost, Layout, next_login_findings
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
    return ConnectedHost(login, peers, {0: "data", 1: "logs"}, peers[0].portal.group_tag, {})


def registered(ports, holder_port=None, disks=("data",)):
    """Return a host at FIRST that is registered at these target ports."""
    connected = host()
    name = connected.login.initiator_port_name
    reservation = None
    if holder_port is not None:
        reservation = Reservation(ReservationType.WRITE_EXCLUSIVE, (name, holder_port))
    state = State({(name, port): 7 for port in ports}, reservation)
    return replace(connected, reservations=dict.fromkeys(disks, state))


def texts(hosts, before, after):
    return [finding.text for finding in next_login_findings(hosts, before, after)]


def needing_force(hosts, before, after):
    findings = next_login_findings(hosts, before, after)
    return [finding.text for finding in findings if finding.needs_force]


@pytest.mark.parametrize("luns", [{0: "data", 2: "logs"}, {0: "data"}], ids=["moved", "unmapped"])
def test_disk_that_leaves_its_lun_is_reported(layout, luns):
    (text,) = texts([host()], layout(), layout(target={"luns": luns}))
    assert 'disk "logs" as LUN 1' in text


def test_disks_that_swap_their_luns_are_both_reported(layout):
    assert len(texts([host()], layout(), layout(target={"luns": {0: "logs", 1: "data"}}))) == 2


def test_removed_target_is_reported_without_its_registrations(layout):
    (text,) = texts([registered([1])], layout(), layout(names=[OTHER_TARGET]))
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
def test_host_with_many_sessions_is_told_that_the_last_ones_are_left_for_others(layout, shared):
    before = layout(target={"limits": {"max_sessions": 1000}})
    after = layout()
    limits = after.config.targets[TARGET].limits
    vars(limits)["max_sessions"] = OWN_SESSIONS + 2  # as if this were the default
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


@pytest.mark.parametrize(
    ("ports", "holder_port", "is_lost"),
    [([1], None, True), ([1, 2], None, False), ([1, 2], 1, True), ([1, 2], 2, False)],
    ids=["only there", "at both", "holder there", "holder at the other"],
)
def test_removed_portal_needs_force_unless_another_gives_the_same_access(
    layout, ports, holder_port, is_lost
):
    lost = needing_force([registered(ports, holder_port)], layout(), layout([SECOND]))
    assert ["will be removed" in text for text in lost] == [True] * is_lost


def test_portal_that_becomes_another_target_port_needs_force(layout):
    swapped = [replace(FIRST, group_tag=2), replace(SECOND, group_tag=1)]
    after = layout(swapped, max_connections=100)
    (text,) = needing_force([registered([1])], layout(), after)
    assert f"{FIRST.endpoint} will be a different target port" in text


@pytest.mark.parametrize(
    ("disks", "named"),
    [
        ("a", 'on disk "a" at'),
        ("abcde", 'on disks "a", "b", "c", "d", "e" at'),
        ("abcdefg", 'on disks "a", "b", "c", "d", "e" and 2 more at'),
    ],
)
def test_lost_registrations_name_their_first_disks(layout, disks, named):
    (text,) = needing_force([registered([1], disks=disks)], layout(), layout([SECOND]))
    assert named in text
