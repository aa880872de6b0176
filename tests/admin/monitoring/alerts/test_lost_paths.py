"""The lost paths in the status of a running server."""

import time

import pytest

from pyiscsi_target.admin.monitoring.alerts import lost_paths
from pyiscsi_target.admin.monitoring.alerts.flapping import IPXE_ISID
from pyiscsi_target.client import Initiator, Portal, Session
from pyiscsi_target.config.values import Endpoint
from tests.admin.monitoring.test_status import status
from tests.support.servers.live import config_of, serving
from tests.support.servers.server import TARGET

NODE = "iqn.2026-11.lab.example:node1"


@pytest.fixture
async def live(tmp_path):
    async with serving(config_of(tmp_path), tmp_path) as live:
        yield live


async def lost(live):
    return [(one["initiator"], one["address"]) for one in (await status(live))["lost_paths"]]


async def connect(live, isid=bytes([0x80, 0, 0, 0, 0, 1])):
    session = await Session.connect(Portal(*live.address()), TARGET, Initiator(NODE, isid=isid))
    assert await lost(live) == []
    return session


async def drop(live, session):
    before = len((await status(live))["sessions"])
    session.drop()
    while len((await status(live))["sessions"]) == before:
        pass


@pytest.mark.slow
async def test_path_is_lost_until_it_is_used_again(live):
    await drop(live, await connect(live))
    assert await lost(live) == [(NODE, "127.0.0.1")]
    await (await connect(live)).logout()
    assert await lost(live) == []


@pytest.mark.slow
async def test_path_is_not_lost_while_another_session_uses_it(live):
    other = await connect(live, bytes([0x80, 0, 0, 0, 0, 2]))
    await drop(live, await connect(live))
    assert await lost(live) == []
    await other.logout()


@pytest.mark.slow
async def test_lost_path_expires(live, monkeypatch):
    await drop(live, await connect(live))
    monkeypatch.setattr(lost_paths, "KEPT_S", 0)
    assert await lost(live) == []


def test_paths_without_a_warning_are_evicted_first(monkeypatch):
    monkeypatch.setattr(lost_paths, "HOSTS_KEPT", 3)
    paths = lost_paths.LostPaths()
    states = {"alert": {"has_alert": True}, "missing": {"was_missing": True}, "old": {}, "new": {}}
    for name, state in states.items():
        path = lost_paths.NetworkPath(name, "192.0.2.2", Endpoint("192.0.2.1", 3260))
        paths.losses[path] = lost_paths.Loss(time.time(), set(), set(), **state)
    paths.update([])
    assert [path.initiator for path in paths.losses] == ["alert", "missing", "new"]


@pytest.mark.slow
async def test_ipxe_loses_no_paths(live):
    await drop(live, await connect(live, IPXE_ISID + bytes(2)))
    assert await lost(live) == []
