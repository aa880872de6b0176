"""RFC 7143 sections 6.3.1, 6.3.4 and 6.3.5: what ISID, TSIH and CID of a login mean together."""

from dataclasses import dataclass, field
from types import SimpleNamespace

import pytest

from pyiscsi_target.disks.hosts.record import HostRecord
from pyiscsi_target.iscsi.constants import LoginStatus
from pyiscsi_target.iscsi.keys import Limits, Parameters
from pyiscsi_target.iscsi.target.login import LoginError, LoginOptions, LoginResult
from pyiscsi_target.scsi.task import Nexus
from pyiscsi_target.server.access.acl import Source
from pyiscsi_target.server.sessions import Session, SessionRegistry
from tests.support.protocol.engine import INITIATOR_NAME, ISID, TARGET_NAME
from tests.support.servers.running_config import make_running_config

OTHER_TARGET = "iqn.2026-11.lab.example:other"
OTHER_ISID = bytes.fromhex("400001370001")


@dataclass
class Device:
    """A target device that records which nexuses are attached and lost."""

    attached: list[Nexus] = field(default_factory=list)
    lost: list[Nexus] = field(default_factory=list)

    def attach(self, nexus):
        self.attached.append(nexus)

    def is_attached(self, nexus):
        return nexus in self.attached and nexus not in self.lost

    def abort_tasks(self, nexus, luns):
        """Do nothing, because these tests run no tasks."""

    def detach(self, nexus):
        if self.is_attached(nexus):
            self.lost.append(nexus)


@dataclass(eq=False)
class Connection:
    registry: SessionRegistry
    session: Session | None = None
    closed: bool = False
    peer = SimpleNamespace(is_validator=False, source=Source("127.0.0.1"))

    def close(self, reason, *, nexus_lost):
        self.closed = True
        assert self.session is not None
        self.registry.close(self.session, nexus_lost=nexus_lost)


@dataclass
class Server:
    device: Device = field(default_factory=Device)

    def __post_init__(self):
        running = make_running_config(TARGET_NAME, OTHER_TARGET)
        running.devices = dict.fromkeys(running.devices, self.device)
        self.registry = SessionRegistry(running, HostRecord())

    def log_in(
        self, isid=ISID, tsih=0, cid=0, *, target=TARGET_NAME, initiator=INITIATOR_NAME, group=1
    ):
        """Return a connection whose login has opened a session."""
        connection = Connection(self.registry)
        login_result = LoginResult(
            initiator, isid, tsih, cid, LoginOptions(target, Limits(), group), Parameters()
        )
        connection.session = self.registry.open(login_result, connection, "127.0.0.1")
        return connection


def tsih_of(connection):
    assert connection.session is not None
    return connection.session.tsih


def failure_status(server, isid, tsih, cid):
    with pytest.raises(LoginError) as raised:
        server.log_in(isid, tsih, cid)
    return raised.value.status


def test_6_3_1_a_new_isid_without_tsih_opens_a_session():
    """RFC 7143 6.3.1: A login with TSIH 0 and a new ISID opens a session. Its new TSIH is
    not zero.
    """
    server = Server()
    first, second = server.log_in(), server.log_in(OTHER_ISID)
    assert 0 != tsih_of(first) != tsih_of(second) != 0
    assert not first.closed


@pytest.mark.parametrize("isid", [ISID, OTHER_ISID])
def test_6_3_1_tsih_that_does_not_match_the_isid_is_rejected(isid):
    """RFC 7143 6.3.1: A login with a TSIH that does not belong to the ISID is rejected."""
    server = Server()
    first = server.log_in()
    wrong = tsih_of(first) if isid == OTHER_ISID else tsih_of(first) + 1
    assert failure_status(server, isid, wrong, 0) == LoginStatus.SESSION_DOES_NOT_EXIST
    assert not first.closed


def test_6_3_5_session_reinstatement_replaces_the_session_and_its_nexus():
    """RFC 7143 6.3.5: Session reinstatement terminates the old session and its tasks, and opens a
    new session.

    RFC 7143 6.3.5.1: The SCSI layer is notified of the nexus loss.
    """
    server = Server()
    first = server.log_in(cid=1)
    second = server.log_in(cid=2)
    assert first.closed
    assert not second.closed
    assert first.session is not None
    assert server.device.lost == [first.session.nexus]
    assert len(server.device.attached) == 2
    assert list(server.registry.by_tsih) == [tsih_of(second)]


def test_6_3_4_connection_reinstatement_keeps_the_nexus():
    """RFC 7143 6.3.4: Connection reinstatement terminates the old connection and its tasks. The
    session and its nexus continue.
    """
    server = Server()
    first = server.log_in(cid=1)
    second = server.log_in(tsih=tsih_of(first), cid=1)
    assert first.closed
    assert not second.closed
    assert tsih_of(second) == tsih_of(first)
    assert first.session is not None
    assert second.session is not None
    assert second.session.nexus is first.session.nexus
    assert server.device.lost == [], "the nexus survives"


def test_6_3_1_second_connection_is_rejected():
    """RFC 7143 13.2: By default, a session has one connection."""
    server = Server()
    first = server.log_in(cid=1)
    assert failure_status(server, ISID, tsih_of(first), 2) == LoginStatus.TOO_MANY_CONNECTIONS
    assert not first.closed


@pytest.mark.parametrize(
    "other",
    [
        {"target": OTHER_TARGET},
        {"initiator": "iqn.2026-11.lab.example:other-host"},
        {"group": 2},
        {"target": None},
    ],
)
def test_4_4_3_an_isid_is_unique_per_initiator_target_and_group(other):
    """RFC 7143 4.4.3.1: An initiator has at most one session per ISID with a target portal
    group.
    """
    server = Server()
    first = server.log_in()
    second = server.log_in(**other)
    assert not first.closed
    assert tsih_of(first) != tsih_of(second)


def test_7_4_2_a_discovery_session_is_reinstated_like_any_other():
    """RFC 7143 7.4.2: A discovery session is reinstated by initiator name and ISID."""
    server = Server()
    first = server.log_in(target=None)
    second = server.log_in(target=None)
    assert (first.closed, second.closed) == (True, False)
    assert server.device.attached == []
