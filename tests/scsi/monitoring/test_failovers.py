"""Which reservation changes count as failovers, and how the log and the status report them."""

import asyncio
import logging

import pytest

from pyiscsi_target.scsi.monitoring.failovers import (
    HELD_S,
    RELEASED_S,
    RESUMES_S,
    STEPS_MAX,
    FailoverWatch,
)
from pyiscsi_target.scsi.monitoring.owner_activity import SessionTimes
from pyiscsi_target.scsi.reservations import (
    Request,
    Reservation,
    ReservationType,
    ServiceAction,
    State,
    change,
    purge,
)
from pyiscsi_target.scsi.sense import Asc
from pyiscsi_target.scsi.task import Status
from tests.support.storage.logical_unit import make_disk, make_nexus, run, task_for

KEYS = {"a": 1, "b": 2, "c": 3}
REGISTRANTS_ONLY = ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY
ALL_REGISTRANTS = ReservationType.WRITE_EXCLUSIVE_ALL_REGISTRANTS
WRITE = "2a 00 00000000 00 0001"


class Disk:
    """A disk and its hosts, all registered. Each call happens one second after the last one."""

    def __init__(self, holder, type=REGISTRANTS_ONLY, hosts="abc"):
        self.watch = FailoverWatch("disk")
        self.now_s = 0.0
        self.silent_s = 0.0  # of the host that uses the disk
        self.connected = set(hosts)
        held = Reservation(type, make_nexus(holder).key if holder else None)
        self.state = State({make_nexus(name).key: KEYS[name] for name in hosts}, held)

    def write(self, *hosts):
        for host in hosts:
            self.now_s += 1
            self.watch.wrote(host, self.now_s)
            self.watch.last_write_s = self.now_s
            self.watch.sample_writes()

    @property
    def session(self):
        return SessionTimes(opened_s=0.0, heard_s=self.now_s - self.silent_s)

    def connect(self, host):
        self.watch.connected(host, self.state, self.now_s)
        self.connected.add(host)

    def disconnect(self, host):
        self.now_s += 1
        self.watch.disconnected(host, self.session, self.now_s, was_last=True)
        self.connected.discard(host)

    def reserve_out(self, host, action, other=None):
        nexus, type = make_nexus(host).key, self.state.reservation
        request = Request(
            action,
            scope_and_type=type.type if type else REGISTRANTS_ONLY,
            key=self.state.registrations.get(nexus, 0),
            action_key=KEYS[other] if other else 0,
        )
        self._change(change(self.state, nexus, request).state, host, request.name)

    def current(self):
        return describe(self.watch.current(self.state, self.connected))

    def purge(self, host):
        self._change(purge(self.state, host).state, "operator", "purge")

    def _change(self, after, by, action):
        self.now_s += 1
        self.watch.reservations_changed(self.state, after, by, self.now_s, [self.session], action)
        self.state = after

    @property
    def past(self):
        return [describe(failover) for failover in self.watch.past]


def describe(failover):
    """Format a failover, for example "a>b 3.0: last_write a, preempted b, first_write b"."""
    if failover is None:
        return ""
    steps = ", ".join(f"{step.type} {step.initiator}" for step in failover.steps)
    return f"{failover.old}>{failover.new} {failover.gap_s}: {steps}"


def test_preempting_a_disconnected_owner_is_a_failover():
    disk = Disk("a", hosts="ab")
    disk.write("a", "a")
    assert not disk.current()
    disk.disconnect("a")
    assert disk.current() == "a>None None: last_write a, disconnected a"
    disk.reserve_out("b", ServiceAction.PREEMPT, "a")
    before = "last_write a, disconnected a, preempted b"
    assert (disk.current(), disk.past) == ("", [f"a>b None: {before}"])
    disk.disconnect("a")
    disk.write("b", "b")
    assert disk.past == [f"a>b 4.0: {before}, first_write b"]
    assert not disk.current()


def test_owner_that_reconnects_cancels_the_pending_failover():
    disk = Disk("a")
    disk.write("a")
    disk.disconnect("a")
    disk.connect("a")
    assert not disk.current()
    disk.reserve_out("a", ServiceAction.RELEASE)
    disk.reserve_out("a", ServiceAction.REGISTER)
    disk.reserve_out("b", ServiceAction.RESERVE)
    disk.write("b")
    assert disk.past == ["a>b 5.0: last_write a, released a, reserved b, first_write b"]


def test_the_node_that_fences_need_not_be_the_new_owner():
    disk = Disk("a")
    disk.write("a")
    disk.reserve_out("c", ServiceAction.PREEMPT, "a")
    assert disk.current() == "a>None None: last_write a, preempted c"
    disk.write("b")
    assert disk.past == ["a>b 2.0: last_write a, preempted c, first_write b"]


def test_release_and_reserve_by_another_host_is_a_failover():
    disk = Disk("a")
    disk.write("a")
    disk.reserve_out("a", ServiceAction.RELEASE)
    disk.reserve_out("b", ServiceAction.RESERVE)
    disk.write("b")
    assert disk.past == ["a>b 3.0: last_write a, released a, reserved b, first_write b"]


@pytest.mark.parametrize(
    ("holder", "type"), [("c", REGISTRANTS_ONLY), (None, ALL_REGISTRANTS)], ids=["one", "all"]
)
def test_preempting_a_writer_that_is_not_the_holder_is_a_failover(holder, type):
    """The new owner is the node that writes, which need not be the one that fenced."""
    disk = Disk(holder, type)
    disk.write("a")
    disk.reserve_out("c", ServiceAction.PREEMPT, "a")
    disk.write("b")
    assert disk.past == ["a>b 2.0: last_write a, preempted c, first_write b"]


def test_purging_the_owner_starts_a_failover():
    disk = Disk("a")
    disk.write("a")
    disk.purge("a")
    disk.reserve_out("b", ServiceAction.RESERVE)
    disk.write("b")
    assert disk.past == ["a>b 3.0: last_write a, preempted operator, reserved b, first_write b"]


def test_changes_that_do_not_move_the_writer_are_not_failovers():
    disk = Disk("a")
    disk.reserve_out("b", ServiceAction.PREEMPT, "a")  # a has never written
    disk.write("b")
    disk.reserve_out("b", ServiceAction.PREEMPT, "c")  # only a registrant
    disk.reserve_out("b", ServiceAction.RELEASE)
    disk.reserve_out("b", ServiceAction.RESERVE)  # b holds the disk again
    disk.disconnect("b")
    disk.write("a", "b")
    disk.reserve_out("b", ServiceAction.RELEASE)
    disk.write("b", "a")  # b kept writing after the release
    assert disk.past == []


def test_duration_excludes_idle_time_before_and_after():
    disk = Disk("a", hosts="ab")
    disk.write("a")
    disk.now_s += 100
    disk.silent_s = 45
    disk.disconnect("a")
    disk.reserve_out("b", ServiceAction.PREEMPT, "a")
    disk.now_s += 100
    disk.write("b")
    (failover,) = disk.watch.past
    assert (failover.duration_s, failover.gap_s) == (46, 203)
    assert failover.is_estimate
    assert not failover.was_busy(failover.takeover.time_s)


def test_disk_stops_counting_as_busy_if_the_new_owner_does_not_write():
    disk = Disk("a", hosts="ab")
    disk.write(*"aaa")
    disk.reserve_out("b", ServiceAction.PREEMPT, "a")
    (failover,) = disk.watch.past
    assert failover.was_busy(failover.takeover.time_s + RESUMES_S)
    assert not failover.was_busy(failover.takeover.time_s + RESUMES_S + 1)


def test_owner_that_has_not_written_since_the_server_started_can_fail_over():
    disk = Disk("a", hosts="ab")
    disk.connect("a")
    disk.reserve_out("b", ServiceAction.PREEMPT, "a")
    disk.write("b")
    assert disk.past == ["a>b None: preempted b"]


def test_passing_a_reservation_around_without_writing_is_not_a_failover():
    disk = Disk("a", hosts="ab")
    for old, new in ("ab", "ba") * int(HELD_S):
        disk.reserve_out(old, ServiceAction.RELEASE)
        disk.reserve_out(new, ServiceAction.RESERVE)
    assert disk.past == []


def test_new_holder_that_loses_its_connection_fails_over_without_having_written():
    disk = Disk("b", hosts="ab")
    disk.reserve_out("b", ServiceAction.RELEASE)
    disk.reserve_out("a", ServiceAction.RESERVE)
    disk.disconnect("a")
    disk.reserve_out("b", ServiceAction.PREEMPT, "a")
    assert disk.past == ["a>b None: disconnected a, preempted b"]


@pytest.mark.parametrize(
    ("later_s", "silent_s", "has_failed"),
    [(0, 0, True), (HELD_S, HELD_S, True), (HELD_S, 0, False)],
)
def test_preempted_new_holder_has_failed_if_its_connection_ends_soon(later_s, silent_s, has_failed):
    disk = Disk("b", hosts="ab")
    disk.reserve_out("b", ServiceAction.RELEASE)
    disk.reserve_out("a", ServiceAction.RESERVE)
    disk.reserve_out("b", ServiceAction.PREEMPT, "a")
    assert disk.past == []
    disk.now_s += later_s
    disk.silent_s = silent_s
    disk.disconnect("a")
    assert disk.past == (["a>b None: preempted b"] if has_failed else [])


@pytest.mark.parametrize("after_crash", [False, True])
def test_reservations_that_change_while_the_server_is_stopped_are_no_failover(after_crash):
    """After a crash, however, it was the hosts that changed them."""
    disk = Disk("a", hosts="ab")
    disk.write("a")
    saved = disk.watch.last_user(disk.state, disk.now_s)
    disk.reserve_out("b", ServiceAction.PREEMPT, "a")
    disk.watch = FailoverWatch("disk")
    disk.watch.resume(saved, disk.state, disk.now_s, after_crash=after_crash)
    disk.write("b")
    assert disk.past == (["a>b None: disconnected a"] if after_crash else [])


@pytest.mark.parametrize("hosts", ["ab", "abc"])
def test_disk_that_was_released_before_a_restart_is_taken_over_after_it(hosts):
    disk = Disk("a", hosts=hosts)
    disk.write("a")
    disk.reserve_out("a", ServiceAction.RELEASE)
    saved = disk.watch.last_user(disk.state, disk.now_s)
    disk.watch = FailoverWatch("disk")
    disk.watch.resume(saved, disk.state, disk.now_s, after_crash=False)
    disk.reserve_out("b", ServiceAction.RESERVE)
    disk.write("b")
    assert disk.past == ["a>b None: released a, reserved b"]


def test_first_write_is_recorded_even_if_the_only_host_has_reconnected():
    lu = make_disk()
    disk = Disk("a", hosts="ab")
    disk.watch = lu.monitor.failover_watch
    disk.write("a")
    disk.reserve_out("b", ServiceAction.PREEMPT, "a")
    disk.disconnect("b")
    lu.monitor.connecting(make_nexus("b"), disk.state)
    disk.write("b")
    assert disk.past == ["a>b 3.0: last_write a, preempted b, first_write b"]


def test_log_has_the_effects_that_the_action_does_not_tell(caplog):
    caplog.set_level(logging.INFO)
    lu = make_disk()
    for host, action, key, action_key, effect in [
        ("a", ServiceAction.REGISTER, 0, 9, None),
        ("a", ServiceAction.REGISTER, 9, 1, "key_changed"),
        ("a", ServiceAction.RESERVE, 1, 0, None),
        ("b", ServiceAction.REGISTER, 0, 2, None),
        ("b", ServiceAction.REGISTER, 2, 0, None),
        ("b", ServiceAction.REGISTER, 0, 2, None),
        ("b", ServiceAction.PREEMPT, 2, 1, "reserved"),
        ("b", ServiceAction.REGISTER, 2, 0, "released"),
    ]:
        request = Request(action, scope_and_type=5, key=key, action_key=action_key)
        asyncio.run(lu.change_reservations(task_for(make_nexus(host), "5f"), request))
        assert caplog.records[-1].event_fields.get("effect") == effect


def test_only_the_first_loss_decides_whether_the_disk_was_moved():
    moved, failed = Disk("a"), Disk("a")
    for disk in (moved, failed):
        disk.write("a")
    moved.reserve_out("a", ServiceAction.RELEASE)
    moved.reserve_out("c", ServiceAction.PREEMPT, "a")
    failed.reserve_out("c", ServiceAction.PREEMPT, "a")
    for disk in (moved, failed):
        disk.write("b")
    assert [disk.watch.past[0].is_move for disk in (moved, failed)] == [True, False]


def test_disk_that_was_offline_for_long_has_not_failed_over():
    disk = Disk("a", hosts="ab")
    disk.write("a")
    disk.reserve_out("a", ServiceAction.RELEASE)
    disk.now_s += RELEASED_S
    disk.reserve_out("b", ServiceAction.RESERVE)
    disk.write("b")
    assert disk.past == []


@pytest.mark.parametrize("removal", ["purge", "clear"])
@pytest.mark.parametrize(("later_s", "failovers"), [(RELEASED_S - 10, 1), (RELEASED_S, 0)])
def test_disk_without_an_owner_fails_over_only_if_it_is_taken_soon(removal, later_s, failovers):
    disk = Disk("a", hosts="ab")
    disk.write("a")
    disk.disconnect("a")
    if removal == "purge":
        disk.purge("a")
    else:
        disk.reserve_out("b", ServiceAction.CLEAR)
        disk.reserve_out("b", ServiceAction.REGISTER, "b")
    disk.now_s += later_s
    disk.reserve_out("b", ServiceAction.RESERVE)
    disk.write("b")
    assert len(disk.past) == failovers


def test_alternating_writers_cause_at_most_one_failover():
    """Otherwise, a cluster file system would flood the log."""
    disk = Disk("a")
    disk.write(*"abc" * 10)
    disk.reserve_out("a", ServiceAction.PREEMPT, "c")
    disk.write(*"ab" * 10)
    assert disk.past == ["c>a 2.0: last_write c, preempted a, first_write a"]


def test_number_of_recorded_steps_is_bounded():
    disk = Disk("a")
    disk.write("a")
    disk.reserve_out("a", ServiceAction.RELEASE)
    for host in "bc" * STEPS_MAX:
        disk.reserve_out(host, ServiceAction.RESERVE)
        disk.reserve_out(host, ServiceAction.RELEASE)
    disk.write("b")
    (failover,) = disk.watch.past
    assert len(failover.steps) == STEPS_MAX + 2


def test_takeover_and_first_write_are_logged_once(caplog):
    caplog.set_level(logging.INFO)
    lu = make_disk()
    a, b = (make_nexus(name) for name in "ab")
    for nexus in (a, b):
        lu.attach(nexus, Asc.POWER_ON_OCCURRED)
        lu.attentions.take(nexus)

    def reserve_out(nexus, action, key, action_key=0):
        request = Request(action, scope_and_type=5, key=key, action_key=action_key)
        asyncio.run(lu.change_reservations(task_for(nexus, "5f"), request))
        lu.attentions.take(nexus)

    reserve_out(a, ServiceAction.REGISTER, 0, 1)
    reserve_out(b, ServiceAction.REGISTER, 0, 2)
    reserve_out(a, ServiceAction.RESERVE, 1)
    for writer in (a, a):
        assert run(lu, writer, WRITE, [bytes(512)]).status == Status.GOOD
    lu.detach(a)
    in_progress = lu.monitor.current_failover(lu.reservations)
    assert [step.type for step in in_progress.steps] == ["last_write", "disconnected"]
    lu.attach(a, Asc.POWER_ON_OCCURRED)  # a reconnects
    assert not lu.monitor.current_failover(lu.reservations)
    reserve_out(b, ServiceAction.PREEMPT, 2, 1)
    for _ in range(2):
        assert run(lu, b, WRITE, [bytes(512)]).status == Status.GOOD
    (failover,) = lu.monitor.failover_watch.past
    fields = {"disk": "disk", "from": "a", "to": "b", "duration_s": failover.duration_s}
    fields |= {"was_busy": False, "is_estimate": True, "is_move": False}
    records = [record for record in caplog.records if record.msg != "reservation_changed"]
    assert [(record.msg, record.event_fields) for record in records] == [
        ("takeover", {**fields, "gap_s": None}),
        ("failover", {**fields, "gap_s": failover.gap_s}),
    ]
    assert [step.type for step in failover.steps] == ["last_write", "preempted", "first_write"]
