import asyncio

import pytest

from pyiscsi_target.admin.control import ask
from pyiscsi_target.client import LoginRefused
from pyiscsi_target.server import connections
from tests.support.protocol.peer import INITIATOR
from tests.support.protocol.reserving import REGISTER, RESERVE, reserve_out
from tests.support.servers.live import config_of, serving
from tests.support.servers.server import TARGET


async def test_a_disabled_target_is_offline_and_keeps_its_reservation(tmp_path, monkeypatch):
    monkeypatch.setattr(connections, "LOGOUT_TIMEOUT_S", 0)

    def configure(enabled):
        return config_of(
            tmp_path, targets={TARGET: {"enabled": enabled, "initiators": [INITIATOR]}}
        )

    async def request(name):
        return await asyncio.to_thread(ask, tmp_path / "state", name)

    async with serving(configure(True), tmp_path) as live:
        peer = await live.log_in()
        await reserve_out(peer, REGISTER, 0, 7)
        await reserve_out(peer, RESERVE, 7)
        configure(False)
        assert (await request("reload"))["applied"]
        with pytest.raises(LoginRefused):
            await live.log_in()
        assert live.app.service.targets.visible_targets(INITIATOR, "127.0.0.1") == []
        status = await request("status")
        assert not status["targets"][0]["enabled"]
        assert status["sessions"] == status["problems"] == status["missing"] == []
        configure(True)
        await request("reload")
        await live.log_in()
        (registration,) = (await request("status"))["disks"][0]["reservations"]["registrations"]
        assert registration["holder"]
        assert registration["connected"]


async def test_an_empty_server_has_no_alerts(tmp_path):
    async with serving(config_of(tmp_path, disks={}, targets={}), tmp_path):
        assert (await asyncio.to_thread(ask, tmp_path / "state", "status"))["problems"] == []
