"""Hosts that share one name are noticed, and hosts that move or have several paths are not."""

import asyncio

import pytest

from pyiscsi_target.admin.control import ask
from pyiscsi_target.admin.status.duplicate_names import ABSENT_KEPT, WINDOW_S, DuplicateNames
from tests.support.protocol.peer import INITIATOR, ISID
from tests.support.servers.live import config_of, serving
from tests.support.servers.server import TARGET


class OneSession:
    """What is looked at of a session."""

    def __init__(self, address, isid="00023d000001"):
        self.address = address
        self.key = f"{INITIATOR},i,0x{isid}", TARGET, 1


def seen(addresses, step_s=1.0):
    """What is noticed when the session comes from these addresses, one letter each."""
    names = DuplicateNames()
    for number, address in enumerate(addresses):
        names.update([OneSession(address)] if address != " " else [], number * step_s)
    return names.current()


@pytest.mark.parametrize(
    ("addresses", "hosts"),
    [("aabbaabb", "ab"), ("ab" * 20, "ab"), ("a b a b", "ab"), ("abcabc", "abc")],
)
def test_clones_replace_each_other(addresses, hosts):
    assert seen(addresses) == {INITIATOR: list(hosts)}


@pytest.mark.parametrize("addresses", ["a", "a a a a a", "abbbb", "aba", "abcdef"])
def test_a_host_that_moves_is_one_host(addresses):
    assert seen(addresses) == {}


def test_changes_of_a_whole_day_do_not_count():
    assert seen("abababab", step_s=WINDOW_S) == {}


def test_it_ends_when_one_host_has_another_name():
    names = DuplicateNames()
    for now_s, address in enumerate("ababab"):
        names.update([OneSession(address)], now_s)
    assert names.current()
    names.update([OneSession("b")], 6 + WINDOW_S)
    assert not names.current()


def test_it_remembers_a_limited_number_of_ports():
    names = DuplicateNames()
    here = OneSession("a")
    for number in range(5 * ABSENT_KEPT):
        names.update([here, OneSession("a", f"{number:012x}")], number)
    assert len(names._addresses) <= 2 + 2 * ABSENT_KEPT
    assert here.key in names._addresses


async def shared(live):
    state_dir = live.app.service.config.server.state_dir
    report = await asyncio.to_thread(ask, state_dir, "status")
    return [one["text"] for one in report["problems"] if one["kind"] == "name_shared"]


async def test_an_alarm_names_both_addresses(tmp_path):
    """In `status` and in the log, once."""
    async with serving(config_of(tmp_path), tmp_path) as live:
        for _ in range(3):
            for source in ("127.0.0.2", "127.0.0.3"):
                await live.log_in(source=source)
                live.app.status.measure(0)
        (text,) = await shared(live)
        assert "127.0.0.2 and 127.0.0.3" in text
        (event,) = live.events("problem")
        assert event["kind"] == "name_shared"
        assert "initiatorname.iscsi" in event["hint"]
        assert "Set-InitiatorPort" in event["hint"]


async def test_two_paths_are_no_alarm(tmp_path):
    """Each has an ISID of its own, and may break and come back."""
    async with serving(config_of(tmp_path), tmp_path) as live:
        for _ in range(3):
            for source, isid in (("127.0.0.2", ISID), ("127.0.0.3", bytes(5) + b"\x01")):
                await live.log_in(source=source, isid=isid)
                live.app.status.measure(0)
        assert await shared(live) == []
