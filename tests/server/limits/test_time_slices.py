"""Many busy connections do not delay a single command."""

import asyncio

from pyiscsi_target.server.limits import time_slices
from tests.support.servers.live import config_of, serving

CROWD = 100


async def test_a_command_does_not_wait_for_many_logins(tmp_path):
    async with serving(config_of(tmp_path), tmp_path) as live:
        honest = await live.log_in()
        crowd = [await live.connect() for _ in range(CROWD)]
        await live.until(lambda: len(live.app.connections.open) == CROWD + 1)
        for number, peer in enumerate(crowd):
            peer.send_now(peer.login_request(isid=b"\x80" + number.to_bytes(5)))
        tag, command = honest.scsi(bytes(6))
        honest.send_now(command)
        assert (await honest.finish(tag)).status == 0
        assert len(live.app.connections.sessions.by_key) < CROWD // 2

        async def logged_in(peer):
            response, _ = await peer.receive()
            assert response.status == 0

        await asyncio.gather(*map(logged_in, crowd))


async def test_connections_that_end_while_they_wait(tmp_path):
    async with serving(config_of(tmp_path), tmp_path) as live:
        crowd = [await live.connect() for _ in range(CROWD)]
        await live.until(lambda: len(live.app.connections.open) == CROWD)
        for peer in crowd:
            peer.send_now(peer.login_request())
        await live.until(lambda: bool(live.app.connections.time_slices._waiting))
        for connection in list(live.app.connections.open):
            connection.close("test")
        await live.until(lambda: not live.app.connections.open)
        await live.log_in()


async def test_turns_are_short_after_long_ones(monkeypatch):
    shared = time_slices.TimeSlices()
    assert not shared.are_short(1.0)
    monkeypatch.setattr(time_slices, "ROUND_S", -1.0)
    assert shared.are_short(1.0)
    assert not shared.are_short(0.0)


async def test_short_turns_finish_all_commands(tmp_path, monkeypatch):
    monkeypatch.setattr(time_slices, "ROUND_S", -1.0)
    monkeypatch.setattr(time_slices, "SHORT_TURN_S", 0.0)
    async with serving(config_of(tmp_path), tmp_path) as live:
        peer = await live.log_in()
        commands = [peer.scsi(bytes(6)) for _ in range(100)]
        peer.send_now(*[pdu for _, pdu in commands])
        for tag, _ in commands:
            assert (await peer.finish(tag)).status == 0
