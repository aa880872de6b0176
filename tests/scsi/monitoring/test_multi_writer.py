"""Two hosts that write one disk without a reservation: when that raises and ends the alert."""

import asyncio
import logging

import pytest

from pyiscsi_target.scsi.reservations import (
    Request,
    Reservation,
    ReservationType,
    ServiceAction,
    State,
)
from pyiscsi_target.scsi.sense import Asc
from pyiscsi_target.scsi.settings import DiskSettings
from pyiscsi_target.scsi.task import Nexus, Status
from tests.support.storage.logical_unit import make_disk, make_nexus, run, task_for

WRITE = "2a 00 00000000 00 0001"
WRITE_NOTHING = "2a 00 00000000 00 0000"
BLOCK = 512
ALL_REGISTRANTS = ReservationType.WRITE_EXCLUSIVE_ALL_REGISTRANTS


class Hosts:
    """Named hosts on one disk. `warned` lists the pairs in the logged warnings."""

    def __init__(self, lu, caplog):
        self.lu = lu
        self._caplog = caplog
        self._nexuses: dict[tuple[str, int], Nexus] = {}

    def log_in(self, name, port=1):
        nexus = self._nexuses[name, port] = make_nexus(name, port=port)
        self.lu.attach(nexus, Asc.POWER_ON_OCCURRED)
        self.lu.attentions.take(nexus)

    def log_out(self, name, port=1):
        self.lu.detach(self._nexuses.pop((name, port)))

    def write(self, *names, port=1):
        for name in names:
            result = run(self.lu, self._nexuses[name, port], WRITE, [bytes(BLOCK)])
            assert result.status == Status.GOOD

    def lock(self, name):
        compare_and_write = "89 00 0000000000000008 000000 01"
        result = run(self.lu, self._nexuses[name, 1], compare_and_write, [bytes(2 * BLOCK)])
        assert result.status == Status.GOOD

    def command(self, name, cdb):
        assert run(self.lu, self._nexuses[name, 1], cdb).status == Status.GOOD

    def reserve_and_clear(self, name):
        for request in (
            Request(ServiceAction.REGISTER, scope_and_type=0, key=0, action_key=1),
            Request(ServiceAction.RESERVE, scope_and_type=5, key=1, action_key=0),
            Request(ServiceAction.CLEAR, scope_and_type=0, key=1, action_key=0),
        ):
            task = task_for(self._nexuses[name, 1], "5f")
            asyncio.run(self.lu.change_reservations(task, request))

    @property
    def together(self):
        return self.lu.monitor.writing_hosts.together

    @property
    def warned(self):
        records = [r for r in self._caplog.records if r.getMessage() == "two_writers"]
        assert all(record.levelno == logging.WARNING for record in records)
        return [tuple(r.__dict__["event_fields"]["initiators"].split(", ")) for r in records]


@pytest.fixture
def hosts(caplog):
    hosts = Hosts(make_disk(), caplog)
    for name in ("a", "b", "c"):
        hosts.log_in(name)
    return hosts


def test_writers_alternate_only_when_the_first_writes_again(hosts):
    hosts.write("a", "a", "b", "b", "c")
    assert (hosts.warned, hosts.together) == ([], [])
    hosts.write("b", "c", "b")
    assert (hosts.warned, hosts.together) == ([("b", "c")], ["b", "c"])
    hosts.write("a")
    assert (hosts.warned, hosts.together) == ([("b", "c"), ("a", "c")], ["a", "b", "c"])


@pytest.mark.parametrize("end", ["logout", "RESERVE", "persistent reservation", "dismiss"])
def test_alert_ends_and_returns_at_the_next_alternation(hosts, end):
    hosts.write("a", "b", "a")
    if end == "logout":
        hosts.log_out("b")
        hosts.log_in("b")
    elif end == "RESERVE":
        hosts.command("a", "16")
        hosts.command("a", "17")
    elif end == "persistent reservation":
        hosts.reserve_and_clear("a")
    else:
        hosts.lu.monitor.writing_hosts.dismiss()
    hosts.write("a")
    assert hosts.together == []
    hosts.write("b", "a")
    assert (len(hosts.warned), hosts.together) == (2, ["a", "b"])


def test_hosts_that_all_use_compare_and_write_cause_no_warning(hosts):
    hosts.lock("a")
    hosts.lock("b")
    hosts.write("a", "b")
    hosts.log_out("b")
    hosts.log_in("b")
    hosts.write("b", "a")
    assert (hosts.warned, hosts.together) == ([], [])
    hosts.write("c", "a", "b")
    assert hosts.warned == [("a", "c"), ("b", "c")]
    assert hosts.together == ["a", "b", "c"]


def test_several_paths_of_one_host_cause_no_warning(hosts):
    hosts.log_in("a", port=2)
    for port in (1, 2, 1, 2):
        hosts.write("a", port=port)
    hosts.log_out("a", port=2)
    assert not hosts.warned
    hosts.write("b", "a")
    assert hosts.warned == [("a", "b")]


def test_paths_of_one_host_share_one_name_object():
    """This lets the fast path compare hosts by identity."""
    one, two = (make_nexus("".join(["iqn.", "host"]), port=port) for port in (1, 2))
    assert one.initiator_name is two.initiator_name


def test_disk_that_moves_between_hosts_causes_no_warning(hosts):
    for name in ("a", "b", "a"):
        hosts.write(name)
        hosts.log_out(name)
        hosts.log_in(name)
    assert not hosts.warned


def test_zero_length_writes_do_not_count(hosts):
    hosts.write("a")
    hosts.command("b", WRITE_NOTHING)
    hosts.write("a")
    assert not hosts.warned


def test_writers_under_a_persistent_reservation_cause_no_warning(caplog):
    names = "a", "b"
    registered = {make_nexus(name).key: 1 for name in names}
    state = State(registered, Reservation(ALL_REGISTRANTS, None), 1)
    hosts = Hosts(make_disk(reservations=state), caplog)
    for name in names:
        hosts.log_in(name)
    hosts.write("a", "b", "a", "b")
    assert not hosts.warned


def test_registrations_without_a_reservation_still_cause_a_warning(caplog):
    state = State({make_nexus("a").key: 1}, None, 1)
    hosts = Hosts(make_disk(reservations=state), caplog)
    for name in ("a", "b"):
        hosts.log_in(name)
    hosts.write("a", "b", "a")
    assert hosts.warned == [("a", "b")]


def test_handover_with_reserve_causes_no_warning(hosts):
    hosts.write("a")
    hosts.command("b", "16")
    hosts.write("b")
    hosts.command("b", "17")
    hosts.write("b")
    assert not hosts.warned
    hosts.write("a", "b", "a")
    assert hosts.warned == [("a", "b")]


def test_multi_writer_suppresses_the_warning_until_it_is_disabled(caplog):
    lu = make_disk(DiskSettings(multi_writer=True))
    hosts = Hosts(lu, caplog)
    for name in ("a", "b"):
        hosts.log_in(name)
    hosts.write("a", "b", "a", "b")
    assert not hosts.warned
    lu.take_store(lu.store, DiskSettings())
    hosts.write("a", "b", "a")  # a unit attention would fail these writes
    assert hosts.warned == [("a", "b")]
