"""The status reports an unfinished failover only while another node can take the disk over."""

import asyncio

import pytest

from pyiscsi_target.admin.control import ask
from pyiscsi_target.client import Initiator, Portal, Reservations, ReservationType, Session
from tests.support.frontends.web_api import serving_web_api
from tests.support.servers.server import TARGET


@pytest.mark.parametrize("end", ["disable", "log out"])
async def test_taking_a_cluster_offline_is_not_a_failover(tmp_path, end):
    async with serving_web_api(tmp_path) as page:

        async def failovers():
            return (await asyncio.to_thread(ask, page.state_dir, "status"))["failovers"]

        nodes, sessions = [], page.live.app.connections.sessions.by_key
        for key in (1, 2):
            initiator = Initiator(f"iqn.2026-11.example.test:node{key}")
            nodes.append(await Session.connect(Portal(*page.live.address()), TARGET, initiator))
            await nodes[-1].ready(0)
            await Reservations(nodes[-1], 0).register(key)
        owner, other = nodes
        await Reservations(owner, 0).reserve(1, ReservationType.WRITE_EXCLUSIVE_REGISTRANTS_ONLY)
        await owner.write(0, 0, bytes(512))
        await owner.close()
        await page.live.until(lambda: len(sessions) == 1)
        assert len(await failovers()) == 1

        if end == "disable":
            await page.do(await page.preview("disable-target", name=TARGET, force=True))
        await other.close()
        await page.live.until(lambda: not sessions)
        assert await failovers() == []
