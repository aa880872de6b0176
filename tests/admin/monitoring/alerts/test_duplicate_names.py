"""Hosts that share an initiator name are detected, unlike hosts that move or use multipath."""

import asyncio
from types import SimpleNamespace

import pytest

from pyiscsi_target.admin.control import ask
from pyiscsi_target.admin.monitoring.alerts import duplicate_names
from pyiscsi_target.admin.monitoring.alerts.duplicate_names import (
    ABSENT_KEPT,
    REPLACEMENTS_MIN,
    WINDOW_S,
    DuplicateNames,
)
from pyiscsi_target.server.transport.liveness import PATH_TIMEOUT_S
from tests.support.protocol.peer import INITIATOR, ISID
from tests.support.servers.live import config_of, serving
from tests.support.servers.server import TARGET


class FakeSession:
    """The attributes of a session that the detector reads."""

    def __init__(self, address, isid="00023d000001"):
        self.address = address
        self.key = f"{INITIATOR},i,0x{isid}", TARGET, 1


def duplicates(addresses, step_s=1.0):
    """Return the duplicates found if a session comes from these addresses, one letter each."""
    names = DuplicateNames()
    for number, address in enumerate(addresses):
        names.update([FakeSession(address)] if address != " " else [], number * step_s)
    return names.current()


@pytest.mark.parametrize(
    ("addresses", "hosts"),
    [("aabbaabb", "ab"), ("ab" * 20, "ab"), ("a b a b", "ab"), ("abcabc", "abc")],
)
def test_hosts_that_keep_replacing_each_other_are_duplicates(addresses, hosts):
    assert duplicates(addresses) == {INITIATOR: list(hosts)}


@pytest.mark.parametrize("addresses", ["a", "a a a a a", "abbbb", "aba", "abcdef"])
def test_host_that_changes_its_address_is_not_a_duplicate(addresses):
    assert duplicates(addresses) == {}


def test_infrequent_address_changes_are_ignored():
    assert duplicates("abababab", step_s=WINDOW_S) == {}


def test_alert_clears_when_only_one_host_uses_the_name():
    names = DuplicateNames()
    for now_s, address in enumerate("ababab"):
        names.update([FakeSession(address)], now_s)
    assert names.current()
    names.update([FakeSession("b")], 6 + WINDOW_S)
    assert not names.current()


def test_number_of_remembered_ports_is_limited():
    names = DuplicateNames()
    here = FakeSession("a")
    for number in range(5 * ABSENT_KEPT):
        names.update([here, FakeSession("a", f"{number:012x}")], number)
    assert len(names._addresses) <= 2 + 2 * ABSENT_KEPT
    assert here.key in names._addresses


async def shared_name_alerts(live):
    state_dir = live.app.running.config.server.state_dir
    report = await asyncio.to_thread(ask, state_dir, "status")
    return [one["text"] for one in report["problems"] if one["kind"] == "name_shared"]


@pytest.mark.slow
async def test_alert_lists_both_addresses(tmp_path):
    """It appears in `status`, and once in the log."""
    async with serving(config_of(tmp_path), tmp_path) as live:
        for _ in range(3):
            for source in ("127.0.0.2", "127.0.0.3"):
                await live.log_in(source=source)
                live.app.status.measure(0)
        (text,) = await shared_name_alerts(live)
        assert "127.0.0.2 and 127.0.0.3" in text
        (event,) = live.events("problem")
        assert (event["kind"], event["is_critical"]) == ("name_shared", True)
        assert "initiatorname.iscsi" in event["hint"]
        assert "Set-InitiatorPort" in event["hint"]


@pytest.mark.slow
async def test_multipath_raises_no_alert(tmp_path):
    """Each path has its own ISID, and may fail and reconnect."""
    async with serving(config_of(tmp_path), tmp_path) as live:
        for _ in range(3):
            for source, isid in (("127.0.0.2", ISID), ("127.0.0.3", bytes(5) + b"\x01")):
                await live.log_in(source=source, isid=isid)
                live.app.status.measure(0)
        assert await shared_name_alerts(live) == []


async def test_clones_behind_one_address_are_detected(tmp_path, monkeypatch):
    monkeypatch.setattr(duplicate_names, "PATH_TIMEOUT_S", 3600)  # the machine may be busy
    async with serving(config_of(tmp_path), tmp_path) as live:
        for _ in range(REPLACEMENTS_MIN + 1):
            assert await shared_name_alerts(live) == []
            await live.log_in()
            live.app.status.measure(0)
        (text,) = await shared_name_alerts(live)
        assert "127.0.0.1" in text
        assert "link" in text, "one host whose link drops looks the same"


@pytest.mark.slow
@pytest.mark.parametrize("ends", ["silence", "logout"])
async def test_one_host_that_keeps_reconnecting_is_not_a_clone(tmp_path, ends):
    async with serving(config_of(tmp_path), tmp_path) as live:
        for _ in range(REPLACEMENTS_MIN + 1):
            peer = await live.log_in()
            live.app.status.measure(0)
            if ends == "logout":
                await peer.log_out()
            else:
                (session,) = live.app.connections.sessions.by_key.values()
                session.connection.received_at_s -= PATH_TIMEOUT_S
        assert await shared_name_alerts(live) == []


def test_replaced_sessions_are_reported_with_all_their_addresses():
    names = DuplicateNames()
    for second, address in enumerate("bbba"):
        session = FakeSession(address)
        session.silent_s, session.login_result = 0.0, SimpleNamespace(isid=ISID)
        names.update([], second)
        names.replaced(session)
    assert names.current() == {INITIATOR: ["a", "b"]}


def test_burst_of_reconnections_is_not_a_clone():
    session = FakeSession("a")
    session.silent_s, session.login_result = 0.0, SimpleNamespace(isid=ISID)
    names = DuplicateNames()
    for _ in range(2 * REPLACEMENTS_MIN):
        names.replaced(session)
    assert names.current() == {}
