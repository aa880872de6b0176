"""Many busy connections do not delay a single command."""

import asyncio

import pytest

from pyiscsi_target.server.limits import time_slices
from tests.support.servers.live import config_of, serving

CONNECTIONS = 100


@pytest.mark.slow
async def test_a_command_does_not_wait_for_many_logins(tmp_path):
    async with serving(config_of(tmp_path), tmp_path) as live:
        session = await live.log_in()
        peers = [await live.connect() for _ in range(CONNECTIONS)]
        await live.until(lambda: len(live.app.connections.open) == CONNECTIONS + 1)
        for number, peer in enumerate(peers):
            peer.send_now(peer.login_request(isid=b"\x80" + number.to_bytes(5)))
        tag, command = session.scsi(bytes(6))
        session.send_now(command)
        assert (await session.finish(tag)).status == 0
        assert len(live.app.connections.sessions.by_key) < CONNECTIONS // 2

        async def logged_in(peer):
            response, _ = await peer.receive()
            assert response.status == 0

        await asyncio.gather(*map(logged_in, peers))


@pytest.mark.slow
async def test_waiting_connections_can_be_closed(tmp_path):
    async with serving(config_of(tmp_path), tmp_path) as live:
        peers = [await live.connect() for _ in range(CONNECTIONS)]
        await live.until(lambda: len(live.app.connections.open) == CONNECTIONS)
        for peer in peers:
            peer.send_now(peer.login_request())
        await live.until(lambda: bool(live.app.connections.time_slices._waiting))
        for connection in list(live.app.connections.open):
            connection.close("test")
        await live.until(lambda: not live.app.connections.open)
        await live.log_in()


async def test_time_slices_shorten_after_a_long_round(monkeypatch):
    shared = time_slices.TimeSlices()
    assert not shared.are_short(1.0)
    monkeypatch.setattr(time_slices, "ROUND_S", -1.0)
    assert shared.are_short(1.0)
    assert not shared.are_short(0.0)


@pytest.mark.slow
async def test_short_time_slices_finish_all_commands(tmp_path, monkeypatch):
    monkeypatch.setattr(time_slices, "ROUND_S", -1.0)
    monkeypatch.setattr(time_slices, "SHORT_SLICE_S", 0.0)
    async with serving(config_of(tmp_path), tmp_path) as live:
        peer = await live.log_in()
        commands = [peer.scsi(bytes(6)) for _ in range(100)]
        peer.send_now(*[pdu for _, pdu in commands])
        for tag, _ in commands:
            assert (await peer.finish(tag)).status == 0
